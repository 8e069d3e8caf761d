"""A concurrency limit that shares the operator's capacity between tenants."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator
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
