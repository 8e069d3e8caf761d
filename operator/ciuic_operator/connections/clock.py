"""The planner's clock follows the system time but never jumps, so a clock correction cannot trigger a timeout."""

import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta

MAX_SLEW_RATE = 0.1
"""After a jump in system time, the planner's clock runs faster or slower by this fraction until the two agree."""


def system_time() -> datetime:
    return datetime.now(UTC)


class SteadyClock:
    def __init__(
        self, wall_clock: Callable[[], datetime] = system_time, monotonic: Callable[[], float] = time.monotonic
    ) -> None:
        self._wall_clock = wall_clock
        self._monotonic = monotonic
        self._current = wall_clock()
        self._updated_at = monotonic()

    def __call__(self) -> datetime:
        """Return the current UTC time, which never goes backward."""
        now = self._monotonic()
        elapsed = now - self._updated_at
        self._updated_at = now
        offset = (self._wall_clock() - self._current).total_seconds() - elapsed
        max_correction = MAX_SLEW_RATE * elapsed
        self._current += timedelta(seconds=elapsed + max(-max_correction, min(offset, max_correction)))
        return self._current
