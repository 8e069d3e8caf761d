"""A file that grows for months, in parts: the agent brings each again whole while it changes, and never one that is complete.
Used by log.py and event_files.py."""

import errno
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

PART_BYTES = 4_000_000
"""About 10,000 steps."""


class Parts:
    def __init__(self, folder: Path, name: Callable[[int], str], begin: bytes = b"") -> None:
        """`name` of each part, from 0 on; `begin` stands at the start of each."""
        folder.mkdir(parents=True, exist_ok=True)
        self._folder, self._name, self._begin = folder, name, begin
        self._number = 0
        self._open()

    @property
    def path(self) -> Path:
        return self._folder / self._name(self._number)

    def write(self, record: bytes) -> None:
        """All of it or nothing. Raises OSError, for example where the disk is full; the next one may get there."""
        if self._size > PART_BYTES:
            self._file.close()
            self._number += 1
            self._open()
        if self._size == 0:
            record = self._begin + record
        try:
            if self._file.write(record) != len(record):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        except OSError:
            with suppress(OSError):
                self._file.truncate(self._size)
            raise
        self._size += len(record)

    def _open(self) -> None:
        self._file = self.path.open("ab", buffering=0)
        self._size = self._file.tell()
