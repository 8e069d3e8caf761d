"""Helpers that poll a condition with a timeout."""

import asyncio
import time
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")
POLL_SECONDS = 0.02
GUARD_SECONDS = 600.0
"""The default timeout is generous so that tests also pass on slow machines."""


def until(condition: Callable[[], object]) -> None:
    """Block until the condition is true."""
    deadline = time.monotonic() + GUARD_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"not within {GUARD_SECONDS} s"
        time.sleep(POLL_SECONDS)


async def eventually(
    description: str, condition: Callable[[], T], seconds: float = GUARD_SECONDS, pause: float = POLL_SECONDS
) -> T:
    """Poll a condition and return its first truthy value."""
    deadline = time.monotonic() + seconds
    while True:
        result = condition()
        if result:
            return result
        assert time.monotonic() < deadline, f"{description}: not within {seconds} s; last seen: {result!r}"
        await asyncio.sleep(pause)
