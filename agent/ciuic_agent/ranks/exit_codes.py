"""Decides when and with which code a process has exited, if it is not a child of the agent."""

import asyncio
import enum
import os
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from ciuic.ipc import exits
from ciuic.system import procfs
from ciuic_api.launchers import SHELLS
from ciuic_api.wire.messages import UNKNOWN_SIGNAL_EXIT_CODE


class Witness(enum.Enum):
    """The source of an exit code, in the order of preference."""

    PARENT = enum.auto()
    """A launcher or the parent at a fork point has recorded it."""
    KERNEL = enum.auto()
    """The process is a zombie."""
    SELF = enum.auto()
    """The process has recorded its own code, or else it was killed by an unknown signal."""


class ProcessExit(NamedTuple):
    code: int
    """A negative value is the number of a signal."""
    seen_at: float
    """The monotonic time at which the exit was first noticed."""
    witness: Witness


def find_exit(attempt_dir: Path, pid: int, now: float) -> ProcessExit | None:
    """Return how a process has ended, or None while any of its threads runs."""
    stat = procfs.read_stat(pid)
    if stat is not None and stat.is_alive:
        return None
    if recorded := exits.read_child_exit(attempt_dir, pid):
        return ProcessExit(recorded.code, min(recorded.seen_at, now), Witness.PARENT)
    # A shell reaps at once, so using its zombie would make the result depend on a race.
    if stat is not None and procfs.read_executable_name(stat.parent) not in SHELLS:
        return ProcessExit(os.waitstatus_to_exitcode(stat.wait_status), now, Witness.KERNEL)
    own_code = exits.read_own_code(attempt_dir, pid)
    if own_code is None:
        own_code = UNKNOWN_SIGNAL_EXIT_CODE
    return ProcessExit(own_code, now, Witness.SELF)


class ExitNotifier:
    """Calls `wake` as soon as a watched process exits. Before Linux 5.3 it does nothing, and the next poll finds the exit."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self._wake = wake
        self._watched: set[int] = set()

    def watch(self, pid: int) -> None:
        """Watch a process unless it is already watched. Call this in the event loop, and not after the exit was found."""
        if pid in self._watched:
            return
        try:
            descriptor = os.pidfd_open(pid)
        except (OSError, AttributeError):
            return
        self._watched.add(pid)
        asyncio.get_running_loop().add_reader(descriptor, self._handle_exit, pid, descriptor)

    def _handle_exit(self, pid: int, descriptor: int) -> None:
        asyncio.get_running_loop().remove_reader(descriptor)
        os.close(descriptor)
        self._watched.discard(pid)
        self._wake()
