"""The one way to start a background task.

asyncio keeps only a weak reference to a task, and says nothing about its exception until the task is garbage collected.
A loop that dies of a bug therefore leaves a process that looks healthy and no longer does its work. Ruff forbids
`asyncio.create_task` for that reason. Use one of these instead:

- `spawn` for work that outlives the caller. It is kept alive, its exception is logged with the traceback, and the
  process counts as broken from then on. The process must act on that, through `describe_failure` or `wait_for_failure`.
- `race`, `asyncio.gather` or `asyncio.TaskGroup` for work that ends with the caller, who gets the exception.
"""

import asyncio
import logging
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

log = logging.getLogger(__name__)

Result = TypeVar("Result")


class _Supervision:
    """The running tasks and the first failure of one event loop."""

    def __init__(self) -> None:
        self.tasks: set[asyncio.Task[Any]] = set()
        self.failure: str | None = None
        self.failed = asyncio.Event()


_SUPERVISIONS: WeakKeyDictionary[asyncio.AbstractEventLoop, _Supervision] = WeakKeyDictionary()


def _get_supervision() -> _Supervision:
    loop = asyncio.get_running_loop()
    if loop not in _SUPERVISIONS:
        _SUPERVISIONS[loop] = _Supervision()
    return _SUPERVISIONS[loop]


def spawn(
    work: Coroutine[Any, Any, Result], *, name: str, critical: bool = True, expected: tuple[type[Exception], ...] = ()
) -> asyncio.Task[Result]:
    """Start a supervised task in the running event loop. Returning and being canceled are not failures.

    Set `critical` to False if the process can do without the task, such as one that serves a single client. Its
    exception is then only logged. Exceptions of the `expected` types are logged without a traceback.
    """
    supervision = _get_supervision()

    def check_result(task: asyncio.Task[Result]) -> None:
        supervision.tasks.discard(task)
        error = None if task.cancelled() else task.exception()
        if error is None:
            return
        message = f"task {name} stopped unexpectedly: {type(error).__name__}: {error}"
        log.error("%s", message, exc_info=None if isinstance(error, expected) else error)
        if critical and supervision.failure is None:
            supervision.failure = message
            supervision.failed.set()

    task = asyncio.create_task(work, name=name)
    supervision.tasks.add(task)
    task.add_done_callback(check_result)
    return task


def describe_failure() -> str | None:
    """Describe the first critical task that has failed in the running event loop, or return None if none has."""
    return _get_supervision().failure


async def wait_for_failure() -> None:
    """Wait until a critical task has failed in the running event loop."""
    await _get_supervision().failed.wait()


async def wait_for_event(event: asyncio.Event, seconds: float | None) -> None:
    """Wait until an event is set or the time has passed. With None, there is no time limit."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()


async def race(*work: Coroutine[Any, Any, Result]) -> Result:
    """Return the result, or raise the exception, of the coroutine that ends first. The others are canceled and awaited.

    If several end at the same time, the one that is listed first counts.
    """
    tasks = [asyncio.create_task(coroutine) for coroutine in work]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        return next(task for task in tasks if task.done()).result()
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
