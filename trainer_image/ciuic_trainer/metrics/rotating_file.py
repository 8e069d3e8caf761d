"""Rotates a log file by size, so that the agent only has to upload the newest part again when the log grows."""

import errno
import os
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

PART_BYTES = 4_000_000
"""A log file rotates at this size, which is about 10,000 steps."""


class RotatingFile:
    def __init__(self, directory: Path, name: Callable[[int], str], header: bytes = b"") -> None:
        """Open a rotating log file.

        `name` maps a part index, from 0, to a file name. Each part starts with `header`.
        """
        directory.mkdir(parents=True, exist_ok=True)
        self._directory = directory
        self._name = name
        self._header = header
        self._number = 0
        self._open()

    @property
    def path(self) -> Path:
        return self._directory / self._name(self._number)

    def write(self, record: bytes) -> None:
        """Append a record completely or not at all.

        Raises OSError, for example on a full disk; later writes may succeed.
        """
        if self._size > PART_BYTES:
            self._file.close()
            self._number += 1
            self._open()
        if self._size == 0:
            record = self._header + record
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
