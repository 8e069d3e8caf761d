"""A virtual clock with an event queue. The simulation never reads real time."""

import heapq
import itertools
from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta

EPOCH = datetime(2026, 11, 30, tzinfo=UTC)


@dataclass
class Clock:
    now: float = 0.0
    """Seconds since the start of the scenario."""
    _heap: list[tuple[float, int, Callable[[], None]]] = field(default_factory=list)
    _order: "itertools.count[int]" = field(default_factory=itertools.count)

    def after(self, seconds: float, callback: Callable[[], None]) -> None:
        heapq.heappush(self._heap, (self.now + seconds, next(self._order), callback))

    def run(self, until: float, stop: Callable[[], bool]) -> None:
        while self._heap and self._heap[0][0] <= until and not stop():
            self.now, _, callback = heapq.heappop(self._heap)
            callback()

    @property
    def datetime(self) -> datetime:
        return EPOCH + timedelta(seconds=self.now)
