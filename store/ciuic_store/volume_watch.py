"""Gives accesses to volumes a deadline, so that a blocked one is reported instead of stopping work silently.

A system call on a stale network mount neither fails nor returns, and no signal or timeout can end it. The only remedies
are outside this process, so all that the agent can do is to say which volume it is waiting for.

The deadline is not a limit on the duration, because copying a large checkpoint can take any time. It applies to the
time in which the accessing thread uses no CPU. That needs no cooperation from the code that it watches, and a thread
that merely waits for a slow volume still wakes up for every reply. Like logging, the registry is global, and it is
thread-safe.
"""

import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path

DEADLINE_SECONDS = 120.0
"""This exceeds the 90-second grace period of a restarting NFS server."""
MIN_CPU_SECONDS = 0.01
"""Less CPU time than this is no sign of progress. Some file systems wake a waiting thread periodically."""


@dataclass
class _Access:
    path: str
    cpu_clock: int
    cpu_seconds: float
    active_at: float
    """The monotonic time at which the thread was first seen to have used `cpu_seconds`."""


_ACCESSES: dict[int, _Access | None] = {}
"""The innermost access of each thread that is inside `watch_volume`."""


@contextmanager
def watch_volume(path: Path | str | None) -> Iterator[None]:
    """Attribute any long wait of this thread to the volume at `path`.

    Blocks can be nested. Pass None around a wait for something else, such as other threads.
    """
    thread = threading.get_ident()
    access = None
    if path is not None and sys.platform == "linux":  # The store command also runs on a user's machine.
        access = _Access(str(path), time.pthread_getcpuclockid(thread), time.thread_time(), time.monotonic())
    outer = _ACCESSES.get(thread)
    _ACCESSES[thread] = access
    try:
        yield
    finally:
        if outer is None:
            _ACCESSES.pop(thread, None)
        else:
            _ACCESSES[thread] = replace(outer, active_at=time.monotonic())


def find_blocked_volume(now: float) -> str | None:
    """Return the path of the access that has been blocked the longest, if one has missed the deadline.

    `now` is in monotonic seconds. Call this periodically, because progress is only noticed here.
    """
    blocked = []
    for access in filter(None, _ACCESSES.copy().values()):
        try:
            cpu_seconds = time.clock_gettime(access.cpu_clock)
        except OSError:  # The thread has just ended.
            continue
        if cpu_seconds - access.cpu_seconds >= MIN_CPU_SECONDS:
            access.cpu_seconds = cpu_seconds
            access.active_at = now
        elif now - access.active_at > DEADLINE_SECONDS:
            blocked.append((access.active_at, access.path))
    return min(blocked)[1] if blocked else None
