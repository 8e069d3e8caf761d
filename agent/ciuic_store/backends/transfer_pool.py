"""Runs the parts of many transfers concurrently within one memory budget."""

import ctypes
import threading
from collections import deque
from collections.abc import Callable, Generator, Iterable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from typing import TypeVar

Item = TypeVar("Item")
Result = TypeVar("Result")
_M_ARENA_MAX = -8


class TransferPool:
    """Shares `concurrency` parts equally among the running transfers. A part counts until its result is consumed.

    Every transfer may have one part beyond the budget, so a stalled consumer cannot block the others.
    """

    def __init__(self, concurrency: int) -> None:
        with suppress(
            AttributeError
        ):  # glibc would give each thread an arena, and each arena would retain freed parts.
            ctypes.CDLL(None).mallopt(_M_ARENA_MAX, 2)
        self._concurrency = concurrency
        self._threads = ThreadPoolExecutor(concurrency, "transfer")
        self._lock = threading.RLock()  # The garbage collector can close a generator while the lock is held.
        self._transfers = 0
        self._used = 0

    def map(
        self,
        function: Callable[[Item], Result],
        items: Iterable[Item],
        *,
        weight: int = 1,
        stop: threading.Event | None = None,
    ) -> Generator[Result]:
        """Yield the results in order. Each item counts as `weight` parts.

        If `stop` is given, it is set when the iteration ends, and calls that are still running are waited for.
        """
        remaining = deque(items)
        pending: deque[Future[Result]] = deque()
        with self._lock:
            self._transfers += 1
        try:
            while remaining or pending:
                while remaining and self._reserve(len(pending) * weight, weight):
                    pending.append(self._threads.submit(function, remaining.popleft()))
                yield pending[0].result()
                pending.popleft()
                with self._lock:
                    self._used -= weight
        finally:
            running = [future for future in pending if not future.cancel()]
            if stop is not None:
                stop.set()
                wait(running)
            with self._lock:
                self._transfers -= 1
                self._used -= len(pending) * weight

    def _reserve(self, held: int, weight: int) -> bool:
        with self._lock:
            if held and (self._used + weight > self._concurrency or held >= self._concurrency / self._transfers):
                return False
            self._used += weight
            return True
