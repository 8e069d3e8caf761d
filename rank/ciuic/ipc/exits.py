"""The files that keep the exit code of a process which is not a child of the agent, so that the agent cannot wait for
it.

They cannot be part of its record: one is written by another process, and the other when no Python code can run anymore.
"""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path

from ciuic.protocol.lazy_dataclasses import dataclass

from .files import read_file, read_json, write_json


@dataclass(frozen=True)
class ChildExit:
    code: int
    seen_at: float
    """The monotonic time at which the parent noticed the exit."""


def record_child_exit(directory: Path, pid: int, code: int) -> None:
    """Record the exit code of a worker that this process has started. The first record is kept."""
    if read_child_exit(directory, pid) is None:
        with suppress(OSError):
            write_json(directory / f"exit-{pid}", ChildExit(code, time.monotonic()))


def read_child_exit(directory: Path, pid: int) -> ChildExit | None:
    return read_json(directory / f"exit-{pid}", ChildExit)


def get_own_code_file(directory: Path, pid: int) -> Path:
    """Return the file whose last byte is the code with which a program has exited."""
    return directory / f"process-{pid}.code"


def read_own_code(directory: Path, pid: int) -> int | None:
    """Return the exit code that a program has recorded, or None if it is still running or was killed."""
    codes = read_file(get_own_code_file(directory, pid))
    return codes[-1] if codes else None
