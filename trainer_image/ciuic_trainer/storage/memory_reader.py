"""A seekable file object over a memory view, for uploading a snapshot without copying all of it."""

import io
from collections.abc import Callable


class TransferCanceledError(Exception):
    """The transfer was canceled because its data is no longer needed."""


class MemoryReader(io.RawIOBase):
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

    def tell(self) -> int:
        return self._position

    def read(self, size: int = -1) -> bytes:
        if not self._is_needed():
            raise TransferCanceledError
        end = len(self._data) if size is None or size < 0 else self._position + size
        piece = bytes(self._data[self._position : end])
        self._position += len(piece)
        return piece
