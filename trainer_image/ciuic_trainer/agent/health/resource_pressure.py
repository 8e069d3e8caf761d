"""What this pod is about to run out of: memory, or room where its ranks write, be it for bytes or for files. Watched for
`runtime`, told in each report.

A sentence stays as it was when the shortage began until a good deal is free again: a value that moves is no news.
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
"""Share that is left when it is told."""
SHORT_ON_NODE = 0.12
"""Of the node's own disk: the kubelet ends pods when a tenth of its bytes is left, or a twentieth of its files."""
MORE = 0.05
"""So much more is free when it is over."""
STALLED = 0.10
PLENTY_BYTES = 100 * 2**30
PLENTY_FILES = 10**6
"""That is room enough, whatever share of a large volume it is."""
FILES = frozenset(
    {"overlay", "tmpfs", "ext4", "xfs", "btrfs", "zfs", "nfs", "nfs4", "ceph", "cephfs", "lustre", "gpfs"}
)
"""Where ranks may write files; what else is mounted is the kernel's. Those of `fuse.` are beside it."""


@dataclass(frozen=True, kw_only=True)
class Volume:
    path: str
    free_bytes: int
    size_bytes: int
    free_files: int = 0
    """How many more it can hold, however small."""
    files: int = 0
    """At most; 0 where it does not count them."""
    of_node: bool = False
    """The node's own disk, which all its pods share."""


@dataclass(frozen=True, kw_only=True)
class Room:
    what: str
    left: float
    """Share of the whole."""
    short: float = SHORT
    sentence: str


def told(known: Mapping[str, str], rooms: Iterable[Room]) -> dict[str, str]:
    """What is short now, each with its sentence. `known` is what was short before."""
    return {
        room.what: known.get(room.what, room.sentence)
        for room in rooms
        if room.left < room.short + (MORE if room.what in known else 0.0)
    }


def rooms(memory: MemoryStats, volumes: Iterable[Volume]) -> Iterator[Room]:
    raise_it = "raise limits.memory of the trainer container in spec.podTemplate"
    if memory.limit_bytes:
        used = f"{format_bytes(memory.used_bytes)} of {format_bytes(memory.limit_bytes)}"
        yield Room(
            what="memory",
            left=1 - memory.used_bytes / memory.limit_bytes,
            sentence=f"uses {used} of memory and is killed at the limit; {raise_it}",
        )
    share = f"{memory.stalled:.0%} of the last minute"
    yield Room(
        what="pressure",
        left=1 - memory.stalled,
        short=1 - STALLED,
        sentence=f"did nothing for {share} but wait for memory; {raise_it}",
    )
    for volume in volumes:
        free = f"{format_bytes(volume.free_bytes)} of {format_bytes(volume.size_bytes)}"
        left = volume.free_bytes / volume.size_bytes
        if volume.of_node:
            sentence = f"has {free} left on its node's disk, where the kubelet ends pods at a tenth; make room there"
            yield Room(what="node", left=left, short=SHORT_ON_NODE, sentence=sentence)
        elif volume.free_bytes < PLENTY_BYTES:
            remedy = "raise memory.shm" if volume.path == "/dev/shm" else "make room, or enlarge the volume"
            sentence = f"has {free} left in {volume.path}; {remedy}"
            yield Room(what=volume.path, left=left, sentence=sentence)
        if volume.files and 0 <= volume.free_files < PLENTY_FILES:  # Ceph says -1
            where = "on its node's disk, where the kubelet ends pods for it" if volume.of_node else f"in {volume.path}"
            yield Room(
                what=f"files {volume.path}",
                left=volume.free_files / volume.files,
                short=SHORT_ON_NODE if volume.of_node else SHORT,
                sentence=f"has room for {volume.free_files} more files (inodes) {where}; remove some there",
            )


def volumes(mounts: str, beside: Path) -> Iterator[Volume]:
    """Those of /proc/self/mounts that can be written to. `beside` holds the memory tier, which is full by design."""
    node = Path("/etc/hosts").stat().st_dev  # in a pod the kubelet's own file
    seen = {beside.stat().st_dev} - {node}
    for line in mounts.splitlines():
        _, path, kind, options, *_ = line.split()
        if "rw" not in options.split(",") or not (kind in FILES or kind.startswith("fuse.")):
            continue
        with suppress(OSError):  # it goes while it is looked at
            found, free = Path(path).stat(), os.statvfs(path)
            device = found.st_dev
            of_node = kind == "overlay" or device == node
            if (node if of_node else device) not in seen and free.f_blocks and S_ISDIR(found.st_mode):
                seen.add(node if of_node else device)
                yield Volume(
                    path=path,
                    free_bytes=free.f_bavail * free.f_frsize,
                    size_bytes=free.f_blocks * free.f_frsize,
                    free_files=free.f_favail,
                    files=free.f_files,
                    of_node=of_node,
                )


class ShortageWatch:
    """Looks in a thread of its own: a volume on the network may never answer."""

    def __init__(self, memory_tier: Path, changed: Callable[[], None]) -> None:
        """`changed` is called, in that thread, when there is more or less to tell."""
        self._memory_tier = memory_tier
        self._changed = changed
        self._known: Mapping[str, str] = {}

    def start(self) -> None:
        threading.Thread(target=self._look_forever, name="shortages", daemon=True).start()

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
