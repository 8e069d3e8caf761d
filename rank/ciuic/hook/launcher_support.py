"""Fits torchrun, `accelerate launch` and `deepspeed` to the job, and holds workers that were started incorrectly."""

from __future__ import annotations

import atexit
import json
import os
import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import Any

from ciuic.ipc import launchers, processes, rank_env
from ciuic.ipc.attempt_directory import Fact, RankVariables, read_instruction
from ciuic.ipc.exits import record_child_exit
from ciuic.ipc.launchers import Topology

from . import shell_scripts
from .patching import after_import, before_call, guarded, log, wrap

DEEPSPEED_HOSTFILE = "/job/hostfile"
"""The default value of DeepSpeed's --hostfile option."""
DEEPSPEED_PORT = 29500
ACCELERATE_MODES = ("multi_gpu", "use_deepspeed", "use_fsdp", "use_megatron_lm", "tpu", "mpirun_hostfile")
"""Without one of these options, `accelerate launch` starts a single process, whatever --num_processes says."""
HOLD_SECONDS = 3600.0
"""A worker that was started incorrectly waits this long for the operator to restart or fail the job."""
RANK_FILES_TIMEOUT_SECONDS = 30.0


def read_topology() -> Topology | None:
    if launchers.TOPOLOGY not in os.environ:
        return None
    return Topology(*json.loads(os.environ[launchers.TOPOLOGY]))


def read_rank_environs(directory: Path) -> tuple[dict[str, str], ...]:
    return (read_instruction(directory, RankVariables) or RankVariables()).environs


def count_job_ranks(directory: Path, topology: Topology) -> int:
    """Return the job's world size. In a single pod, it follows the number of workers that the command has started."""
    if topology.nodes == 1:
        return len(read_rank_environs(directory)) or topology.world_size
    return topology.world_size


def is_per_node() -> bool:
    """Return whether this process belongs to a command that runs once per pod."""
    return launchers.OUTPUT_INODE in os.environ or is_attached()


def is_attached() -> bool:
    return launchers.ATTACHED in os.environ


def is_warming_up() -> bool:
    """Return whether this process belongs to a command that runs before its attempt, and is not a forked worker yet."""
    return launchers.WARM_UP_ENV in os.environ


def place_worker() -> None:
    """Give a worker its position in the job. In a warm-up, its torchrun has met no other pod and has counted from 0."""
    topology = read_topology()
    if topology is None or "GROUP_RANK" not in os.environ or "LOCAL_RANK" not in os.environ:
        return
    rank = topology.node_rank * topology.ranks_per_node + int(os.environ["LOCAL_RANK"])
    position = {
        "RANK": rank,
        "ROLE_RANK": rank,
        "GROUP_RANK": topology.node_rank,
        "WORLD_SIZE": topology.world_size,
        "ROLE_WORLD_SIZE": topology.world_size,
        "GROUP_WORLD_SIZE": topology.nodes,
    }
    os.environ.update({name: str(value) for name, value in position.items()})


def remove_node_position() -> None:
    """Hide the RANK and WORLD_SIZE that count pods from a program that starts workers, and from those workers."""
    if is_attached():
        return
    for name in ("RANK", "WORLD_SIZE"):
        os.environ.pop(name, None)


def _record_world_size(directory: Path, topology: Topology, world_size: int) -> None:
    is_first = not Fact.WORLD_SIZE.read(directory)
    if world_size != topology.world_size and _may_be_smoke_test(directory):
        Fact.OTHER_WORLD_SIZE.record(directory, world_size)
        return
    Fact.WORLD_SIZE.record(directory, world_size)
    if is_first:
        Fact.OTHER_WORLD_SIZE.clear(directory)


def _may_be_smoke_test(directory: Path) -> bool:
    """Return whether the command may still start the job's workers after this program."""
    if is_attached():
        return False  # The job has no size of its own, so the first training decides.
    if not is_per_node() or Fact.LAUNCHER.read(directory):
        return bool(Fact.SEVERAL_LAUNCHERS.read(directory))
    return bool(shell_scripts.count_launchers() or (Fact.KEEPS_MODE.read(directory) and shell_scripts.has_shell()))


def check_world_size(directory: Path, topology: Topology, world_size: int) -> None:
    """Record the world size of a worker.

    This does not return if the operator must restart or fail the job because of it.
    """
    _record_world_size(directory, topology, world_size)
    if world_size == topology.world_size:
        return
    first_size = Fact.WORLD_SIZE.read_number(directory)
    if first_size in (0, topology.world_size):
        return
    if topology.nodes > 1 or _needs_other_mode(directory, first_size):
        hold_worker(f"its world size is {world_size}, but nodes x ranksPerNode is {topology.world_size}")
    if is_per_node():
        _wait_for_rank_files(directory, first_size)


def _needs_other_mode(directory: Path, world_size: int) -> bool:
    """Return whether the operator will start the command of a single pod again, in the other launch mode."""
    if Fact.KEEPS_MODE.read(directory):
        return False
    has_launcher = bool(Fact.LAUNCHER.read(directory))
    if is_per_node():
        return world_size == 1 and not has_launcher
    return has_launcher


@cache
def _wait_for_rank_files(directory: Path, count: int) -> None:
    """Wait once for the agent to give the pod this many ranks.

    After the timeout, the worker runs without its own rank.
    """
    deadline = time.monotonic() + RANK_FILES_TIMEOUT_SECONDS
    while len(read_rank_environs(directory)) != count and time.monotonic() < deadline:
        time.sleep(processes.REPLY_POLL_SECONDS)


def hold_worker(cause: str) -> None:
    """Keep this process from training until the agent kills it. If it exited, its script would run the next program."""
    log(f"this worker waits for the operator, because {cause}")
    time.sleep(HOLD_SECONDS)
    os._exit(1)


def install(directory: Path) -> None:
    """Prepare this process for running a launcher."""
    topology = read_topology()
    if topology is None:
        return
    if not is_attached():
        _fit_launchers(directory, topology)

    def start_torchrun(config: Any, *_args: Any, **_kwargs: Any) -> None:
        if not is_attached():
            wrap(sys, "excepthook", print_torchrun_exception)
            configure_torchrun(topology, config)
        # With the wrong number of nodes, the rendezvous may never complete, so no worker could report this.
        if config.min_nodes > topology.nodes:
            Fact.NEEDS_PODS.record(directory)
        nodes = config.min_nodes if topology.nodes == 1 else config.max_nodes
        _record_world_size(directory, topology, nodes * config.nproc_per_node)
        if is_warming_up():
            _make_standalone(config)

    after_import("torch.distributed.launcher.api", lambda module: before_call(module, "launch_agent", start_torchrun))
    if is_per_node() and "LOCAL_RANK" not in os.environ:
        after_import("subprocess", lambda module: wrap(module.Popen, "poll", partial(_poll_child, directory)))
        atexit.register(_record_spawn_failure, directory)


def _fit_launchers(directory: Path, topology: Topology) -> None:
    def validate_accelerate(original: Callable[..., Any], options: Any) -> Any:
        guarded(set_accelerate_topology)(topology, options)
        result = original(options)  # This reads the config file.
        guarded(select_accelerate_mode)(options)
        return result

    def parse_deepspeed(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        options = original(*args, **kwargs)
        guarded(configure_deepspeed)(topology, directory, options)
        return options

    def wait_for_other_launchers(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if Fact.STARTS_ALONE.read(directory):
            return None
        return original(*args, **kwargs)

    after_import(
        "torch.distributed.elastic.agent.server.api",
        lambda module: wrap(module.SimpleElasticAgent, "_exit_barrier", wait_for_other_launchers),
    )
    after_import(
        "accelerate.commands.launch", lambda module: wrap(module, "_validate_launch_command", validate_accelerate)
    )
    after_import("deepspeed.launcher.runner", lambda module: wrap(module, "parse_args", parse_deepspeed))
    after_import("trl.cli.commands.training", lambda _: wrap(sys.modules.get("subprocess"), "run", run_trl_script))


def configure_torchrun(topology: Topology, config: Any) -> None:
    """Adjust torchrun's LaunchConfig, so that each pod has the same ranks in every attempt and finds their
    checkpoints."""
    if topology.nodes == 1 and config.max_nodes == 1:
        return
    if config.rdzv_endpoint.startswith("localhost") or config.max_nodes == 1:
        # A standalone launch would otherwise follow the PET_ variables and wait for nodes that cannot reach it.
        _make_standalone(config)
    elif config.rdzv_backend != "static" and config.min_nodes <= topology.nodes <= config.max_nodes:
        log(
            f"using static rendezvous instead of {config.rdzv_backend}, so that this pod keeps its ranks after a"
            " restart"
        )
        host = f"[{topology.master_addr}]" if ":" in topology.master_addr else topology.master_addr
        config.min_nodes = config.max_nodes = topology.nodes
        config.rdzv_backend = "static"
        config.rdzv_endpoint = f"{host}:{topology.master_port}"
        config.rdzv_configs["rank"] = topology.node_rank


def _make_standalone(config: Any) -> None:
    config.min_nodes = config.max_nodes = 1
    config.rdzv_backend = "c10d"
    config.rdzv_endpoint = "localhost:0"


def print_torchrun_exception(original: Callable[..., Any], kind: type, error: BaseException, traceback: object) -> None:
    """Wrap `sys.excepthook`. torchrun raises an exception on SIGTERM, so a planned stop would look like a crash."""
    if kind.__name__ == "SignalException" and getattr(error, "sigval", None) == signal.SIGTERM:
        log("torchrun has stopped because it received SIGTERM")
    else:
        original(kind, error, traceback)


def set_accelerate_topology(topology: Topology, options: Any) -> None:
    """Fill in the options that are not on the command line. One config file cannot be right for every pod."""
    defaults = {
        "num_machines": topology.nodes,
        "num_processes": topology.world_size,
        "machine_rank": topology.node_rank,
        "main_process_ip": topology.master_addr,
        "main_process_port": topology.master_port,
    }
    for name, value in defaults.items():
        if getattr(options, name) is None:
            setattr(options, name, value)


def select_accelerate_mode(options: Any) -> None:
    """Make Accelerate start its workers through torchrun, instead of through SSH or as one independent process per
    pod."""
    if options.deepspeed_multinode_launcher in (None, "pdsh"):
        options.deepspeed_multinode_launcher = "standard"
    if any(getattr(options, mode, None) for mode in ACCELERATE_MODES):
        return
    if options.cpu or options.use_cpu or os.environ.get(rank_env.ACCELERATOR) == "cpu":
        os.environ["ACCELERATE_USE_CPU"] = "true"
    options.multi_gpu = True
    options.cpu = False


def configure_deepspeed(topology: Topology, directory: Path, options: Any) -> None:
    """Give DeepSpeed's launcher the hostfile, node rank and rendezvous address, unless the user has provided them."""
    chooses_gpus = os.environ.get("CUDA_VISIBLE_DEVICES")
    if topology.nodes == 1 and chooses_gpus and options.hostfile == DEEPSPEED_HOSTFILE:
        options.node_rank = 0
        if options.master_port == DEEPSPEED_PORT:  # Another run on this machine may have the default port.
            options.master_port = topology.master_port
        return  # DeepSpeed ignores CUDA_VISIBLE_DEVICES if there is a hostfile.
    if options.hostfile == DEEPSPEED_HOSTFILE and not Path(DEEPSPEED_HOSTFILE).exists():
        options.hostfile = str(launchers.get_hostfile(directory))
    if topology.nodes > 1 and not hasattr(options, "no_ssh"):
        log("this deepspeed launcher needs SSH to start several pods; use torchrun, or DeepSpeed 0.14.5 or later")
    options.no_ssh = options.no_ssh_check = True
    if not options.master_addr:
        options.master_addr = topology.master_addr
        options.master_port = topology.master_port
    if getattr(options, "node_rank", -1) < 0:
        options.node_rank = topology.node_rank


def run_trl_script(run: Callable[..., Any], /, args: Any, *positional: Any, **options: Any) -> Any:
    """Wrap `subprocess.run` in TRL's front end, which skips torchrun in a pod with one device even if there are more
    pods."""
    if isinstance(args, list) and len(args) > 1 and args[0] == sys.executable and "/trl/scripts/" in str(args[1]):
        args = [args[0], "-m", "torch.distributed.run", *args[1:]]
    return run(args, *positional, **options)


def redirect_output(directory: Path, local_rank: int) -> None:
    """Move this worker's output from the launcher's pipe to its rank's pipe. The user's redirections are left alone."""
    for descriptor in (1, 2):
        with suppress(OSError):
            if str(os.fstat(descriptor).st_ino) == os.environ.get(launchers.OUTPUT_INODE):
                pipe = os.open(launchers.get_output_pipe(directory, local_rank), os.O_WRONLY | os.O_NONBLOCK)
                os.set_blocking(pipe, True)
                os.dup2(pipe, descriptor)
                os.close(pipe)


def _poll_child(directory: Path, original: Callable[[Any], int | None], child: Any) -> int | None:
    """Record a worker's exit.

    During a graceful stop, hide it, or the launcher would kill workers that are still saving.
    """
    exit_code = original(child)
    if exit_code is None or child.pid not in {worker.pid for worker in processes.read_workers(directory).values()}:
        return exit_code
    record_child_exit(directory, child.pid, exit_code)
    return None if Fact.STOPPING.read(directory) else exit_code


@guarded
def _record_spawn_failure(directory: Path) -> None:
    """Record how a worker of `torch.multiprocessing.spawn` has died, unless the script has handled that."""
    error: Any = getattr(sys, "last_value", None)
    if type(error).__name__ == "ProcessExitedException":
        record_child_exit(directory, error.error_pid, error.exit_code)
