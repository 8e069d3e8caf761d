"""Forks a worker after its imports and before its own code computes anything. See docs/design/scripts.md.

Lifecycle
---------
1. `install` traces the program's own modules, and the worker runs them with its real environment.
2. The fork point is the first statement that is not inert (see `statements`), or the first call of one of the program's
   functions. There the process becomes a `forking.Parent`.
3. Installed packages are not traced. Temporary guards move the fork point into their import if they start a thread,
   initialize CUDA or use something that changes between attempts.
4. Each worker continues from there, after it has received its attempt's variables and registered with the agent. In a
   warm-up, the parent waits for the agent's request before it forks the first one.
5. At the first restart, the parent also imports the packages that its worker has imported later (see `imports`). Doing
   that earlier would take memory from the running worker.

Invariants
----------
- The parent holds nothing that the program has computed.
- An installed package may start programs, write its caches and scan the environment during its import. Almost all of
  them do. Whatever is left of that at the fork point is an obstacle, and the process then continues without a parent.
"""

# ruff: noqa: PTH100, PTH113, PTH204

from __future__ import annotations

import _thread
import builtins
import ctypes
import functools
import gc
import importlib
import io
import os
import posix
import socket
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from types import CodeType, FrameType, FunctionType
from typing import Any

from ciuic.ipc import fault_injection, flight_recorder, fork_points, launchers, processes
from ciuic.ipc.attempt_directory import read_instruction
from ciuic.ipc.files import read_file, write_json
from ciuic.ipc.fork_points import ForkPlan, Request
from ciuic.ipc.processes import ForkPoint
from ciuic.system import procfs

from .. import exits, registration, shell_scripts
from ..installed_files import is_installed
from ..launcher_support import hold_worker, is_warming_up
from ..patching import after_import, before_call, log, run_fork_callbacks
from ..resume import seeds
from . import forking, imports, statements

CO_OPTIMIZED = 1
"""The flag of a function's code. `inspect` has it too, but is slow to import."""
SCRIPT_SUFFIXES = (".sh", ".bash", ".py", ".yaml", ".yml", ".toml")
STORE_WAIT_SECONDS = 300.0
"""Rank 0 may be in a new pod, which is still importing or restoring."""


def install(attempt_dir: Path, restart: Callable[[Path, int], None], *, is_first_stage: bool) -> None:
    """Watch this worker for its fork point. `restart` registers a new worker, given its attempt and local rank."""
    plan = read_instruction(attempt_dir, ForkPlan)
    local_rank = registration.get().local_rank
    if plan is None and is_warming_up():
        raise RuntimeError("the instruction for the warm-up cannot be read")
    if plan is None or local_rank is None:
        return
    names = (procfs.read_file(pid, "comm").strip() for pid in procfs.list_ancestors(os.getpid()))
    if fork_points.PROCESS_NAME.encode() in names:
        return
    if obstacle := _find_shell_obstacle(attempt_dir, is_first_stage):
        _announce(attempt_dir, ForkPoint(obstacle=obstacle))
    else:
        _ForkPoint(plan, attempt_dir, local_rank, restart).watch()


def _find_shell_obstacle(attempt_dir: Path, is_first_stage: bool) -> str | None:
    """Return why the shells above this worker must see its failure or run again."""
    if not is_first_stage:  # A restore may remove what the earlier stage has left.
        return "it belongs to a later stage of the command"
    if shell_scripts.is_failure_tolerated():
        return "the shell script handles its failure"
    if exits.find_calling_program(attempt_dir):
        return "another Python program handles its failure"
    if expression := shell_scripts.find_changing_value():
        return (
            f"the shell script has an expression that begins with {expression}, whose value may change in each attempt"
        )
    return None


def _announce(attempt_dir: Path, fork_point: ForkPoint) -> None:
    """Tell the agent about the fork point of a process that is about to run the program's own code."""
    with suppress(OSError):
        processes.publish(attempt_dir, fork_point=fork_point)
    if fork_point.obstacle and is_warming_up():
        hold_worker("it cannot start in advance")
    with suppress(OSError):
        flight_recorder.start_dump_server(os.environ)
        fault_injection.install_handler(os.environ)


def _find_caller() -> CodeType:
    """Return the code that has called a wrapped function, directly or through the methods of `os.environ`."""
    frame = sys._getframe(1)
    while frame.f_back is not None and frame.f_globals.get("__name__") in (__name__, "os", "collections.abc"):
        frame = frame.f_back
    return frame.f_code


class _Builtin:
    """Stands in for a built-in function. A module may keep it, so it compares equal and does not become a method."""

    def __init__(self, original: Any, call: Callable[..., Any]) -> None:
        self.__wrapped__ = original
        self._call = call

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return self._call(*args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__wrapped__, name)

    def __eq__(self, other: object) -> bool:
        return other is self or other is self.__wrapped__

    def __hash__(self) -> int:
        return hash(self.__wrapped__)

    def __reduce__(self) -> tuple[Any, ...]:
        return functools.partial, (self.__wrapped__,)


class _ForkPoint:
    """The observations of one worker before its fork point."""

    def __init__(
        self, plan: ForkPlan, attempt_dir: Path, local_rank: int, restart: Callable[[Path, int], None]
    ) -> None:
        self._plan = plan
        self._attempt_dir = attempt_dir
        self._local_rank = local_rank
        self._restart = restart
        self._pid = os.getpid()
        self._started_at = time.time()
        self._descriptors = set(forking.list_descriptors())
        self._rendezvous = {name: os.environ.get(name) for name in fork_points.RENDEZVOUS_VARIABLES}
        self._volatile = {form(path) for path in plan.volatile_paths for form in (os.path.abspath, os.path.realpath)}
        self._inputs: dict[str, str] = {}
        self._patches: list[tuple[Any, str, Any, Any]] = []
        self._scanners: set[CodeType] = set()
        self._seeded: set[str] = set()
        self._unseeded: dict[int, Any] = {}
        """The instances of `random.Random` that installed packages have seeded from system entropy, by ID."""
        self._torch_seed: int | None = None
        self._computing_lines = functools.cache(statements.find_computing_lines)
        self._imports_file = fork_points.get_imports_file(Path(plan.directory), local_rank)
        self._request: Request | None = None
        self._worker_pid = 0
        self._is_watching = False
        self._is_observing = False

    # --- The program's own code ---

    def watch(self) -> None:
        fault_injection.install_handler(os.environ)
        self._record_command_files()
        os.getppid = _Builtin(os.getppid, self._get_launcher_pid)
        self._install_guards()
        self._resume_tracing()

    def _resume_tracing(self) -> None:
        if self._is_watching and sys.gettrace() is not None:  # A debugger or a coverage tool needs it.
            self._fork()
        if self._is_watching:
            sys.settrace(self._trace)

    def _trace(self, frame: FrameType, _event: str, _argument: object) -> Any:
        filename = frame.f_code.co_filename
        is_generated = filename.startswith("<") and frame.f_back is not None  # This excludes `python -c`.
        if is_generated or (frame.f_globals.get("__name__") != "__main__" and is_installed(filename)):
            return None
        self._check(self._is_computing, (frame,), {})
        return self._trace if self._is_watching else None

    def _is_computing(self, frame: FrameType) -> bool:
        is_function = bool(frame.f_code.co_flags & CO_OPTIMIZED)
        return is_function or frame.f_lineno in self._computing_lines(frame.f_code.co_filename)

    def _load_untraced(self, _name: str, load: Callable[[], Any]) -> Any:
        """Import an installed package at full speed."""
        sys.settrace(None)
        try:
            return load()
        finally:
            self._resume_tracing()

    def _get_launcher_pid(self) -> int:
        """Replace `os.getppid`. The workers of one launcher may use the result to find each other."""
        stat = procfs.read_stat(self._pid) if os.getpid() == self._worker_pid else None
        return posix.getppid() if stat is None else stat.parent

    # --- The guards for installed packages ---

    def _install_guards(self) -> None:
        self._is_watching = True
        self._was_collecting = gc.isenabled()
        gc.disable()  # Imports create little garbage, but collecting it would take a tenth of their time.
        self._importer = imports.ImportWatcher(self._load_untraced)
        self._observe(sys.modules["_frozen_importlib_external"].SourceLoader, "get_code", self._is_own_plugin)
        self._watch_variables()
        if self._volatile:
            self._watch_files()
        self._observe(threading.Thread, "start", _always)
        self._observe(_thread, "start_new_thread", _always)
        self._observe(registration, "get", _always)  # The hook is about to record something for this attempt.
        after_import("random", self._watch_generator)
        after_import("numpy.random", self._watch_generator)
        after_import("torch.cuda", self._watch_cuda)
        after_import("torch.distributed.distributed_c10d", self._watch_process_groups)
        after_import("torch", self._note_torch_seed)

    def _replace(self, owner: Any, name: str, call: Callable[..., Any]) -> None:
        """Replace a function with `call` until the fork point."""
        if not self._is_watching:
            return
        original = vars(owner)[name]
        wrapper = functools.wraps(original)(call) if isinstance(original, FunctionType) else _Builtin(original, call)
        self._patches.append((owner, name, original, wrapper))
        setattr(owner, name, wrapper)

    def _observe(self, owner: Any, name: str, is_fork_point: Callable[..., object]) -> None:
        """Pass the arguments of each call of a function to `is_fork_point` first, and fork if it returns true."""
        if name not in vars(owner):
            return
        original = getattr(owner, name)

        def call(*args: Any, **kwargs: Any) -> Any:
            self._check(is_fork_point, args, kwargs)
            return original(*args, **kwargs)

        self._replace(owner, name, call)

    def _check(self, is_fork_point: Callable[..., object], args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        """Fork if `is_fork_point` returns true for these arguments.

        The guards ignore the calls that it makes itself.
        """
        if not self._is_watching or self._is_observing or threading.current_thread() is not threading.main_thread():
            return
        self._is_observing = True
        try:
            is_reached = is_fork_point(*args, **kwargs) and os.getpid() == self._pid
        except Exception:  # noqa: BLE001 - the call is not understood, so it is not known to be safe
            is_reached = True
        finally:
            self._is_observing = False
        if is_reached:
            self._fork()

    def _is_own_plugin(self, loader: Any, *_args: object) -> bool:
        return self._importer.is_loading and not is_installed(loader.path)

    def _watch_files(self) -> None:
        for name in ("open", "stat", "lstat", "listdir", "scandir"):
            self._observe(os, name, self._is_volatile)
        for name in ("open", "stat", "exists", "iterdir", "glob", "rglob"):  # pathlib may bypass the module `os`.
            self._observe(Path, name, self._is_volatile)
        self._observe(builtins, "open", self._is_volatile)
        self._observe(io, "open", self._is_volatile)

    def _is_volatile(self, path: Any = ".", *_args: object, **_kwargs: object) -> bool:
        if isinstance(path, int):
            return False
        return any(f"{os.path.abspath(os.fsdecode(path))}/".startswith(f"{volatile}/") for volatile in self._volatile)

    def _watch_variables(self) -> None:
        """Fork before a variable is read that changes between attempts, unless an import only scans the environment."""

        def note_scan(environ: object) -> Iterator[Any]:
            self._scanners.add(_find_caller())
            yield from iterate(environ)

        def check_read(_environ: object, name: str | bytes) -> bool:
            if os.fsdecode(name) not in changing:
                return False
            return not (self._importer.is_loading and _find_caller() in self._scanners)

        changing = fork_points.ATTEMPT_VARIABLES
        if self._plan.is_spare:
            changing |= fork_points.POSITION_VARIABLES
        environ_class: Any = type(os.environ)
        iterate = environ_class.__iter__
        self._replace(environ_class, "__iter__", note_scan)
        self._observe(environ_class, "__getitem__", check_read)

    def _watch_generator(self, module: Any) -> None:
        for name in ("seed", "setstate", "set_state"):
            self._observe(module, name, lambda *_args, **_kwargs: self._seeded.add(module.__name__))
        if module.__name__ == "random":
            self._observe(module.Random, "seed", self._note_seed)

    def _note_seed(self, generator: object, a: object = None, *_args: object, **_kwargs: object) -> None:
        self._unseeded.pop(id(generator), None)
        if a is None:
            self._unseeded[id(generator)] = generator

    def _note_torch_seed(self, torch: Any) -> None:
        if self._torch_seed is None:
            self._torch_seed = torch.default_generator.initial_seed()

    def _watch_process_groups(self, c10d: Any) -> None:
        for name in ("rendezvous", "_new_process_group_helper"):
            self._observe(c10d, name, _always)

    def _watch_cuda(self, _cuda: Any) -> None:
        for name in ("_cuda_init", "_cuda_getDeviceCount", "_cuda_setDevice"):
            self._observe(sys.modules["torch._C"], name, _has_cuda_driver)

    # --- The fork ---

    def _fork(self) -> None:
        """Become a parent if that is safe. Returns in each worker."""
        self._remove_guards()
        process = registration.get()
        process.stop_monitor()
        try:
            obstacle = forking.find_obstacle(self._descriptors)
            if obstacle is None:
                self._write_inputs()
                parent = forking.Parent(Path(self._plan.directory), self._local_rank, self._plan.agent_pid)
        except Exception as error:  # noqa: BLE001 - the script must run even if the hook cannot
            obstacle = f"the startup hook has failed with {error!r}"
        if obstacle is not None:
            self._continue_without_parent(process, obstacle)
            return

        process.resign()
        waits = self._request is None and is_warming_up()
        self._request = parent.serve(self._attempt_dir, self._imports_file.exists, waits=waits) or self._request
        if self._request is not None:
            self._attempt_dir = Path(self._request.attempt_dir)
        if os.getpid() == self._pid:  # The parent itself has taken the request, and forks after its late imports.
            self._import_late_packages()
            return
        self._worker_pid = os.getpid()
        self._start_worker(parent.fork_point)
        is_first_worker = self._request is None or self._request.is_first
        if is_first_worker and not self._importer.is_loading:
            imports.record_late_imports(self._imports_file)

    def _continue_without_parent(self, process: registration.Registration, obstacle: str) -> None:
        log(f"restarts will be cold, because {obstacle}")
        if self._request is None:
            process.start_monitor()
            _announce(self._attempt_dir, ForkPoint(obstacle=obstacle))
        else:  # This process was a parent, and has to be the requested worker itself.
            self._start_worker(ForkPoint(obstacle=obstacle))

    def _remove_guards(self) -> None:
        self._is_watching = False
        if sys.gettrace() == self._trace:
            sys.settrace(None)
        self._importer.stop()
        if self._was_collecting:
            # This pair moves the imported objects to the oldest generation, so the next collection does not scan them.
            gc.freeze()
            gc.unfreeze()
            gc.enable()
        while self._patches:
            owner, name, original, wrapper = self._patches.pop()
            if vars(owner).get(name) is wrapper:  # Otherwise a library has wrapped it again.
                setattr(owner, name, original)

    def _import_late_packages(self) -> None:
        """Move the fork point behind the imports that the first worker has recorded. Returns in each worker."""
        names = os.fsdecode(read_file(self._imports_file)).split()
        self._imports_file.unlink(missing_ok=True)
        os.environ.pop(launchers.WARM_UP_ENV, None)  # The programs that these imports start belong to an attempt.
        self._install_guards()
        with suppress(Exception):  # The program's own import raises it again.
            for name in names:
                importlib.import_module(name)
        if self._is_watching:
            self._fork()
        imports.check_late_imports(names)

    def _start_worker(self, fork_point: ForkPoint) -> None:
        if self._request is not None:
            self._enter_attempt(self._request)
        run_fork_callbacks()
        self._restart(self._attempt_dir, self._local_rank)
        _announce(self._attempt_dir, fork_point)

    def _record_command_files(self) -> None:
        """Record the scripts and configuration files that the shells and launchers above this process may have read."""
        words = [word for argument in self._plan.command for word in argument.split()]
        ancestors = procfs.list_ancestors(self._pid)
        if self._plan.agent_pid in ancestors:
            for pid in ancestors[: ancestors.index(self._plan.agent_pid)]:
                words += os.fsdecode(procfs.read_file(pid, "cmdline")).split("\0")
        for word in (word.strip("\"';") for word in words):
            if word.endswith(SCRIPT_SUFFIXES) or (os.path.isfile(word) and os.access(word, os.X_OK)):
                for path in {os.path.abspath(word), f"/proc/{self._plan.agent_pid}/cwd/{word}"}:
                    if os.path.isfile(path):
                        self._inputs[path] = fork_points.describe_file(path)

    def _write_inputs(self) -> None:
        """Record the files that this process has run, so that the agent does not reuse it after one of them has
        changed."""
        for module in list(sys.modules.values()):
            with suppress(AttributeError, TypeError, OSError):
                # Any other way to read this attribute would load a lazy module.
                path = os.path.abspath(object.__getattribute__(module, "__dict__").get("__file__"))
                if os.path.getmtime(path) <= self._started_at:
                    self._inputs.setdefault(path, fork_points.describe_file(path))
                elif not is_installed(path):
                    self._inputs[path] = "changed while it was imported"
        write_json(fork_points.get_inputs_file(Path(self._plan.directory), self._local_rank), self._inputs)

    def _enter_attempt(self, request: Request) -> None:
        """Give a later worker what a new process would have found."""
        is_launchers_address = all(os.environ.get(name) == value for name, value in self._rendezvous.items())
        forking.apply_variables(request)
        if self._plan.is_spare and "CROSS_RANK" in os.environ:  # DeepSpeed's launcher has set it to the placeholder.
            os.environ["CROSS_RANK"] = os.environ["NODE_RANK"]
        if is_launchers_address:
            # A launcher's store still holds the keys of the failed workers, so rank 0 hosts a new one.
            os.environ.update({name: request.variables[name][1] or "" for name in self._rendezvous})
            if "TORCHELASTIC_USE_AGENT_STORE" in os.environ:
                os.environ["TORCHELASTIC_USE_AGENT_STORE"] = "False"
            after_import("torch.distributed.rendezvous", lambda m: before_call(m, "_create_c10d_store", _await_store))
        for arguments in (sys.argv, getattr(sys, "orig_argv", [])):
            arguments[len(arguments) - len(request.old_resume_args) :] = request.resume_args
        for generator in self._unseeded.values():
            generator.seed()
        torch: Any = sys.modules.get("torch")
        if self._torch_seed is None or torch.default_generator.initial_seed() != self._torch_seed:
            self._seeded.add("torch")
        forking.reseed_generators(self._seeded.union(seeds.restart(self._attempt_dir, self._seeded) or ()))


def _always(*_args: object, **_kwargs: object) -> bool:
    return True


def _has_cuda_driver(*_args: object) -> bool:
    """Return whether a call into CUDA can initialize it.

    Without a driver, `torch.cuda.is_available` makes such a call.
    """
    try:
        ctypes.CDLL("libcuda.so.1")
    except OSError:
        return bool(sys.modules["torch.version"].hip)
    return True


def _await_store(host: str, port: int, rank: int, *_args: object, **_kwargs: object) -> None:
    """Wait until rank 0 listens, because PyTorch pauses for longer after each refused connection."""
    started_at = time.monotonic()
    while rank != 0 and (waited_seconds := time.monotonic() - started_at) < STORE_WAIT_SECONDS:
        with suppress(OSError), socket.create_connection((host, port), timeout=1.0):
            return
        time.sleep(min(0.5, 0.02 + waited_seconds / 100))
