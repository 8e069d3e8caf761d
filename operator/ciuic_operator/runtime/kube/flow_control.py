"""Concurrency and rate limits that share the operator's capacity between tenants."""

import asyncio
import time
from collections import deque
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager


class FairSemaphore:
    """A semaphore that serves tenants in round-robin order, however many requests each has queued."""

    def __init__(self, permits: int) -> None:
        self._free = permits
        self._queues: dict[str, deque[asyncio.Future[None]]] = {}
        """The waiters of each tenant. The first tenant is served next."""

    @asynccontextmanager
    async def acquire(self, tenant: str) -> AsyncIterator[None]:
        """Hold one permit for the duration of the context."""
        if self._free:
            self._free -= 1
        else:
            await self._wait(tenant)
        try:
            yield
        finally:
            self._release()

    async def _wait(self, tenant: str) -> None:
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._queues.setdefault(tenant, deque()).append(waiter)
        try:
            await waiter
        except asyncio.CancelledError:
            if not waiter.cancelled():  # The permit arrived just before the cancellation.
                self._release()
            raise

    def _release(self) -> None:
        while self._queues:
            tenant = next(iter(self._queues))
            queue = self._queues.pop(tenant)
            waiter = queue.popleft()
            if queue:
                self._queues[tenant] = queue
            if not waiter.cancelled():
                waiter.set_result(None)
                return
        self._free += 1


class TokenBucket:
    """A rate limiter that is charged after the work is done, so its balance can become negative."""

    def __init__(self, per_second: float, burst: float, clock: Callable[[], float] = time.monotonic) -> None:
        self._per_second = per_second
        self._burst = burst
        self._clock = clock
        self._full_at = clock()

    def consume(self, tokens: float = 1.0) -> None:
        """Remove tokens from the bucket."""
        self._full_at = max(self._full_at, self._clock()) + tokens / self._per_second

    def is_full(self) -> bool:
        return self._full_at <= self._clock()

    def delay_seconds(self) -> float:
        """Return the time until one token is available, or 0 if one is available now."""
        return max(0.0, self._full_at - self._clock() - (self._burst - 1) / self._per_second)
