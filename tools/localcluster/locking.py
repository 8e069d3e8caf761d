"""Serialize concurrent commands with file locks in the cache directory."""

from __future__ import annotations

import fcntl
import os
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager

from tools.localcluster.layout import Layout
from tools.localcluster.output import Failure, progress

TIMEOUT_SECONDS = 2400.0  # This is longer than a full build from source.


@contextmanager
def exclusive(layout: Layout, name: str = "lock", waiting_for: str = "") -> Iterator[None]:
    """Hold the named lock for the duration of the block. The kernel releases it if the process dies."""
    path = layout.cache / name
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("a+") as file:
        if not _try_lock(file.fileno()):
            file.seek(0)
            holder = f"process {file.read().strip() or '?'}"
            with progress(f"Waiting for {waiting_for or holder}", quiet=True) as step:
                deadline = time.monotonic() + TIMEOUT_SECONDS
                while not _try_lock(file.fileno()):
                    if time.monotonic() > deadline:
                        raise Failure(
                            f"{path} has been locked for {TIMEOUT_SECONDS:.0f} s. Stop {holder} and try again."
                        )
                    step.tick()
                    time.sleep(0.1)
        file.truncate(0)
        file.write(f"{os.getpid()} (localcluster {' '.join(sys.argv[1:])})")
        file.flush()
        yield


def is_held(layout: Layout, name: str) -> bool:
    """Return whether another command currently holds the named lock."""
    with (layout.cache / name).open("a") as file:
        return not _try_lock(file.fileno())


def _try_lock(descriptor: int) -> bool:
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
