"""Where the threads of a Python process are, as py-spy reads it out of the process's memory. Called by `evidence`.

The process takes no part in it: it is neither signalled nor paused, and may be stopped, or within a native loop that
keeps the interpreter's lock.
"""

import subprocess
import sys
from pathlib import Path, PurePosixPath

import msgspec

READ_SECONDS = 2.0
"""16 ms are usual; a process that the kernel holds up can hold up its reader."""
PATH_PARTS = 3


class _Frame(msgspec.Struct, frozen=True):
    name: str
    filename: str
    line: int


class _Thread(msgspec.Struct, frozen=True):
    """As py-spy writes it; the rest of it is skipped."""

    frames: list[_Frame]
    os_thread_id: int | None = None
    thread_name: str | None = None
    owns_gil: bool = False


class ThreadStack(msgspec.Struct, frozen=True):
    name: str
    holds_interpreter: bool
    frames: tuple[str, ...]
    """`file:line function`, innermost first."""


def read(pid: int) -> tuple[tuple[ThreadStack, ...], str]:
    """The threads, the main one first; where they can not be read there are none, and the second says why."""
    program = str(Path(sys.executable).with_name("py-spy"))
    command = [program, "dump", "--nonblocking", "--json", "--pid", str(pid)]
    try:
        # The agent may collect the child before `run` does, so its exit code says nothing.
        done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=READ_SECONDS, check=False)
        threads = msgspec.json.decode(done.stdout or b"[]", type=list[_Thread])
    except (OSError, subprocess.TimeoutExpired, msgspec.DecodeError) as error:
        return (), str(error)
    if not threads:
        return (), done.stderr.decode(errors="replace").strip()
    threads.sort(key=lambda thread: thread.os_thread_id != pid)
    return tuple(_told(thread) for thread in threads), ""


def _told(thread: _Thread) -> ThreadStack:
    frames = tuple(f"{_short(frame.filename)}:{frame.line} {frame.name}" for frame in thread.frames)
    return ThreadStack(thread.thread_name or "", thread.owns_gil, frames)


def _short(path: str) -> str:
    """`distributed/nn/functional.py` says more than the path of the environment before it."""
    return "/".join(PurePosixPath(path).parts[-PATH_PARTS:])
