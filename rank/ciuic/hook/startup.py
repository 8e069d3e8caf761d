"""The entry point of the startup hook, which observes a training script that imports nothing of ours.

Lifecycle
---------
1. The agent puts `site/sitecustomize.py` on the PYTHONPATH, so every Python process below the job's command calls
   `install` before it runs its own code.
2. The process finds out what it is. A launcher, such as torchrun, is fitted to the job. A process with LOCAL_RANK, or
   one that joins a process group, registers as a worker. A child of a training process, such as a data loader, gets no
   hook. Workers that were started incorrectly are held before they train. Each process records how it ends. A
   program's random generators are seeded, so that a resume can repeat them. See `seeds`.
3. When the script imports a library that we know, the hook imports `libraries`, and wraps the functions that show
   steps, phases and saves.
4. At its fork point, a worker becomes a parent, and a child continues as the worker. See `fork_point`.
5. The wrappers write to the rank's progress record, until the script calls `ciuic.progress` itself.

Invariants
----------
- The hook never imports a library for the script. An earlier import could change which settings the library reads.
- Every process waits for this module's imports, so what only some need is imported by the function that uses it.
- A bug in the hook does not reach the script. `guarded` or `wrap` reports it, and the script continues unobserved.
- The hook talks to the agent only through files (see `ipc.attempt_directory`), so the agent can still read them when a
  worker hangs or has been killed.
"""

from __future__ import annotations

import functools
import os
import re
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from ciuic.ipc import launchers, processes, ray_cluster
from ciuic.ipc.attempt_directory import ATTEMPT_DIR, get_attempt_dir, read_instruction
from ciuic.ipc.rank_env import DISABLED_ADAPTERS

from . import exits, frameworks, launcher_support, registration
from .entry_points import find_entry_points
from .patching import after_import, before_call, before_import, guarded, wrap
from .pending_files import pending_files
from .resume import seeds


def install() -> None:
    """Install the hook in this process, if it belongs to an attempt. Further calls have no effect.

    Errors are raised only during a warm-up, in which the script must not run without the hook.
    """
    if launcher_support.is_warming_up():
        launcher_support.place_worker()
        _install(get_attempt_dir())
    elif ATTEMPT_DIR in os.environ:
        guarded(_install)(get_attempt_dir())


def find_program(arguments: Sequence[str]) -> str | None:
    """Return the name of the script or module that an interpreter with these arguments runs, or None if it gets
    code."""
    remaining = iter(arguments)
    for argument in remaining:
        program = re.sub(r"^-[BOPqsu]*m", "", argument)
        if re.match(r"-[BOPqsu]*c|-$", argument):
            return None
        if argument in ("-W", "-X"):
            next(remaining, None)
        elif program and not program.startswith("-"):
            name = program.rpartition("/")[2]
            if name == "accelerate":
                return f"accelerate-{next(remaining, '')}"
            return name
    return None


def find_launcher(arguments: Sequence[str]) -> str | None:
    """Return the launcher that an interpreter with these command-line arguments runs, or None."""
    if arguments and arguments[-1] in ("--help", "--version"):
        return None
    return frameworks.LAUNCHERS.get(find_program(arguments) or "")


def _watch_launcher(module_name: str, function: str, launcher: str) -> None:
    """Detect a launcher that a front end, such as `trl sft`, calls as a function."""

    def register(*_args: Any, **_kwargs: Any) -> None:
        registration.get().register_launcher(launcher)

    after_import(module_name, lambda module: before_call(module, function, register))


def _watch_process_group(c10d: Any) -> None:
    from .group_timeouts import TimeoutObserver

    def register(group: Any) -> None:
        if group is not None:
            registration.get().join(group.rank(), group.size())

    # Unlike init_process_group, this function is not imported under other names before it can be wrapped.
    before_call(c10d, "_update_default_pg", register)
    TimeoutObserver(c10d)


def _watch_rendezvous(module: Any) -> None:
    def check(hostname: str, port: int, rank: int, world_size: int, *_args: Any, **_kwargs: Any) -> None:
        registration.get().prepare_to_join(hostname, rank, world_size)

    before_call(module, "_create_c10d_store", check)


def _watch_progress_api(progress: Any) -> None:
    for function in ("step", "restored"):
        before_call(
            progress, function, lambda *_args, **_kwargs: registration.get().advance(processes.Evidence.TRAINING)
        )
    wrap(progress, "step", _report_step)
    before_call(progress, "restored", _check_restored_step)


def _check_restored_step(completed: int) -> None:
    from .checkpoints import checkpoints

    checkpoints.resume.check_restored_step(completed)


def _refresh_heartbeat() -> None:
    from .heartbeats import heartbeats

    heartbeats.refresh()


def _report_step(original: Callable[..., Any], /, *args: Any, **metrics: Any) -> None:
    from ciuic import progress

    from .divergence import divergence

    original(*args, **metrics)
    if writer := progress.get_writer():
        record = writer.current
        names = (name for name in ("loss", "gradient_norm") if metrics.get(name) is not None)
        divergence.note_metrics(record.step, {name: getattr(record, name) for name in names})


def _read_arguments() -> list[str]:
    return os.fsdecode(Path("/proc/self/cmdline").read_bytes()).split("\0")[1:-1]


def _is_multiprocessing_child(arguments: Sequence[str]) -> bool:
    return any(argument.startswith("from multiprocessing.") for argument in arguments)


def _register_command_line(process: registration.Registration) -> None:
    """Record whether this process is a launcher or another program, as far as its command line shows that."""
    arguments = _read_arguments()
    program = find_program(arguments)
    launcher = find_launcher(arguments)
    if (launcher or program in frameworks.FRONT_ENDS) and "LOCAL_RANK" not in os.environ:
        launcher_support.remove_node_position()
    if launcher:
        process.register_launcher(launcher)
    elif not _is_multiprocessing_child(arguments):
        process.register_program(is_tool=program in (None, "pip", "pip3"))


@functools.cache
def _install(directory: Path) -> None:
    """Find out what this process is, register it, and install the parts of the hook that apply to it."""
    mpi_variables = launchers.translate_mpi_variables(os.environ)
    if "LOCAL_RANK" not in os.environ and not launcher_support.is_attached():
        os.environ.update(mpi_variables)
    if ray_cluster.MEMBER_ENV in os.environ:
        _install_in_ray(directory)
        return
    registration.initialize(directory, registration.Registration)
    process = registration.get()
    if process.has_training_ancestor():
        return

    earlier_workers = processes.read_workers(directory) if "LOCAL_RANK" in os.environ else {}
    if mpi_variables:
        process.register_mpi_process()
    _register_command_line(process)
    arguments = _read_arguments()
    if not find_launcher(arguments) and not _is_multiprocessing_child(arguments):
        seeds.install(directory, find_program(arguments), arguments)
    launcher_support.install(directory)
    _watch_libraries(is_in_ray=False)
    if not mpi_variables and (launcher_support.is_warming_up() or _has_fork_plan(directory)):
        from .forks import fork_point

        previous = earlier_workers.get(process.local_rank or 0)
        is_first_stage = previous is None or previous.worker.evidence is processes.Evidence.STARTED
        fork_point.install(directory, _register_forked_worker, is_first_stage=is_first_stage)


def _has_fork_plan(directory: Path) -> bool:
    if registration.get().local_rank is None:
        return False
    from ciuic.ipc.fork_points import ForkPlan

    return read_instruction(directory, ForkPlan) is not None


def _install_in_ray(directory: Path) -> None:
    from . import ray_support

    registration.initialize(directory, ray_support.Member)
    # A launcher in an actor starts that actor's workers, not the job's. Ray also decides how many actors share a GPU.
    if not ray_support.is_below_node():
        _register_command_line(registration.get())
    _watch_libraries(is_in_ray=True)


def _watch_libraries(*, is_in_ray: bool) -> None:
    """Prepare to wrap each library that the hook knows, when and if the script imports it."""
    _watch_launcher("torch.distributed.launcher.api", "launch_agent", "torchrun")
    _watch_launcher("accelerate.commands.launch", "_validate_launch_command", "accelerate launch")
    after_import("torch.distributed.distributed_c10d", _watch_process_group)
    after_import("torch.distributed.rendezvous", _watch_rendezvous)
    after_import("torch.multiprocessing.spawn", lambda module: wrap(module, "_wrap", exits.run_spawned_worker))
    after_import("ciuic.progress", _watch_progress_api)
    pending_files.install(_refresh_heartbeat)
    entry_points = find_entry_points()

    def install_libraries() -> None:
        from . import libraries

        libraries.install(entry_points, is_in_ray=is_in_ray)

    if os.environ.get(DISABLED_ADAPTERS):  # The status names these, whatever the program imports.
        install_libraries()
    else:
        before_import([*frameworks.PACKAGES, *(name.partition(".")[0] for name in entry_points)], install_libraries)


@guarded
def _register_forked_worker(directory: Path, local_rank: int) -> None:
    """Register a worker that a parent has just forked, as if it were a new process in the attempt of `directory`."""
    registration.restart(directory)
    if module := sys.modules.get("ciuic.hook.installer"):
        module.installer.publish()
    # The script may have changed the variable after it had selected its device.
    value = os.environ.pop("LOCAL_RANK", None)
    os.environ["LOCAL_RANK"] = str(local_rank)
    try:
        _register_command_line(registration.get())
    finally:
        del os.environ["LOCAL_RANK"]
        if value is not None:
            os.environ["LOCAL_RANK"] = value
