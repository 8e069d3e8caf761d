"""A file in the memory tier that records the last attempt started in this pod. It survives container restarts.

The file is allocated at startup and overwritten in place, so that writing succeeds even when the volume is full.
"""

import os
from pathlib import Path

WIDTH_BYTES = 20


class AttemptMarker:
    def __init__(self, path: Path) -> None:
        self._path = path
        if not path.exists():
            path.write_text("0".ljust(WIDTH_BYTES))

    def read(self) -> int:
        text = self._path.read_text().strip()
        return int(text) if text.isdecimal() else 0

    def write(self, attempt: int) -> None:
        descriptor = os.open(self._path, os.O_WRONLY)
        try:
            os.pwrite(descriptor, str(attempt).ljust(WIDTH_BYTES).encode(), 0)
        finally:
            os.close(descriptor)
