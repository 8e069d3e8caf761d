"""Python stack traces, read from another process's memory with py-spy.

The target is neither signaled nor paused, so this works even if it is stopped or holds the GIL in native code.
"""

import subprocess
import sys
from pathlib import Path, PurePosixPath

import msgspec

READ_TIMEOUT_SECONDS = 2.0
"""The timeout for py-spy. It usually needs 16 ms, but can block on a process that is stuck in the kernel."""
PATH_PARTS = 3


class _Frame(msgspec.Struct, frozen=True):
    name: str
    filename: str
    line: int


class _Thread(msgspec.Struct, frozen=True):
    """The relevant fields of one thread in py-spy's JSON output."""

    frames: list[_Frame]
    os_thread_id: int | None = None
    thread_name: str | None = None
    owns_gil: bool = False


class ThreadStack(msgspec.Struct, frozen=True):
    name: str
    holds_gil: bool
    frames: tuple[str, ...]
    """The stack frames in the form `file:line function`, innermost first."""


def read_stacks(pid: int) -> tuple[tuple[ThreadStack, ...], str]:
    """Return the stacks of a process, main thread first, and an error message if they could not be read."""
    program = str(Path(sys.executable).with_name("py-spy"))
    command = [program, "dump", "--nonblocking", "--json", "--pid", str(pid)]
    try:
        # The exit code is unreliable, because the agent may reap the child before `run` does.
        result = subprocess.run(
            command, stdin=subprocess.DEVNULL, capture_output=True, timeout=READ_TIMEOUT_SECONDS, check=False
        )
        threads = msgspec.json.decode(result.stdout or b"[]", type=list[_Thread])
    except (OSError, subprocess.TimeoutExpired, msgspec.DecodeError) as error:
        return (), str(error)
    if not threads:
        return (), result.stderr.decode(errors="replace").strip()
    threads.sort(key=lambda thread: thread.os_thread_id != pid)
    return tuple(_convert_thread(thread) for thread in threads), ""


def _convert_thread(thread: _Thread) -> ThreadStack:
    frames = tuple(f"{_shorten_path(frame.filename)}:{frame.line} {frame.name}" for frame in thread.frames)
    return ThreadStack(thread.thread_name or "", thread.owns_gil, frames)


def _shorten_path(path: str) -> str:
    """Shorten a source path to its last components, such as `distributed/nn/functional.py`."""
    return str(PurePosixPath(*PurePosixPath(path).parts[-PATH_PARTS:]))
