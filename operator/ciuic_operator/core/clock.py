"""The time by which plans are made: that of the machine, but no jump of it makes a deadline pass. Used by `assembly`."""

import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta

CATCHING_UP = 0.1
"""So much faster or slower does this clock go until it shows the machine's time again."""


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
        """Never earlier than it was before."""
        at = self._seconds()
        passed, self._shown_at = at - self._shown_at, at
        behind = (self._machine() - self._shown).total_seconds() - passed
        most = CATCHING_UP * passed
        self._shown += timedelta(seconds=passed + max(-most, min(behind, most)))
        return self._shown
