"""Helpers that poll a condition with a timeout."""

import asyncio
import os
import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")
POLL_SECONDS = 0.02
MAX_PAUSE_SECONDS = 1.0
GUARD_SECONDS = float(os.environ.get("GUARD_SECONDS", "600"))
"""The default timeout is generous so that tests also pass on slow machines."""


def compute_pause_seconds(poll_started: float, min_seconds: float = POLL_SECONDS) -> float:
    """Return the pause after a poll.

    It grows with the poll's duration, so that polling with kubectl does not fill a core.
    """
    return max(min_seconds, min(3 * (time.monotonic() - poll_started), MAX_PAUSE_SECONDS))


def until(condition: Callable[[], object]) -> None:
    """Block until the condition is true."""
    deadline = time.monotonic() + GUARD_SECONDS
    while True:
        started = time.monotonic()
        if condition():
            return
        assert time.monotonic() < deadline, f"not within {GUARD_SECONDS} s"
        time.sleep(compute_pause_seconds(started))


async def eventually(
    description: str, condition: Callable[[], T], seconds: float = GUARD_SECONDS, pause: float = POLL_SECONDS
) -> T:
    """Poll a condition and return its first truthy value."""
    deadline = time.monotonic() + seconds
    while True:
        started = time.monotonic()
        result = condition()
        if result:
            return result
        assert time.monotonic() < deadline, f"{description}: not within {seconds} s; last seen: {result!r}"
        await asyncio.sleep(compute_pause_seconds(started, pause))
