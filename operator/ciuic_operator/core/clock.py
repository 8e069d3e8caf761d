"""The planner's clock follows the system time but never jumps, so a clock correction cannot trigger a timeout."""

import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta

CATCHING_UP = 0.1
"""After a jump in system time, the planner's clock runs faster or slower by this fraction until the two agree."""


def machine_time() -> datetime:
    return datetime.now(UTC)


class SteadyClock:
    def __init__(
        self, machine: Callable[[], datetime] = machine_time, seconds: Callable[[], float] = time.monotonic
    ) -> None:
        self._machine = machine
        self._seconds = seconds
        self._shown, self._shown_at = machine(), seconds()

    def __call__(self) -> datetime:
        """Return the current UTC time, which never goes backward."""
        at = self._seconds()
        passed, self._shown_at = at - self._shown_at, at
        behind = (self._machine() - self._shown).total_seconds() - passed
        most = CATCHING_UP * passed
        self._shown += timedelta(seconds=passed + max(-most, min(behind, most)))
        return self._shown
