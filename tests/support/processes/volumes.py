"""Small tmpfs volumes for out-of-space tests."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.needs import require
from tools.host import Need


@contextmanager
def small_volume(path: Path, size_bytes: int) -> Iterator[Path]:
    require(Need.MOUNTS)
    path.mkdir(exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size_bytes}", "small", str(path)], check=True)
    try:
        yield path
    finally:
        subprocess.run(["umount", "--lazy", str(path)], check=True)  # A file may still be open.
