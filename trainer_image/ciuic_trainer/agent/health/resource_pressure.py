"""Warnings that the pod is running out of memory, disk space or inodes.

A warning keeps its original text until it clears, so that fluctuating values do not cause repeated alerts.
"""

import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from stat import S_ISDIR

from ciuic_trainer.system import cgroup_memory
from ciuic_trainer.system.cgroup_memory import MemoryStats, format_bytes

LOOK_SECONDS = 5.0
SHORT = 0.05
"""A warning is raised when less than this fraction of a resource is free."""
SHORT_ON_NODE = 0.12
"""The warning threshold for the node's disk. The kubelet evicts pods below 10% free space or 5% free inodes."""
MORE = 0.05
"""A warning clears only when the free fraction exceeds its threshold by this margin."""
STALLED = 0.10
PLENTY_BYTES = 100 * 2**30
PLENTY_FILES = 10**6
"""A volume with this many free bytes or inodes raises no warning, however small a fraction of it they are."""
FILES = frozenset(
    {"overlay", "tmpfs", "ext4", "xfs", "btrfs", "zfs", "nfs", "nfs4", "ceph", "cephfs", "lustre", "gpfs"}
)
"""The file system types that are monitored for free space, in addition to FUSE mounts."""


@dataclass(frozen=True, kw_only=True)
class Volume:
    path: str
    free_bytes: int
    size_bytes: int
    free_files: int = 0
    """The number of free inodes."""
    files: int = 0
    """The total number of inodes, or 0 if the file system does not count them."""
    of_node: bool = False
    """Whether the volume is on the node's disk, which all pods of the node share."""


@dataclass(frozen=True, kw_only=True)
class Room:
    """The remaining capacity of one resource, with the warning to report if it is below the threshold."""

    what: str
    left: float
    """The fraction of the resource that is free, from 0 to 1."""
    short: float = SHORT
    sentence: str


def told(known: Mapping[str, str], rooms: Iterable[Room]) -> dict[str, str]:
    """Return the warning for each resource that is running low. Warnings in `previous` keep their text."""
    return {
        room.what: known.get(room.what, room.sentence)
        for room in rooms
        if room.left < room.short + (MORE if room.what in known else 0.0)
    }


def rooms(memory: MemoryStats, volumes: Iterable[Volume]) -> Iterator[Room]:
    """Yield the remaining capacity of the pod's memory and volumes. Each message is meant to follow the pod's name."""
    raise_it = "raise limits.memory of the trainer container in spec.podTemplate"
    if memory.limit_bytes:
        used = f"{format_bytes(memory.used_bytes)} of {format_bytes(memory.limit_bytes)}"
        yield Room(
            what="memory",
            left=1 - memory.used_bytes / memory.limit_bytes,
            sentence=f"uses {used} of memory and will be killed at the limit; {raise_it}",
        )
    share = f"{memory.stalled:.0%} of the last minute"
    yield Room(
        what="pressure",
        left=1 - memory.stalled,
        short=1 - STALLED,
        sentence=f"was stalled waiting for memory for {share}; {raise_it}",
    )
    for volume in volumes:
        free = f"{format_bytes(volume.free_bytes)} of {format_bytes(volume.size_bytes)}"
        left = volume.free_bytes / volume.size_bytes
        if volume.of_node:
            sentence = f"has {free} left on its node's disk, and the kubelet evicts pods below 10%; free disk space"
            yield Room(what="node", left=left, short=SHORT_ON_NODE, sentence=sentence)
        elif volume.free_bytes < PLENTY_BYTES:
            remedy = "raise memory.shm" if volume.path == "/dev/shm" else "free space or enlarge the volume"
            sentence = f"has {free} left in {volume.path}; {remedy}"
            yield Room(what=volume.path, left=left, sentence=sentence)
        if volume.files and 0 <= volume.free_files < PLENTY_FILES:  # Ceph reports -1
            where = (
                "on its node's disk, and the kubelet evicts pods below 5%" if volume.of_node else f"in {volume.path}"
            )
            yield Room(
                what=f"files {volume.path}",
                left=volume.free_files / volume.files,
                short=SHORT_ON_NODE if volume.of_node else SHORT,
                sentence=f"has {volume.free_files} inodes left {where}; delete unused files",
            )


def volumes(mounts: str, beside: Path) -> Iterator[Volume]:
    """Yield the writable volumes in the text of /proc/self/mounts, except the memory tier, which is full by design."""
    node = Path("/etc/hosts").stat().st_dev  # the kubelet mounts this file from the node's disk
    seen = {beside.stat().st_dev} - {node}
    for line in mounts.splitlines():
        _, path, kind, options, *_ = line.split()
        if "rw" not in options.split(",") or not (kind in FILES or kind.startswith("fuse.")):
            continue
        with suppress(OSError):  # the volume may have been unmounted
            found, free = Path(path).stat(), os.statvfs(path)
            of_node = kind == "overlay" or found.st_dev == node
            device = node if of_node else found.st_dev
            if device not in seen and free.f_blocks and S_ISDIR(found.st_mode):
                seen.add(device)
                yield Volume(
                    path=path,
                    free_bytes=free.f_bavail * free.f_frsize,
                    size_bytes=free.f_blocks * free.f_frsize,
                    free_files=free.f_favail,
                    files=free.f_files,
                    of_node=of_node,
                )


class ShortageWatch:
    """Polls memory and disk usage in a dedicated thread, because a network volume can block forever."""

    def __init__(self, memory_tier: Path, changed: Callable[[], None]) -> None:
        """Create the monitor. `on_change` is called in its thread whenever a resource warning is raised or cleared."""
        self._memory_tier = memory_tier
        self._changed = changed
        self._known: Mapping[str, str] = {}

    def start(self) -> None:
        threading.Thread(target=self._look_forever, name="resources", daemon=True).start()

    @property
    def told(self) -> tuple[str, ...]:
        return tuple(self._known.values())

    def _look_forever(self) -> None:
        while True:
            found = volumes(Path("/proc/self/mounts").read_text(), self._memory_tier)
            now = told(self._known, rooms(cgroup_memory.read_memory_stats(), found))
            if now != self._known:
                self._known = now
                self._changed()
            time.sleep(LOOK_SECONDS)
