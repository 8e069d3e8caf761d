"""Replaces a file by writing a hidden one beside it and renaming that, so that no reader sees a part of a write.

Nothing here calls fsync, because a rank must not wait for the disk. So a file survives a killed writer, but perhaps not
a power failure. The store, which promises that too, has its own write. All functions raise OSError.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path


@contextmanager
def replace_atomically(path: Path, *, has_other_writers: bool = False) -> Iterator[Path]:
    """Yield a temporary path, and rename it to `path` after the block. If that fails, `path` stays as it was.

    A single writer always gets the same temporary path, so the remains of killed writers do not pile up. With
    `has_other_writers`, each write gets its own, and the last one to finish wins.
    """
    suffix = f".{os.urandom(8).hex()}" if has_other_writers else ""
    partial = path.with_name(f".{path.name}{suffix}.partial")
    try:
        yield partial
        partial.replace(path)
    except BaseException:
        with suppress(OSError):
            partial.unlink()
        raise


def write_atomically(path: Path, data: bytes, *, has_other_writers: bool = False) -> None:
    """Create or replace a file with this content."""
    with replace_atomically(path, has_other_writers=has_other_writers) as partial:
        partial.write_bytes(data)


def link_atomically(path: Path, target: str) -> None:
    """Create or replace a symbolic link that has a single writer."""
    with replace_atomically(path) as partial:
        partial.unlink(missing_ok=True)
        partial.symlink_to(target)
