"""Helpers that connect worker threads to the agent's event loop."""

import asyncio
import threading
from collections.abc import Callable, Collection
from concurrent.futures import Executor, ThreadPoolExecutor
from contextlib import suppress
from typing import TypeVar

Item = TypeVar("Item")
Result = TypeVar("Result")
MAX_THREADS = 16


def run_concurrently(function: Callable[[Item], Result], items: Collection[Item]) -> list[Result]:
    """Apply a function to each item in threads. The first item's error is raised once no call is running."""
    with ThreadPoolExecutor(MAX_THREADS, "shards") as pool:
        return list(pool.map(function, items))


async def run_in_thread(threads: Executor, function: Callable[[], Result]) -> Result | Exception:
    """Run a function in a worker thread and return its result or its exception.

    The exception is returned instead of raised, because it would go unnoticed in a task that is never awaited.
    """
    future = asyncio.get_running_loop().run_in_executor(threads, function)
    await asyncio.wait({future})
    error = future.exception()
    if error is None:
        return future.result()
    if not isinstance(error, Exception):
        raise error
    return error


class Worker(threading.Thread):
    """A daemon thread that runs a polling loop. The loop must use `sleep`, and return once `stopping` is set."""

    def __init__(self, name: str, loop: Callable[[], None]) -> None:
        super().__init__(target=loop, name=name, daemon=True)
        self.stopping = False
        self._wakeup = threading.Event()

    def sleep(self, seconds: float) -> None:
        """Wait until the timeout expires or another thread calls `wake` or `stop`."""
        self._wakeup.wait(seconds)
        self._wakeup.clear()

    def wake(self) -> None:
        self._wakeup.set()

    def stop(self) -> None:
        """Ask the loop to return after its current iteration, without waiting for it."""
        self.stopping = True
        self.wake()


class Wakeup(asyncio.Event):
    """An event that ends the sleep of a polling task early. Create it inside the running event loop."""

    def __init__(self) -> None:
        super().__init__()
        self._event_loop = asyncio.get_running_loop()

    def set_threadsafe(self) -> None:
        """Set the event from any thread. This does nothing once the loop is closed."""
        with suppress(RuntimeError):
            self._event_loop.call_soon_threadsafe(self.set)

    async def wait_and_clear(self, timeout_seconds: float) -> None:
        """Wait until the event is set or the timeout expires, then clear the event."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_seconds):
                await self.wait()
        self.clear()
