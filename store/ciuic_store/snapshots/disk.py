"""Measures the disk that holds a pod's snapshot buffers if they do not fit in memory."""

import shutil
from contextlib import suppress
from pathlib import Path

from ciuic_api.training.snapshot_layout import SHARD_OVERHEAD_BYTES


def measure_disk_room(
    directory: Path | None, limit_bytes: int, reserved_bytes: int = 0, *, margin_fraction: float
) -> int:
    """Return the bytes that the pod's snapshots can use, including those that they use already.

    `limit_bytes` is 0 if only the disk limits them. `reserved_bytes` are for files that the job may still write.
    """
    if directory is None:
        return 0
    usage = shutil.disk_usage(directory.parent)
    room_bytes = max(0, usage.free - int(margin_fraction * usage.total) - reserved_bytes)
    for path in directory.glob("*"):
        with suppress(FileNotFoundError):
            room_bytes += path.stat().st_blocks * 512 + SHARD_OVERHEAD_BYTES  # The estimate of a shard includes this.
    if limit_bytes:
        return min(room_bytes, max(0, limit_bytes - reserved_bytes))
    return room_bytes
