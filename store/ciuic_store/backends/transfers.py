"""Upload sources that several threads can read at once. Snapshots are read without being copied."""

import ctypes
import io
import sys
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Generator, Iterable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from functools import lru_cache, partial
from typing import IO, Any, TypeVar

from ciuic.system import cgroup_memory, priority
from ciuic.system.cgroup_cpu import count_usable_cpus
from ciuic_store.volume_watch import watch_volume


class TransferCanceledError(Exception):
    """The transfer was canceled because its data is no longer needed."""


class RangeReader:
    """The source of an upload. It has a fixed size, and several threads can read it at once."""

    def __init__(
        self, size_bytes: int, read: Callable[[range], bytes | memoryview], is_needed: Callable[[], bool] = lambda: True
    ) -> None:
        self.size_bytes = size_bytes
        self.is_needed = is_needed
        self.crc32: int | None = None
        """The expected checksum of all bytes. If it is known, a shard upload verifies it."""
        self._read = read

    def read_range(self, part: range) -> memoryview:
        """Return a byte range, which must be within the source."""
        return memoryview(self._read(part))


class MemoryReader(RangeReader):
    def __init__(
        self, data: memoryview, is_needed: Callable[[], bool] = lambda: True, crc32: int | None = None
    ) -> None:
        """Wrap `data`. If its expected `crc32` is given, a shard upload verifies it."""
        super().__init__(len(data), lambda part: data[part.start : part.stop], is_needed)
        self.crc32 = crc32


def as_range_reader(file: RangeReader | IO[bytes]) -> RangeReader:
    """Return a reader for an open file, up to the size that it has now."""
    if isinstance(file, RangeReader):
        return file
    lock = threading.Lock()

    def read(part: range) -> bytes:
        with lock, watch_volume(getattr(file, "name", None)):
            file.seek(part.start)
            return file.read(len(part))

    return RangeReader(file.seek(0, io.SEEK_END), read)


class RequestBody(io.RawIOBase):
    """The bytes of one request as a file object.

    Reading raises TransferCanceledError once they are no longer needed.
    """

    def __init__(self, data: memoryview, is_needed: Callable[[], bool] = lambda: True) -> None:
        self._data = data
        self._is_needed = is_needed
        self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        base = {io.SEEK_SET: 0, io.SEEK_CUR: self._position, io.SEEK_END: len(self._data)}[whence]
        self._position = max(0, base + offset)
        return self._position

    def read(self, size: int = -1) -> Any:
        """Return a view instead of bytes, because copying holds the GIL and would delay the agent's heartbeats."""
        if not self._is_needed():
            raise TransferCanceledError
        end = None if size < 0 else self._position + size
        piece = self._data[self._position : end]
        self._position += len(piece)
        return piece

    def readinto(self, buffer: Any) -> int:
        """botocore signs a request through this method if awscrt is installed."""
        data = self.read(len(buffer))
        buffer[: len(data)] = data
        return len(data)


def bypass_socket_wrappers(response: Any) -> None:
    """Make the body of an `http.client` response go from OpenSSL to its buffer without any Python code.

    The standard library runs several Python functions for each TLS record of 16 KiB, so the GIL limits all connections
    together: https://github.com/python/cpython/issues/81536. A response without TLS or these private attributes is left
    as it is.
    """
    with suppress(AttributeError):
        if response.length:  # Otherwise the body may end with the connection, which the wrappers handle.
            stream = response.fp.raw
            stream.readinto = partial(stream._sock._sslobj.read, 0)  # 0 stands for the size of the buffer.


# --- Runs the parts of many transfers concurrently within one memory budget ---

Item = TypeVar("Item")
Result = TypeVar("Result")
_M_ARENA_MAX = -8
FEW_THREADS = 8
"""A pool of this size leaves the memory allocator alone, so it does not slow down the other threads of a rank."""
FREE_BYTES_PER_PART = 64 * 1024**2
"""Parts of 8 MiB get an eighth of the free memory, because several pools work at once and the script may still grow."""
MIN_COPY_THREADS = 4
MAX_THREADS = 16


def run_concurrently(
    function: Callable[[Item], Result], items: Iterable[Item], threads: int = MAX_THREADS
) -> list[Result]:
    """Apply a function to each item in threads. The first item's error is raised once no call is running."""
    with watch_volume(None), ThreadPoolExecutor(threads, "concurrent") as pool:
        return list(pool.map(function, items))


def count_affordable_parts() -> int:
    """Return how many parts may be in memory at once. The container's limit also applies to the script."""
    return _sample_free_bytes(int(time.monotonic())) // FREE_BYTES_PER_PART


@lru_cache(1)
def _sample_free_bytes(_second: int) -> int:
    stats = cgroup_memory.read_memory_stats()
    return max(0, (stats.limit_bytes or sys.maxsize) - stats.used_bytes)


def count_copy_threads() -> int:
    """Return the threads for one stage of a copy, each of which holds a part. More would only wait for the GIL."""
    return max(MIN_COPY_THREADS, min(FEW_THREADS, count_usable_cpus(), count_affordable_parts()))


class TransferPool:
    """Shares `concurrency` parts equally among the running transfers. A part counts until its result is consumed.

    The budget shrinks with the free memory. Every transfer may have one part beyond it, so a stalled consumer cannot
    block others. Parts run at the CPU priority of the thread that asks for them, so an upload can yield to the ranks
    while a restore does not.
    """

    def __init__(self, concurrency: int) -> None:
        if concurrency > FEW_THREADS:  # glibc would give each thread an arena, and each arena would retain freed parts.
            with suppress(AttributeError, TypeError):  # The plugin also runs on macOS and Windows.
                ctypes.CDLL(None).mallopt(_M_ARENA_MAX, 2)
        self._concurrency = concurrency
        self._threads_by_niceness: dict[int, ThreadPoolExecutor] = defaultdict(
            partial(ThreadPoolExecutor, concurrency, "transfer")
        )
        """An executor starts its threads in `submit`, so they inherit the priority of its callers."""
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
            threads = self._threads_by_niceness[priority.get_niceness()]
        try:
            while remaining or pending:
                while remaining and self._reserve(len(pending) * weight, weight):
                    pending.append(threads.submit(function, remaining.popleft()))
                with watch_volume(None):
                    wait([pending[0]])
                yield pending[0].result()
                pending.popleft()
                with self._lock:
                    self._used -= weight
        finally:
            running = [future for future in pending if not future.cancel()]
            if stop is not None:
                stop.set()
                with watch_volume(None):
                    wait(running)
            with self._lock:
                self._transfers -= 1
                self._used -= len(pending) * weight

    def _reserve(self, held: int, weight: int) -> bool:
        budget = min(self._concurrency, count_affordable_parts())
        with self._lock:
            if held and (self._used + weight > budget or held >= budget / self._transfers):
                return False
            self._used += weight
            return True
