"""Records how a Python process ends, because a shell can hide its exit code, as in `python train.py | tee log`.

The exit code is appended to a file as one byte on each path by which a process can end by itself. The last byte counts,
and an empty file means that the process was killed.

- The C library's `exit` passes the code to handlers from `on_exit`. Python's own exit handlers never learn it.
- `os._exit` and `os.exec*` skip all handlers, so they are wrapped.
- A C library without `on_exit`, such as musl, leaves only what Python's exit handler knows: whether an exception was
  uncaught.
"""

from __future__ import annotations

import atexit
import ctypes
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ciuic.ipc import processes, ray_cluster
from ciuic.ipc.attempt_directory import ATTEMPT_DIR, Fact, get_attempt_dir
from ciuic.ipc.exits import get_own_code_file
from ciuic.ipc.processes import FatalError, ProcessRecord, ProcessRole, Program
from ciuic.protocol.lazy_dataclasses import replace
from ciuic.protocol.records import ShellEffect
from ciuic.system import procfs

from . import frameworks, shell_scripts
from .patching import after_fork, before_call, guarded, wrap

MAX_TEXT_CHARACTERS = 16 * 1024

_libc = ctypes.CDLL(None)
_libc.fopen.restype = ctypes.c_void_p

fatal_error_callbacks: set[Callable[[BaseException], object]] = set()
"""These get the uncaught exception before the process exits, possibly more than once."""


def _get_uncaught_exception() -> BaseException | None:
    return getattr(sys, "last_value", None)  # The interpreter sets this even if a library has replaced sys.excepthook.


def format_uncaught_exception() -> str:
    """Return the traceback of the exception that has ended the main thread, or an empty string."""
    error = _get_uncaught_exception()
    return "" if error is None else _format_traceback(error)


def _format_traceback(error: BaseException) -> str:
    import traceback

    return _limit_text("".join(traceback.format_exception(type(error), error, error.__traceback__)))


def _limit_text(text: str) -> str:
    """Cut the middle of a long text. Only whole words are kept, because a part of a secret would not be redacted."""
    if len(text) <= MAX_TEXT_CHARACTERS:
        return text
    half = MAX_TEXT_CHARACTERS // 2
    return f"{text[:half].rpartition(' ')[0]} […] {text[-half:].partition(' ')[2]}"


def record_uncaught_exception(directory: Path) -> bool:
    """Publish the exception that has ended the main thread, and return whether there is one."""
    error = _get_uncaught_exception()
    if error is not None:
        _record_fatal_error(directory, error)
    return error is not None


@guarded
def _record_fatal_error(directory: Path, error: BaseException) -> None:
    from . import errors

    root = errors.find_root(error)
    record = FatalError(
        error_type=errors.format_type(error),
        message=_limit_text(errors.format_error(error)),
        root="" if root is error else _limit_text(errors.format_error(root)),
        traceback=_format_traceback(error),
    )
    processes.publish(directory, error=record)
    for callback in list(fatal_error_callbacks):
        callback(error)


def run_spawned_worker(original: Callable[..., Any], function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
    """Wrap the entry point of `torch.multiprocessing.spawn`, which catches a worker's exception and exits silently."""

    def run(*arguments: Any) -> Any:
        try:
            return function(*arguments)
        except Exception as error:
            if ATTEMPT_DIR in os.environ:
                _record_fatal_error(get_attempt_dir(), error)
            raise

    return original(run, *args, **kwargs)


def find_recorded_ancestor(directory: Path) -> ProcessRecord | None:
    """Return the nearest Python program above this process, or None if there are only shells and other programs."""
    for pid in procfs.list_ancestors(os.getpid()):
        record = processes.read_record(directory, pid)
        if record.program.role:
            return record
    return None


def find_calling_program(directory: Path) -> ProcessRecord | None:
    """Return the Python program that runs this one as a subprocess and gets its exit code, as a sweep does with a
    trial."""
    if Fact.LAUNCHER.read(directory) or ray_cluster.MEMBER_ENV in os.environ:
        return None
    caller = find_recorded_ancestor(directory)
    if caller is None or caller.program.role not in (ProcessRole.PROGRAM, ProcessRole.TOOL):
        return None
    return caller


def is_launcher_called_by_program(directory: Path) -> bool:
    """Return whether a Python program of the user has started this worker's launcher, as a sweep over torchrun does."""
    is_above_launcher = False
    for pid in procfs.list_ancestors(os.getpid()):
        role = processes.read_record(directory, pid).program.role
        if is_above_launcher and role in (ProcessRole.PROGRAM, ProcessRole.TOOL):
            arguments = os.fsdecode(procfs.read_file(pid, "cmdline")).split("\0")[:2]
            if not any(Path(argument).name in frameworks.FRONT_ENDS for argument in arguments):
                return True
        is_above_launcher |= role is ProcessRole.LAUNCHER
    return False


class ExitRecorder:
    """Records the role and the exit of one process. It has no effect in forked children."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._pid = os.getpid()
        self._stream: ctypes.c_void_p | None = None
        self._program = Program()
        self._handled_at_exit: BaseException | None = None

    def assume_role(self, role: ProcessRole, local_rank: int) -> None:
        """Record what this process does for the job, and watch for its end."""
        if self._stream is None:
            is_background = signal.getsignal(signal.SIGINT) == signal.SIG_IGN  # A shell does this for `command &`.
            effect = shell_scripts.read_shell_effect() or ShellEffect.PASSES_ON
            self._program = Program(started_at=time.monotonic(), is_background=is_background, shell_effect=effect)
            self._watch_exit()
        program = replace(self._program, role=role, local_rank=local_rank)
        processes.publish(self._directory, program=program, is_tolerated=bool(shell_scripts.is_failure_tolerated()))
        if role is ProcessRole.WORKER and (caller := find_calling_program(self._directory)):
            processes.publish(self._directory, is_tolerated=True, trains_for=caller.pid)

    def _watch_exit(self) -> None:
        path = get_own_code_file(self._directory, self._pid)
        path.write_bytes(b"")
        self._stream = ctypes.c_void_p(_libc.fopen(bytes(path), b"ae"))
        if not self._stream:
            raise OSError(f"{path} cannot be opened")
        _libc.setbuf(self._stream, None)
        self._register_c_handler()
        atexit.register(self._record_python_exit)
        after_fork(self._detach)
        before_call(os, "_exit", lambda status: self._record_code(status))
        before_call(sys, "exit", self._note_exit_call)
        for name in ("execv", "execve"):  # The other variants call these.
            wrap(os, name, self._exec)

    def _register_c_handler(self) -> None:
        # No Python code can run at that point, but `fputc(code, stream)` has the signature of a handler.
        if hasattr(_libc, "on_exit"):
            _libc.on_exit(_libc.fputc, self._stream)

    def _detach(self) -> None:
        """Make the inherited stream read-only, because the handlers cannot be removed from a forked child."""
        _libc.freopen(os.devnull.encode(), b"re", self._stream)

    def _record_code(self, code: int) -> None:
        if self._pid == os.getpid():
            _libc.fputc(int(code) & 0xFF, self._stream)

    @guarded
    def _record_python_exit(self) -> None:
        if self._pid != os.getpid():
            return
        self._record_code(0 if _get_uncaught_exception() is None else 1)
        # Handlers run in reverse order, so this one precedes the destructors of libraries, which sometimes abort.
        self._register_c_handler()
        if not record_uncaught_exception(self._directory) and self._handled_at_exit is not None:
            _record_fatal_error(self._directory, self._handled_at_exit)

    def _note_exit_call(self, status: object = None) -> None:
        """Remember an exception whose handler exits as the interpreter would have. Hydra does that with every error."""
        error = sys.exc_info()[1]
        is_fatal = isinstance(status, int) and status == 1 and isinstance(error, Exception)
        if threading.current_thread() is threading.main_thread():
            self._handled_at_exit = error if is_fatal else None

    def _exec(self, original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Count handing over to another program as a clean end. A Python program starts a new record."""
        self._record_code(0)
        try:
            return original(*args, **kwargs)
        finally:
            self._forget_code()

    @guarded
    def _forget_code(self) -> None:
        if self._pid == os.getpid():
            get_own_code_file(self._directory, self._pid).write_bytes(b"")
