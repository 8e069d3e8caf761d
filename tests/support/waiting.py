"""Waiting for conditions, for tests: as short as the condition allows, with a limit and a word about what never came."""

import asyncio
import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")
PAUSE_SECONDS = 0.02
GUARD_SECONDS = 600.0
"""For what never comes. A machine may be many times slower than the one at hand."""


def until(condition: Callable[[], object]) -> None:
    """For tests that have no loop."""
    deadline = time.monotonic() + GUARD_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"not within {GUARD_SECONDS} s"
        time.sleep(PAUSE_SECONDS)


async def eventually(
    what: str, condition: Callable[[], T], seconds: float = GUARD_SECONDS, pause: float = PAUSE_SECONDS
) -> T:
    """The condition's first true value."""
    deadline = time.monotonic() + seconds
    while True:
        found = condition()
        if found:
            return found
        assert time.monotonic() < deadline, f"{what}: not within {seconds} s; last seen: {found!r}"
        await asyncio.sleep(pause)
