"""Decides whether automatic saves fit into the pod's memory or onto its disk.

The decisions are pure, and `Gauge` measures.
"""

import enum
import os
import stat
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

import psutil

from ciuic.protocol.records import Finding
from ciuic.protocol.units import format_bytes
from ciuic.system import cgroup_memory
from ciuic_agent.host import get_host
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_store.file_tier import MAX_PARTS

MARGIN_FRACTION = 0.1
"""This share of a limit stays free when the job is at its peak and the automatic saves are at theirs."""
SAMPLE_SECONDS = 0.2
DISK_SCAN_SECONDS = 60.0


class Medium(enum.StrEnum):
    MEMORY = "memory"
    DISK = "disk"


@dataclass(frozen=True, kw_only=True)
class Limit:
    """One bound on the space in a medium."""

    name: str
    size_bytes: int
    peak_bytes: int
    """The most that everything except the automatic saves is known to use."""
    margin_fraction: float = MARGIN_FRACTION
    remedy: str

    @property
    def room_bytes(self) -> int:
        return max(0, int(self.size_bytes * (1 - self.margin_fraction)) - self.peak_bytes)


def count_needed_bytes(own_bytes: int, peer_bytes: int) -> int:
    """Return the most that automatic saves occupy, given the size of this pod's part and of the part that it keeps for
    a peer."""
    return MAX_PARTS * (own_bytes + peer_bytes)


def explain_obstacle(needed_bytes: int, memory: Limit, disk: Limit) -> Finding:
    """Explain that automatic saves fit into neither medium, given the tightest limit of each."""

    def describe(limit: Limit) -> str:
        name = limit.name[0].upper() + limit.name[1:]
        return (
            f"{name} leaves only {format_bytes(limit.room_bytes)}: the peak use is {format_bytes(limit.peak_bytes)} of"
            f" {format_bytes(limit.size_bytes)}, and {limit.margin_fraction:.0%} must stay free."
        )

    return Finding(
        cause=f"Automatic saves need {format_bytes(needed_bytes)} in each pod. {describe(memory)} {describe(disk)}",
        remedy=f"Either {memory.remedy}, or {disk.remedy}.",
    )


class Gauge:
    """Measures the limits of each medium and remembers the job's peaks. Its methods block and are not thread-safe."""

    def __init__(self, config: AgentConfig, roots: dict[Medium, Path], *, is_restart_ordered: bool) -> None:
        self._config = config
        self._host = get_host(config)
        self._roots = roots
        self._started_ns = time.time_ns()
        self._kills = cgroup_memory.read_memory_stats().kills
        self._peak_memory_bytes = self._peak_disk_bytes = 0
        self._disk_scanned_at: float | None = None
        self._samples: dict[Medium, tuple[float, Limit]] = {}
        self._memory_count: tuple[tuple[int, int] | None, int] = None, 0
        """The use of the memory volume when the saves there were last counted, and their size."""
        # The cgroup of a new container does not show the saves that the previous one has left in memory.
        self._inherited_bytes = self.count_held_bytes(Medium.MEMORY)
        self._has_overflowed = self._inherited_bytes > 0 and not is_restart_ordered  # It may have been an OOM kill.

    def count_held_bytes(self, medium: Medium) -> int:
        """Return the space that automatic saves occupy now.

        The memory is sampled several times per second, so its files are counted only if the volume's use has changed.
        """
        root = self._roots[medium]
        if medium is Medium.DISK:
            return count_used_bytes(root)
        use = _read_volume_use(root)
        if use is None or use != self._memory_count[0]:
            self._memory_count = use, count_used_bytes(root)
        return self._memory_count[1]

    def measure(self, medium: Medium) -> Limit:
        """Return the tightest limit of a medium.

        It does not depend on the automatic saves, so a recent sample is reused.
        """
        now = time.monotonic()
        if medium not in self._samples or now - self._samples[medium][0] > SAMPLE_SECONDS:
            limits = self._measure_memory() if medium is Medium.MEMORY else self._measure_disk()
            self._samples[medium] = now, min(limits, key=lambda limit: limit.room_bytes)
        return self._samples[medium][1]

    def record_peak(self) -> None:
        """Only record the job's peak, which is much cheaper than `measure`. No save may exist or be able to begin."""
        self._record_use(cgroup_memory.read_memory_stats(), 0)

    def _record_use(self, stats: cgroup_memory.MemoryStats, held_bytes: int) -> int:
        """Return the memory that the job uses without the automatic saves, and remember its peak."""
        used_bytes = max(0, stats.used_bytes - max(0, held_bytes - self._inherited_bytes))
        self._peak_memory_bytes = max(self._peak_memory_bytes, used_bytes)
        self._has_overflowed |= stats.kills > self._kills and held_bytes > 0
        self._kills = stats.kills
        return used_bytes

    def _measure_memory(self) -> list[Limit]:
        held_bytes = self.count_held_bytes(Medium.MEMORY)
        stats = cgroup_memory.read_memory_stats()
        node = psutil.virtual_memory()
        held_bytes = max(held_bytes, self.count_held_bytes(Medium.MEMORY))  # A save may be growing or being deleted.
        used_bytes = self._record_use(stats, held_bytes)
        peak_bytes = self._peak_memory_bytes
        node_bytes = max(0, node.total - node.available - held_bytes) + peak_bytes - used_bytes
        limits = [
            Limit(
                name="the node's memory",
                size_bytes=node.total,
                peak_bytes=node.total if self._has_overflowed else node_bytes,
                remedy="use nodes with more memory",
            ),
            self._measure_volume(Medium.MEMORY, self._host.memory_tier_name, 0.0, self._host.memory_tier_remedy),
        ]
        if (share_bytes := self._host.limit_memory_tier(self._config)) is not None:
            limits.append(replace(limits[-1], size_bytes=share_bytes, peak_bytes=0))
        limit_bytes = min(filter(None, (stats.limit_bytes, self._config.memory_limit_bytes)), default=0)
        if limit_bytes:
            is_unsafe = self._has_overflowed or not stats.used_bytes
            limit = Limit(
                name="the memory limit",
                size_bytes=limit_bytes,
                peak_bytes=limit_bytes if is_unsafe else peak_bytes,
                remedy=self._host.memory_remedy,
            )
            limits.insert(0, limit)
        return limits

    def _measure_disk(self) -> list[Limit]:
        name = self._host.disk_name
        limits = [self._measure_volume(Medium.DISK, name, self._host.disk_margin_fraction, f"free space on {name}")]
        if self._config.disk_limit_bytes:
            limit = Limit(
                name="the ephemeral-storage limit",
                size_bytes=self._config.disk_limit_bytes,
                peak_bytes=self._measure_disk_peak(),
                remedy="raise limits.ephemeral-storage in spec.resources",
            )
            limits.append(limit)
        return limits

    def _measure_disk_peak(self) -> int:
        """Add up the files that count as ephemeral storage.

        Those of the image are older than the agent and do not count.
        """
        now = time.monotonic()
        if self._disk_scanned_at is None or now - self._disk_scanned_at > DISK_SCAN_SECONDS:
            sizes = {}
            for path in self._config.volume_limits:
                for status in _stat_files(Path(path)):
                    if path != "/" or status.st_ctime_ns >= self._started_ns:
                        sizes[status.st_dev, status.st_ino] = status.st_blocks * 512
            self._peak_disk_bytes = max(self._peak_disk_bytes, sum(sizes.values()))
            self._disk_scanned_at = now
        return self._peak_disk_bytes

    def _measure_volume(self, medium: Medium, name: str, margin_fraction: float, remedy: str) -> Limit:
        size_bytes = used_bytes = 0
        with suppress(OSError):
            self._roots[medium].mkdir(parents=True, exist_ok=True)
            usage = os.statvfs(self._roots[medium])
            size_bytes = usage.f_blocks * usage.f_frsize
            used_bytes = max(0, size_bytes - usage.f_bavail * usage.f_frsize - self.count_held_bytes(medium))
        return Limit(
            name=name, size_bytes=size_bytes, peak_bytes=used_bytes, margin_fraction=margin_fraction, remedy=remedy
        )


def _read_volume_use(directory: Path) -> tuple[int, int] | None:
    """Return the used blocks and inodes of a volume, or None if it does not count them, as a tmpfs without a size."""
    with suppress(OSError):
        usage = os.statvfs(directory)
        use = usage.f_blocks - usage.f_bfree, usage.f_files - usage.f_ffree
        return use if all(use) else None
    return None


def count_used_bytes(directory: Path) -> int:
    """Return the space that the files below a directory occupy. Hard links count once."""
    return sum({status.st_ino: status.st_blocks * 512 for status in _stat_files(directory)}.values())


def _stat_files(root: Path) -> Iterator[os.stat_result]:
    """Yield the status of each file below a directory.

    Other mounts are not touched, because a network volume can block.
    """
    mounts = set()
    if root == Path("/"):
        mounts = {partition.mountpoint for partition in psutil.disk_partitions(all=True)}
    directories = [str(root)]
    while directories:
        with suppress(OSError), os.scandir(directories.pop()) as entries:
            for entry in entries:
                if entry.path in mounts:
                    continue
                with suppress(FileNotFoundError):
                    status = entry.stat(follow_symlinks=False)
                    if stat.S_ISDIR(status.st_mode):
                        directories.append(entry.path)
                    else:
                        yield status
