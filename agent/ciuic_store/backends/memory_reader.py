"""Seekable upload sources that several threads can read at once. Snapshots are read without being copied."""

import io
import threading
from collections.abc import Callable
from typing import IO, Any


class TransferCanceledError(Exception):
    """The transfer was canceled because its data is no longer needed."""


class RangeReader(io.RawIOBase):
    """A file object of a fixed size that also supports thread-safe reads of byte ranges."""

    def __init__(self, size_bytes: int, is_needed: Callable[[], bool] = lambda: True) -> None:
        self.size_bytes = size_bytes
        self.is_needed = is_needed
        self._position = 0

    def read_range(self, part: range) -> memoryview:
        """Return a byte range, which must be within the file."""
        raise NotImplementedError

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        base = {io.SEEK_SET: 0, io.SEEK_CUR: self._position, io.SEEK_END: self.size_bytes}[whence]
        self._position = max(0, base + offset)
        return self._position

    def read(self, size: int = -1) -> bytes:
        return bytes(self._read_next(size))

    def _read_next(self, size: int) -> memoryview:
        if not self.is_needed():
            raise TransferCanceledError
        end = self.size_bytes if size < 0 else min(self.size_bytes, self._position + size)
        piece = self.read_range(range(self._position, end))
        self._position += len(piece)
        return piece


class MemoryReader(RangeReader):
    def __init__(
        self, data: memoryview, is_needed: Callable[[], bool] = lambda: True, crc32: int | None = None
    ) -> None:
        """Wrap `data`. If its expected `crc32` is given, a shard upload verifies it."""
        super().__init__(len(data), is_needed)
        self._data = data
        self.crc32 = crc32

    def read_range(self, part: range) -> memoryview:
        return self._data[part.start : part.stop]


class RequestBody(MemoryReader):
    """Returns views instead of bytes, because copying holds the GIL and would delay the agent's heartbeats."""

    def read(self, size: int = -1) -> Any:
        return self._read_next(size)


class FileReader(RangeReader):
    """Reads an open file up to the size that it has now."""

    def __init__(self, file: io.IOBase | IO[bytes]) -> None:
        super().__init__(file.seek(0, io.SEEK_END))
        self._file = file
        self._lock = threading.Lock()

    def read_range(self, part: range) -> memoryview:
        with self._lock:
            self._file.seek(part.start)
            return memoryview(self._file.read(len(part)))


def as_range_reader(file: io.IOBase | IO[bytes]) -> RangeReader:
    return file if isinstance(file, RangeReader) else FileReader(file)
