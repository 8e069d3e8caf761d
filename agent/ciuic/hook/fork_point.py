"""Finds the last moment at which a worker can be forked without changing what its script does. See docs/design/scripts.md.

Lifecycle
---------
1. `install` puts temporary wrappers around the functions that lead to state which a fork cannot copy, or that differs between
   attempts. The worker then runs its own code, with its real environment.
2. The first such call is the fork point. The wrappers are removed, and the process becomes a `forking.Parent`.
3. Each worker continues with that call, after it has received its attempt's variables and registered with the agent.

Invariants
----------
- Everything that the parent has observed is either the same in every attempt, or is recorded. The agent compares the recorded
  files and directories before a warm restart, so a checkpoint directory that it does not know yet is safe too.
- While an installed package is being imported, it may start programs, write its caches and scan the environment. Almost all of
  them do. Whatever is left of that at the fork point is an obstacle, and the process then continues without a parent.
"""

# ruff: noqa: PTH100, PTH113, PTH116, PTH120, PTH204

from __future__ import annotations

import _thread
import builtins
import ctypes
import functools
import io
import os
import pathlib
import signal
import socket
import stat
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from types import CodeType, FrameType, FunctionType
from typing import Any

from ciuic.ipc import fault_injection, flight_recorder, fork_points, processes
from ciuic.ipc.attempt_directory import read_instruction
from ciuic.ipc.files import write_json
from ciuic.ipc.fork_points import Access, ForkPlan, Request
from ciuic.ipc.processes import ForkPoint
from ciuic.system import procfs

from . import forking, registration
from .patching import after_import, before_call, get_argument, log, run_fork_callbacks

MAX_RECORDED_PATHS = 4096
MAX_RECORDED_FILE_BYTES = 1 << 20
"""A larger file is data, which the parent should not keep in memory."""
SCRIPT_SUFFIXES = (".sh", ".bash", ".py", ".yaml", ".yml", ".toml")
STORE_WAIT_SECONDS = 10.0
_STANDARD_LIBRARY = os.path.dirname(os.__file__) + os.sep
_OWN_PACKAGE = os.path.dirname(os.path.dirname(__file__)) + os.sep
_CODE_READERS = ("importlib.metadata", "importlib_metadata", "linecache")
_WRITE_FLAGS = os.O_WRONLY | os.O_RDWR | os.O_CREAT
_EFFECTS = (
    *("fork", "forkpty", "system", "posix_spawn", "posix_spawnp", "pipe", "urandom"),
    *("mkdir", "rmdir", "remove", "unlink", "rename", "replace", "link", "symlink", "truncate"),
)
"""These functions of `os` have an effect or a result that each start of the script must have again."""
_ARGUMENT_METHODS = (
    *("__getitem__", "__setitem__", "__delitem__", "__iter__", "__len__", "__contains__", "__eq__", "__repr__"),
    *("__add__", "__iadd__", "__reversed__", "append", "extend", "insert", "pop", "remove", "index", "count", "copy"),
)


def install(attempt_dir: Path, restart: Callable[[Path, int], None], *, is_first_stage: bool) -> None:
    """Watch this worker for its fork point. `restart` registers a new worker, given its attempt and local rank."""
    plan, local_rank = read_instruction(attempt_dir, ForkPlan), registration.get().local_rank
    if plan is None or local_rank is None:
        return
    names = (procfs.read_file(pid, "comm").strip() for pid in procfs.list_ancestors(os.getpid()))
    if fork_points.PROCESS_NAME.encode() in names:
        return
    if is_first_stage:
        _ForkPoint(plan, attempt_dir, local_rank, restart).watch()
    else:  # A restore may remove what the earlier stage has left, and the command would not create it again.
        processes.publish(attempt_dir, fork_point=ForkPoint(obstacle="it belongs to a later stage of the command"))


def _is_installed(filename: str) -> bool:
    return "-packages/" in filename or filename.startswith((_STANDARD_LIBRARY, _OWN_PACKAGE, "<"))


def _is_package_loading() -> bool:
    """Return whether the caller works for the import of an installed package, or only looks up code or its version."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        module, code = str(frame.f_globals.get("__name__")), frame.f_code
        if module.startswith(_CODE_READERS):
            return True
        if code.co_name == "<module>" and not code.co_filename.startswith("<"):
            return module != "__main__" and _is_installed(code.co_filename)
        frame = frame.f_back
    return False


def _find_caller() -> CodeType:
    """Return the code that has called a wrapped function, directly or through the methods of `os.environ`."""
    frame = sys._getframe(1)
    while frame.f_back is not None and frame.f_globals.get("__name__") in (__name__, "os", "collections.abc"):
        frame = frame.f_back
    return frame.f_code


class _Builtin:
    """Stands in for a built-in function. A module may keep it, so it compares equal and does not become a method."""

    def __init__(self, original: Any, call: Callable[..., Any]) -> None:
        self.__wrapped__, self._call = original, call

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
        self._inputs: dict[tuple[str, Access], str] = {}
        self._patches: list[tuple[Any, str, Any, Any]] = []
        self._scanners: set[CodeType] = set()
        self._seeded: set[str] = set()
        self._torch_seed: int | None = None
        self._arguments: list[str] = sys.argv
        self._is_watching = True
        self._is_observing = False

    # --- The wrappers ---

    def watch(self) -> None:
        fault_injection.install_handler(os.environ)
        self._record_command_files()
        self._watch_files()
        self._watch_variables()
        if self._plan.has_resume_args:
            self._watch_arguments()
        for name in _EFFECTS:
            self._observe(os, name, self._is_scripts_call)
        for owner, name in ((socket.socket, "__init__"), (signal, "alarm"), (signal, "setitimer")):
            self._observe(owner, name, self._is_scripts_call)
        self._observe(os, "getpid", _may_keep_pid)
        self._observe(threading.Thread, "start", _always)
        self._observe(_thread, "start_new_thread", _always)
        for module, name in ((registration, "get"), (processes, "publish")):
            self._observe(module, name, _always)  # The hook is about to record something for this attempt.
        after_import("subprocess", lambda module: self._observe(module.Popen, "__init__", self._is_scripts_call))
        after_import("random", self._watch_generator)
        after_import("numpy.random", self._watch_generator)
        after_import("torch.cuda", self._watch_cuda)
        after_import("torch._dynamo.device_interface", self._answer_triton_query)
        after_import("torch.distributed.distributed_c10d", self._watch_process_groups)
        after_import("torch", self._watch_torch)

    def _replace(self, owner: Any, name: str, call: Callable[..., Any]) -> None:
        """Replace a function with `call` until the fork point."""
        if not self._is_watching:
            return
        original = vars(owner)[name]
        wrapper: Any
        if isinstance(original, staticmethod):
            wrapper = staticmethod(call)
        elif isinstance(original, FunctionType):
            wrapper = functools.wraps(original)(call)
        else:
            wrapper = _Builtin(original, call)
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

    def _is_scripts_call(self, /, *_args: object, **_kwargs: object) -> bool:
        return not _is_package_loading()

    def _watch_files(self) -> None:
        def check_path(access: Access) -> Callable[..., bool]:
            return lambda path=".", *_args, **_kwargs: self._note_path(path, access)

        def check_open(*args: Any, **kwargs: Any) -> bool:
            path, mode = get_argument(args, kwargs, 0, "file"), get_argument(args, kwargs, 1, "mode", "r")
            return self._note_open(path, is_writing=not set(mode) <= set("rbt"))

        def check_os_open(path: Any, flags: int, *_args: Any, **_kwargs: Any) -> bool:
            return self._note_open(path, is_writing=bool(flags & _WRITE_FLAGS))

        # Before Python 3.11, pathlib keeps its own references to these functions.
        for owner in filter(None, (os, getattr(pathlib, "_NormalAccessor", None))):
            for name in ("stat", "lstat", "access", "readlink"):
                self._observe(owner, name, check_path(Access.FILE))
            for name in ("listdir", "scandir"):
                self._observe(owner, name, check_path(Access.LISTING))
        if sys.version_info[:2] == (3, 10):
            self._observe(pathlib._NormalAccessor, "open", check_open)
        self._observe(builtins, "open", check_open)
        self._observe(io, "open", check_open)
        self._observe(os, "open", check_os_open)

    def _note_open(self, path: Any, *, is_writing: bool) -> bool:
        if isinstance(path, int):
            return False
        is_data = False
        with suppress(OSError):
            status = os.stat(path)
            is_data = stat.S_ISFIFO(status.st_mode) or status.st_size > MAX_RECORDED_FILE_BYTES
        if (is_writing or is_data) and not _is_package_loading():
            return os.fsdecode(path) != os.devnull
        return self._note_path(path, Access.FILE)

    def _note_path(self, path: Any, access: Access) -> bool:
        """Record that the script depends on a path, and return whether it must fork before it does."""
        if isinstance(path, int):
            return False
        path = os.path.abspath(os.fsdecode(path))
        if any(f"{path}/".startswith(f"{volatile}/") for volatile in self._volatile):
            return True
        if path.startswith(("/proc/", "/sys/", "/dev/")) and not path.startswith("/dev/shm/"):
            return False
        if (path, access) not in self._inputs and not _is_package_loading():
            self._inputs[path, access] = fork_points.describe_path(path, access)
        return len(self._inputs) > MAX_RECORDED_PATHS

    def _watch_variables(self) -> None:
        def note_scan(environ: object) -> Iterator[Any]:
            self._scanners.add(_find_caller())
            yield from iterate(environ)

        def check_read(_environ: object, name: str | bytes) -> bool:
            if os.fsdecode(name) not in fork_points.ATTEMPT_VARIABLES:
                return False
            caller = _find_caller()
            return not (caller in self._scanners and _is_installed(caller.co_filename) and _is_package_loading())

        environ_class: Any = type(os.environ)
        iterate = environ_class.__iter__
        self._replace(environ_class, "__iter__", note_scan)
        self._observe(environ_class, "__getitem__", check_read)

    def _watch_arguments(self) -> None:
        def check_use(_arguments: object, *args: object) -> bool:
            return args[:1] != (0,) and not _is_package_loading()  # Item 0 is the name of the program.

        def delegate(name: str) -> Callable[..., Any]:
            return lambda *args: getattr(list, name)(*args)

        methods = {name: delegate(name) for name in _ARGUMENT_METHODS}
        watched = type("list", (list,), {**methods, "__radd__": lambda this, other: [*other, *this]})
        for name in _ARGUMENT_METHODS:
            self._observe(watched, name, check_use if name.endswith("item__") else self._is_scripts_call)
        sys.argv = self._arguments = watched(sys.argv)

    def _watch_generator(self, module: Any) -> None:
        for name in ("seed", "setstate", "set_state"):
            self._observe(module, name, lambda *_args, **_kwargs: self._seeded.add(module.__name__))
        self._observe(module, "_urandom", self._is_scripts_call)  # NumPy seeds new generators with this.

    def _watch_torch(self, torch: Any) -> None:
        self._torch_seed = torch.default_generator.initial_seed()
        self._observe(torch.nn.Module, "__init__", self._is_scripts_call)  # Computing would start OpenMP's threads.

    def _watch_process_groups(self, c10d: Any) -> None:
        for name in ("rendezvous", "_new_process_group_helper"):
            self._observe(c10d, name, _always)

    def _watch_cuda(self, cuda: Any) -> None:
        for name in ("_cuda_init", "_cuda_getDeviceCount", "_cuda_setDevice"):
            self._observe(sys.modules["torch._C"], name, _has_cuda_driver)
        ask_capability, ask_bf16 = cuda.get_device_capability, cuda.is_bf16_supported

        def get_device_capability(device: Any = None) -> Any:
            capability = self._read_capability() if device in (None, 0) else None
            return capability or ask_capability(device)

        def is_bf16_supported(*args: Any, **kwargs: Any) -> Any:
            return (self._read_capability() or (0, 0)) >= (8, 0) or ask_bf16(*args, **kwargs)

        self._replace(cuda, "get_device_capability", get_device_capability)
        self._replace(cuda, "is_bf16_supported", is_bf16_supported)

    def _answer_triton_query(self, module: Any) -> None:
        """Keep `has_triton` from initializing CUDA. torchao calls it, and every model of transformers imports torchao."""
        if "is_triton_capable" not in vars(module.CudaInterface):
            return
        original = module.CudaInterface.is_triton_capable

        def is_triton_capable(device: Any = None) -> Any:
            return (self._read_capability() or (0, 0)) >= (8, 0) or original(device)

        self._replace(module.CudaInterface, "is_triton_capable", is_triton_capable)

    def _read_capability(self) -> tuple[int, int] | None:
        """Return the compute capability of the GPUs without initializing CUDA, or None if CUDA has to answer."""
        if self._is_watching and sys.modules["torch.cuda"].is_available():
            return _read_common_capability()
        return None

    # --- The fork ---

    def _fork(self) -> None:
        """Become a parent if that is safe. Returns in each worker."""
        self._is_watching = False
        for owner, name, original, wrapper in reversed(self._patches):
            if vars(owner).get(name) is wrapper:  # Otherwise a library has wrapped it again.
                setattr(owner, name, original)
        if sys.argv is self._arguments and self._plan.has_resume_args:
            sys.argv = list(sys.argv)
        directory, process = Path(self._plan.directory), registration.get()
        process.stop_monitor()
        try:
            if (obstacle := forking.find_obstacle(self._descriptors)) is None:
                self._write_inputs(directory)
                parent = forking.Parent(directory, self._local_rank, self._plan.agent_pid)
        except Exception as error:  # noqa: BLE001 - the script must run even if the hook cannot
            obstacle = f"the startup hook has failed with {error!r}"
        if obstacle is not None:
            log(f"restarts will be cold, because {obstacle}")
            attempt_dir, fork_point = self._attempt_dir, ForkPoint(obstacle=obstacle)
            process.start_monitor()
        else:
            process.resign()
            attempt_dir, fork_point = self._attempt_dir, parent.fork_point
            if (request := parent.serve(attempt_dir)) is not None:
                attempt_dir = Path(request.attempt_dir)
                self._enter_attempt(request)
            run_fork_callbacks()
            self._restart(attempt_dir, self._local_rank)
        with suppress(OSError):
            processes.publish(attempt_dir, fork_point=fork_point)
            flight_recorder.start_dump_server(os.environ)
            fault_injection.install_handler(os.environ)

    def _record_command_files(self) -> None:
        """Record the scripts and configuration files that the shells and launchers above this process may have read."""
        words = [word for argument in self._plan.command for word in argument.split()]
        ancestors = procfs.list_ancestors(self._pid)
        for pid in ancestors[: ancestors.index(self._plan.agent_pid)] if self._plan.agent_pid in ancestors else ():
            words += os.fsdecode(procfs.read_file(pid, "cmdline")).split("\0")
        for word in (word.strip("\"';") for word in words):
            if word.endswith(SCRIPT_SUFFIXES) or (os.path.isfile(word) and os.access(word, os.X_OK)):
                for path in {os.path.abspath(word), f"/proc/{self._plan.agent_pid}/cwd/{word}"}:
                    if os.path.isfile(path):
                        self._inputs[path, Access.CODE] = fork_points.describe_path(path, Access.CODE)

    def _write_inputs(self, directory: Path) -> None:
        for module in list(sys.modules.values()):
            with suppress(AttributeError, TypeError, OSError):
                # Any other way to read this attribute would load a lazy module.
                path = os.path.abspath(object.__getattribute__(module, "__dict__").get("__file__"))
                is_new = os.path.getmtime(path) > self._started_at
                if not is_new:
                    self._inputs.setdefault((path, Access.CODE), fork_points.describe_path(path, Access.CODE))
                elif not _is_installed(path) and not _is_generated(path):
                    self._inputs[path, Access.CODE] = "changed while it was imported"
        inputs = [(path, access, description) for (path, access), description in self._inputs.items()]
        write_json(fork_points.get_inputs_file(directory, self._local_rank), inputs)

    def _enter_attempt(self, request: Request) -> None:
        """Give a later worker what a new process would have found."""
        is_launchers_address = all(os.environ.get(name) == value for name, value in self._rendezvous.items())
        forking.apply_variables(request)
        if is_launchers_address:
            # A launcher's store still holds the keys of the failed workers, so rank 0 hosts a new one.
            os.environ.update({name: request.variables[name][1] or "" for name in self._rendezvous})
            if "TORCHELASTIC_USE_AGENT_STORE" in os.environ:
                os.environ["TORCHELASTIC_USE_AGENT_STORE"] = "False"
            after_import("torch.distributed.rendezvous", lambda m: before_call(m, "_create_c10d_store", _await_store))
        if self._plan.has_resume_args:
            lists = {id(item): item for item in (sys.argv, self._arguments, getattr(sys, "orig_argv", []))}
            for arguments in lists.values():
                arguments[len(arguments) - len(request.old_resume_args) :] = request.resume_args
        torch: Any = sys.modules.get("torch")
        if self._torch_seed is None or torch.default_generator.initial_seed() != self._torch_seed:
            self._seeded.add("torch")
        forking.reseed_generators(self._seeded)


def _always(*_args: object, **_kwargs: object) -> bool:
    return True


def _has_cuda_driver(*_args: object) -> bool:
    """Return whether a call into CUDA can initialize it. Without a driver, `torch.cuda.is_available` makes such a call."""
    try:
        ctypes.CDLL("libcuda.so.1")
    except OSError:
        return bool(sys.modules["torch.version"].hip)
    return True


def _may_keep_pid() -> bool:
    """Return whether the caller of `os.getpid` may rely on the result later, as a `multiprocessing.Process` does."""
    is_transient = _find_caller().co_filename.startswith((_OWN_PACKAGE, f"{_STANDARD_LIBRARY}logging/"))
    return not is_transient and not _is_package_loading()


def _is_generated(path: str) -> bool:
    """Return whether a module is in the temporary directory, where PyTorch generates one during its import."""
    tempfile: Any = sys.modules.get("tempfile")
    return tempfile is not None and os.path.dirname(os.path.dirname(path)) == tempfile.tempdir


def _await_store(host: str, port: int, rank: int, *_args: object, **_kwargs: object) -> None:
    """Wait until rank 0 listens, because PyTorch pauses for up to a second after each refused connection."""
    deadline = time.monotonic() + STORE_WAIT_SECONDS
    while rank != 0 and time.monotonic() < deadline:
        with suppress(OSError), socket.create_connection((host, port), timeout=1.0):
            return
        time.sleep(0.02)


@functools.cache
def _read_common_capability() -> tuple[int, int] | None:
    """Return the compute capability that NVML reports for every GPU, or None if they differ or it does not answer."""
    capabilities = set()
    with suppress(OSError, AttributeError):
        nvml = ctypes.CDLL("libnvidia-ml.so.1")
        count, handle, major, minor = ctypes.c_uint(), ctypes.c_void_p(), ctypes.c_int(), ctypes.c_int()
        if nvml.nvmlInit_v2() or nvml.nvmlDeviceGetCount_v2(ctypes.byref(count)):
            return None
        for index in range(count.value):
            if nvml.nvmlDeviceGetHandleByIndex_v2(index, ctypes.byref(handle)):
                return None
            if nvml.nvmlDeviceGetCudaComputeCapability(handle, ctypes.byref(major), ctypes.byref(minor)):
                return None
            capabilities.add((major.value, minor.value))
    return capabilities.pop() if len(capabilities) == 1 else None
