"""Compares the room that a run needs with the free space of each disk, before anything large is written.

The needs are lower bounds, so a run is refused only if it cannot reach its end. A disk whose size is unknown passes.
"""

import shutil
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from ciuic.protocol.units import format_bytes


class DiskNeed(NamedTuple):
    directory: Path
    """It need not exist yet."""
    size_bytes: int
    purpose: str
    """Completes the phrase "15 GiB for"."""
    remedy: str


def describe_shortage(needs: Iterable[DiskNeed]) -> str | None:
    """Return a message about the first disk that is too small for all of its needs together, or None."""
    by_disk: dict[int, list[DiskNeed]] = {}
    for need in needs:
        if need.size_bytes > 0:
            with suppress(OSError):
                by_disk.setdefault(_find_existing(need.directory).stat().st_dev, []).append(need)
    for shared in by_disk.values():
        largest_first = sorted(shared, key=lambda need: -need.size_bytes)
        directory = largest_first[0].directory
        usage = shutil.disk_usage(_find_existing(directory))
        needed_bytes = sum(need.size_bytes for need in shared)
        if usage.total and needed_bytes > usage.free:  # Some FUSE mounts report no size.
            parts = ", ".join(f"{format_bytes(need.size_bytes)} for {need.purpose}" for need in largest_first)
            remedies = ", or ".join(dict.fromkeys(need.remedy for need in largest_first))
            return (
                f"the run needs {format_bytes(needed_bytes)} ({parts}), but the disk of {directory} has only"
                f" {format_bytes(usage.free)} free; free some space, or {remedies}"
            )
    return None


def _find_existing(directory: Path) -> Path:
    return next(path for path in (directory, *directory.absolute().parents) if path.exists())
