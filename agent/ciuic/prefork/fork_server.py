"""A process that imports slow packages once and forks ranks on request. See decision 0010.

Its arguments are the descriptor of a SOCK_SEQPACKET socket and the dotted names to preload. Each `ForkRequest` carries two or
three descriptors: the rank's output, a pipe on which the agent permits the rank to start, and rank 0's rendezvous listener.
If a forked rank could differ from a new process, the server refuses and the agent uses exec.
"""

from __future__ import annotations

import atexit
import builtins
import gc
import io
import json
import os
import pkgutil
import runpy
import signal
import socket
import sys
import time
import types
from collections.abc import Sequence
from contextlib import suppress
from importlib.machinery import SourceFileLoader
from pathlib import Path
from types import TracebackType
from typing import NamedTuple, NoReturn

from ciuic.hook import startup
from ciuic.ipc import fault_injection, flight_recorder, rank_env
from ciuic.system import ptrace

from .script_imports import COMPILER_MODULE, ImportInputs

MAX_MESSAGE_BYTES = 1 << 20
TRAINER_MODULES = ("ciuic_trainer.warm_imports",)
FORK_SAFE_THREADS = frozenset({"jemalloc_bg_thd"})
"""PyArrow, which datasets imports, starts this allocator thread. jemalloc's fork handlers make the child work without it."""
THREAD_EXIT_TIMEOUT_SECONDS = 0.5
SERVER_FRAME_FILES = (__file__, runpy.__file__, "<frozen runpy>", "<frozen importlib._bootstrap>")


class ForkRequest(NamedTuple):
    name: str
    """The process name shown by `ps` and `top`, at most 15 bytes."""
    module: str
    """The module to run as with `python -m`, or an empty string for a script."""
    script: str
    arguments: Sequence[str]
    command: Sequence[str]
    """The full command line, for `sys.orig_argv`."""
    environ_changes: dict[str, str | None]
    """The variables that differ from those the server was started with. None removes a variable."""
    threads: int | None = None
    """The number of intra-op threads to set in torch; None keeps the number that torch chose."""


class ForkReply(NamedTuple):
    """The fork server's reply to a request. One without a PID is also sent when the imports finish or are abandoned."""

    pid: int = 0
    error: str = ""
    """The reason why the rank was not forked, or an empty string on success."""


def main(arguments: Sequence[str]) -> NoReturn:
    channel = socket.socket(fileno=int(arguments[0]))
    _set_process_name("fork-server")
    gc.disable()  # imports create little garbage, but collection would take a fifth of their time
    inputs = _preload(channel, arguments[1:])
    gc.freeze()  # the collector never touches frozen objects, so their pages stay shared with the ranks
    gc.enable()
    channel.send(json.dumps(ForkReply()).encode())
    while True:
        message, descriptors, _, _ = socket.recv_fds(channel, MAX_MESSAGE_BYTES, 3)
        if not message:
            os._exit(0)  # the agent has exited; skip the slow and noisy interpreter shutdown
        request = ForkRequest(*json.loads(message))
        error = _check_fork_safety()
        if request.script and not error:
            error = inputs.find_conflict(_find_import_directory(request), request.environ_changes)
        reply = ForkReply(error=error)
        if not reply.error:
            pid = _double_fork(request.name)
            if pid == 0:
                channel.close()
                _run_rank(request, *descriptors)
            reply = ForkReply(pid=pid)
        for descriptor in descriptors:
            os.close(descriptor)
        channel.send(json.dumps(reply).encode())


def _preload(channel: socket.socket, names: Sequence[str]) -> ImportInputs:
    """Import the names in order. As soon as forking is ruled out, tell the agent and exit, so that the ranks do not wait."""
    is_script = names[0] not in TRAINER_MODULES

    def exit_on(error: str) -> None:
        if error:
            channel.send(json.dumps(ForkReply(error=error)).encode())
            os._exit(0)

    def check_script_imports() -> None:
        if is_script:
            exit_on(inputs.find_scan_conflict() or _check_threads())

    inputs = ImportInputs(check_script_imports)
    for name in names:
        if name == COMPILER_MODULE and not _can_preload_compiler():
            continue
        with inputs.record():
            try:
                pkgutil.resolve_name(name)
            except Exception as error:  # noqa: BLE001 - the rank repeats the import and reports the traceback
                exit_on(f"{name} could not be preloaded: {error!r:.500}")
    check_script_imports()
    exit_on(_check_fork_safety())
    # Every rank would inherit buffered output and print it again.
    sys.stdout.flush()
    return inputs


def _can_preload_compiler() -> bool:
    """Return whether the compiler can be imported ahead of time without affecting the ranks.

    Some versions of torch start a worker pool during this import, so it is tried in a child process first.
    """
    # The config module reads the compiler's settings from the environment, which must not happen earlier than usual.
    if "torch._inductor.config" not in sys.modules or COMPILER_MODULE in sys.modules or _check_fork_safety():
        return False
    child = os.fork()
    if child:
        _, status = os.waitpid(child, 0)
        with suppress(ProcessLookupError):
            os.killpg(child, signal.SIGKILL)
        return status == 0
    is_safe = False
    try:
        os.setsid()
        environ, inputs = dict(os.environ), ImportInputs(lambda: None)
        with inputs.record():
            __import__(COMPILER_MODULE)
        conflict = inputs.find_scan_conflict() or inputs.find_variable_conflict(("RANK", "LOCAL_RANK", "WORLD_SIZE"))
        is_safe = not conflict and environ == dict(os.environ) and not _check_fork_safety()
    finally:
        os._exit(0 if is_safe else 1)


def _check_threads() -> str:
    """Return a description of the threads that make forking unsafe, or an empty string if there are none."""
    if len(_list_threads()) == 1:
        return ""
    _stop_thread_pools()
    deadline = time.monotonic() + THREAD_EXIT_TIMEOUT_SECONDS
    while len(threads := _list_threads()) > 1:
        if time.monotonic() > deadline:
            return f"the fork server has {len(threads)} threads ({', '.join(sorted(set(threads)))})"
        time.sleep(0.01)
    return ""


def _list_threads() -> list[str]:
    """Return the names of this process's threads, except those that a forked child can do without."""
    names = []
    for task in Path("/proc/self/task").iterdir():
        with suppress(OSError):  # The thread has just exited.
            names.append((task / "comm").read_bytes().decode(errors="replace").strip())
    return [name for name in names if name not in FORK_SAFE_THREADS]


def _stop_thread_pools() -> None:
    """Fork once, so that only threads that are unsafe to fork remain.

    OpenBLAS starts a pool when numpy is imported, stops it before a fork and restarts it at full size on demand.
    """
    child = os.fork()
    if child == 0:
        os._exit(0)
    os.waitpid(child, 0)


def _find_import_directory(request: ForkRequest) -> str:
    """Return the directory that Python would put first on `sys.path`."""
    return str(Path(request.script).resolve().parent if request.script else Path.cwd())


def _check_fork_safety() -> str:
    """Return why forking this process is unsafe, or an empty string if it is safe."""
    if error := _check_threads():
        return error
    torch = sys.modules.get("torch")
    if torch is not None and torch.cuda.is_initialized():
        return "the fork server has an accelerator context"
    return ""


def _double_fork(name: str) -> int:
    """Fork twice, so that the new process is reparented to the agent. Returns its PID, or 0 in the new process.

    Its name and process group are set before the PID is returned, so it can be signaled immediately.
    """
    reader, writer = os.pipe()
    child = os.fork()
    if child:
        os.close(writer)
        with os.fdopen(reader, "rb") as stream:
            text = stream.read()
        os.waitpid(child, 0)
        return int(text)
    os.close(reader)
    if os.fork():
        os._exit(0)
    _set_process_name(name)
    os.setsid()
    os.write(writer, str(os.getpid()).encode())
    os.close(writer)
    return 0


def _run_rank(request: ForkRequest, output_fd: int, permit_fd: int, listener_fd: int | None = None) -> NoReturn:
    """Wait for the agent's permission, set up the forked process as exec would have, and run the rank's program."""
    if not os.read(permit_fd, 1):
        os._exit(0)
    os.close(permit_fd)
    with open(os.devnull, "rb") as devnull:  # noqa: PTH123 - only the descriptor is needed
        os.dup2(devnull.fileno(), 0)
    os.dup2(output_fd, 1)
    os.dup2(output_fd, 2)
    os.close(output_fd)
    # Variables that the preloaded modules have set must survive.
    for name, value in request.environ_changes.items():
        if value is None:
            os.environ.pop(name, None)
        else:
            os.environ[name] = value
    if listener_fd is not None:
        os.environ[rank_env.RENDEZVOUS_FD] = str(listener_fd)
    _reseed_generators()
    # Frozen objects must be freed at exit, or native bindings print dozens of leak warnings.
    atexit.register(gc.unfreeze)
    ptrace.allow_tracing()
    flight_recorder.start_dump_server(os.environ)
    fault_injection.install_handler(os.environ)
    torch = sys.modules.get("torch")
    if torch is not None and request.threads is not None:
        torch.set_num_threads(request.threads)
    sys.argv = [request.script or request.module, *request.arguments]
    if hasattr(sys, "orig_argv"):
        sys.orig_argv = list(request.command)
    if not getattr(sys.flags, "safe_path", False):
        sys.path.insert(0, _find_import_directory(request))
    startup.install()
    try:
        if request.module:
            runpy.run_module(request.module, run_name="__main__", alter_sys=True)
        else:
            _run_script(request.script)
    except SystemExit:
        raise
    except BaseException as error:  # noqa: BLE001 - print it as the interpreter would
        trace = _strip_server_frames(error.__traceback__)
        sys.last_value = error
        sys.excepthook(type(error), error.with_traceback(trace), trace)
        sys.exit(1)
    sys.exit(0)


def _run_script(script: str) -> None:
    """Run a script as `__main__` and keep the module, because threads and exit handlers may still pickle its classes."""
    script = os.path.abspath(script)  # noqa: PTH100 - the script may change the working directory
    main = types.ModuleType("__main__")
    main.__loader__ = SourceFileLoader("__main__", script)
    main.__dict__.update(__file__=script, __builtins__=builtins, __cached__=None, __annotations__={})
    sys.modules["__main__"] = main
    with io.open_code(script) as source:
        code = compile(source.read(), script, "exec", dont_inherit=True)
    exec(code, main.__dict__)


def _set_process_name(name: str) -> None:
    with open("/proc/self/comm", "w") as comm:  # noqa: PTH123
        comm.write(name[:15])


def _reseed_generators() -> None:
    """Seed the global generators from system entropy, as in a new process. Python reseeds `random` by itself."""
    if (numpy_random := sys.modules.get("numpy.random")) is not None:
        numpy_random.seed()
    if generator := getattr(sys.modules.get("datasets.fingerprint"), "fingerprint_rng", None):
        generator.seed()  # It names cache files, so ranks would otherwise load each other's results.
    if (torch := sys.modules.get("torch")) is not None:
        # Device generators do not exist yet. torch.seed() would give all of them the same seed.
        torch.default_generator.seed()


def _strip_server_frames(trace: TracebackType | None) -> TracebackType | None:
    while trace is not None and trace.tb_frame.f_code.co_filename in SERVER_FRAME_FILES:
        trace = trace.tb_next
    return trace
