"""Limits the rate at which the operator reads the reports of one namespace and plans its jobs.

Work is counted after it has run. While a namespace is over a limit, its next report or pass waits. Nothing else follows
from it: a slowed job gets a warning, and is never failed or restarted for it. See docs/design/tenants-and-upgrades.md.
"""

import asyncio
import functools
import time
from collections.abc import Callable

from ciuic_api.aio.token_bucket import TokenBucket
from ciuic_api.wire.messages import MAX_REPORT_BYTES, REPORT_INTERVAL_SECONDS

REPORT_BYTES_PER_SECOND = 16 * 1024**2
POD_BYTES_PER_SECOND = MAX_REPORT_BYTES / REPORT_INTERVAL_SECONDS
"""No agent needs more, even if each of its reports has the largest size."""
PLANNING_MILLISECONDS_PER_SECOND = 200.0
"""Passes are limited by the time for which they occupy the event loop, because the size of a job does not predict
that."""
SHORT_PASS_MILLISECONDS = 5.0
"""This much of each pass counts half. Many short passes, as after a restart, delay other namespaces less than a long
one."""
BURST_SECONDS = 8.0
NOTICEABLE_DELAY_SECONDS = 1.0
SLOWED_SECONDS = 60.0
"""A namespace counts as slowed for this long after a noticeable wait."""


class RateLimit(TokenBucket):
    """A token bucket that serves its waiters one at a time, in the order of their arrival."""

    def __init__(self, per_second: float, on_delay: Callable[[float], None]) -> None:
        super().__init__(per_second, per_second * BURST_SECONDS)
        self._on_delay = on_delay
        self._queue = asyncio.Lock()
        self.slowed_until = 0.0

    @property
    def must_wait(self) -> bool:
        return self._queue.locked() or self.delay_seconds() > 0

    async def wait(self) -> None:
        if not self.must_wait:
            return
        started_at = time.monotonic()
        async with self._queue:
            await asyncio.sleep(self.delay_seconds())
        self.record_delay(time.monotonic() - started_at)

    def record_delay(self, seconds: float) -> None:
        self._on_delay(seconds)
        if seconds >= NOTICEABLE_DELAY_SECONDS:
            self.slowed_until = time.monotonic() + max(SLOWED_SECONDS, 2 * seconds)


class PodLimit(TokenBucket):
    """Limits the report bytes of one connection. Its short waits add up until they are worth a warning."""

    def __init__(self, namespace: RateLimit) -> None:
        super().__init__(POD_BYTES_PER_SECOND, POD_BYTES_PER_SECOND * BURST_SECONDS)
        self._namespace = namespace
        self._waited_seconds = 0.0

    async def wait(self) -> None:
        seconds = self.delay_seconds()
        await asyncio.sleep(seconds)
        self._waited_seconds += seconds
        if self._waited_seconds >= BURST_SECONDS:
            self._namespace.record_delay(self._waited_seconds)
            self._waited_seconds = 0.0


class NamespaceLimits:
    def __init__(self, on_delay: Callable[[float], None]) -> None:
        self.report_bytes = RateLimit(REPORT_BYTES_PER_SECOND, on_delay)
        self.planning_milliseconds = RateLimit(PLANNING_MILLISECONDS_PER_SECOND, on_delay)

    def count_planning(self, milliseconds: float) -> None:
        self.planning_milliseconds.consume(milliseconds - min(milliseconds, SHORT_PASS_MILLISECONDS) / 2)

    @property
    def is_slowed(self) -> bool:
        return time.monotonic() < max(self.report_bytes.slowed_until, self.planning_milliseconds.slowed_until)


class TenantLimits(dict[str, NamespaceLimits]):
    """The limits of each namespace. `on_delay` receives the namespace and the duration in seconds of each wait."""

    def __init__(self, on_delay: Callable[[str, float], None] = lambda namespace, seconds: None) -> None:
        self._on_delay = on_delay

    def __missing__(self, namespace: str) -> NamespaceLimits:
        return self.setdefault(namespace, NamespaceLimits(functools.partial(self._on_delay, namespace)))
