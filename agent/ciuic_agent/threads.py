"""The ways to run background work in the agent, each of which makes a failure visible.

A bug must not silently end a loop, because the pod would look healthy without doing that work. Nor should it end the
agent, which would kill healthy ranks. Endless loops are therefore logged and restarted: use `Worker` in a thread, and
`keep_running` on the event loop. Other tasks use `ciuic_api.aio.tasks.spawn`, and the agent exits if a critical one
fails.
"""

import asyncio
import itertools
import logging
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import suppress
from typing import Generic, TypeVar

from ciuic_api.aio.logs import OnceLogger
from ciuic_api.aio.tasks import spawn
from ciuic_api.backoff import backoff_seconds

logger = logging.getLogger(__name__)

Result = TypeVar("Result")
RESTART_SECONDS = (0.1, 5.0)
"""The initial and the maximum delay before a failed loop is restarted."""


async def run_in_thread(threads: Executor, function: Callable[[], Result]) -> Result | Exception:
    """Run a function in a worker thread and return its result or its exception.

    If the caller is canceled, a call that has not begun is dropped. One that has begun cannot be interrupted.
    """
    try:
        return await asyncio.get_running_loop().run_in_executor(threads, function)
    except Exception as error:  # noqa: BLE001 - the caller classifies it
        return error


def keep_running(name: str, loop: Callable[[], Awaitable[None]]) -> asyncio.Task[None]:
    """Start a task that runs `loop` until it returns or is canceled, and restarts it after an unexpected error."""

    async def supervise() -> None:
        errors = OnceLogger(logger)
        for failures in itertools.count(1):
            try:
                return await loop()
            except Exception as error:  # noqa: BLE001 - it is logged with its traceback
                errors.log(f"task {name} failed and is restarted", key=type(error).__name__, bug=error)
            await asyncio.sleep(backoff_seconds(failures, *RESTART_SECONDS))

    return spawn(supervise(), name=name)


class Worker(threading.Thread):
    """A daemon thread that runs `loop` until it returns, and restarts it after an unexpected error.

    A loop that can be woken or stopped must use `sleep`, and return once `stopping` is set.
    """

    def __init__(self, name: str, loop: Callable[[], None]) -> None:
        super().__init__(name=name, daemon=True)
        self.stopping = False
        self._loop = loop
        self._wakeup = threading.Event()

    def run(self) -> None:
        errors = OnceLogger(logger)
        for failures in itertools.count(1):
            try:
                return self._loop()
            except Exception as error:  # noqa: BLE001 - it is logged with its traceback
                errors.log(f"thread {self.name} failed and is restarted", key=type(error).__name__, bug=error)
            self.sleep(backoff_seconds(failures, *RESTART_SECONDS))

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


class BackgroundCall(Generic[Result]):
    """Lets the event loop poll for a measurement that may block. At most one call runs at a time."""

    def __init__(self, thread: Executor | None = None) -> None:
        self._thread = thread or ThreadPoolExecutor(1, "measurement")
        self._future: Future[Result] | None = None

    def start(self, function: Callable[[], Result]) -> None:
        """Start a call, unless the result of the last one has not been taken yet."""
        if self._future is None:
            self._future = self._thread.submit(function)

    def take_result(self) -> Result | None:
        """Return the result of a finished call once, or raise its exception. Returns None if there is none."""
        if self._future is None or not self._future.done():
            return None
        future = self._future
        self._future = None
        return future.result()


async def wait_for_event(event: asyncio.Event, timeout_seconds: float) -> None:
    """Wait until the event is set or the timeout expires."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_seconds):
            await event.wait()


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
        await wait_for_event(self, timeout_seconds)
        self.clear()
