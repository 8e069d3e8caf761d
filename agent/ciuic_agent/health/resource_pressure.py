"""Warnings that the pod is running out of memory, disk space or inodes.

A warning keeps its original text until it clears, so that fluctuating values do not cause repeated alerts.
"""

import os
import shutil
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from stat import S_ISDIR

from ciuic.protocol.units import format_bytes
from ciuic.system import cgroup_memory
from ciuic.system.cgroup_memory import MemoryStats
from ciuic_agent.host import POD, Host, get_host
from ciuic_agent.threads import Worker
from ciuic_api.wire.agent_config import AgentConfig, ShmLimit
from ciuic_store.volume_watch import watch_volume

POLL_SECONDS = 5.0
MIN_FREE_FRACTION = 0.05
"""A warning is raised when less than this fraction of a resource is free."""
MIN_NODE_FREE_FRACTION = 0.12
"""The warning threshold for the node's disk. The kubelet evicts pods below 10% free space or 5% free inodes."""
HYSTERESIS_FRACTION = 0.05
"""A warning clears only when the free fraction exceeds its threshold by this margin."""
MAX_STALLED_FRACTION = 0.10
SUFFICIENT_BYTES = 100 * 2**30
SUFFICIENT_INODES = 10**6
"""A volume with this many free bytes or inodes raises no warning, however small a fraction of it they are."""
FILE_SYSTEMS = frozenset(
    {"overlay", "tmpfs", "ext4", "xfs", "btrfs", "zfs", "nfs", "nfs4", "ceph", "cephfs", "lustre", "gpfs"}
)
"""The file system types that are monitored for free space, in addition to FUSE mounts."""


@dataclass(frozen=True, kw_only=True)
class Volume:
    path: str
    free_bytes: int
    size_bytes: int
    free_inodes: int = 0
    """The number of free inodes."""
    total_inodes: int = 0
    """The total number of inodes, or 0 if the file system does not count them."""
    is_node_disk: bool = False
    """Whether the volume is on the node's disk, which all pods of the node share."""


@dataclass(frozen=True, kw_only=True)
class Headroom:
    """The remaining capacity of one resource, with the warning to report if it is below the threshold."""

    resource: str
    free_fraction: float
    """The fraction of the resource that is free, from 0 to 1."""
    threshold: float = MIN_FREE_FRACTION
    message: str


def update_warnings(previous: Mapping[str, str], headrooms: Iterable[Headroom]) -> dict[str, str]:
    """Return the warning for each resource that is running low. Warnings in `previous` keep their text."""
    warnings = {}
    for headroom in headrooms:
        threshold = headroom.threshold
        if headroom.resource in previous:
            threshold += HYSTERESIS_FRACTION
        if headroom.free_fraction < threshold:
            warnings[headroom.resource] = previous.get(headroom.resource, headroom.message)
    return warnings


def compute_headroom(
    memory: MemoryStats, volumes: Iterable[Volume], host: Host = POD, shm_limit: ShmLimit | None = None
) -> Iterator[Headroom]:
    """Yield the remaining capacity of the pod's memory and volumes. Each message is meant to follow the pod's name."""
    if memory.limit_bytes:
        used = f"{format_bytes(memory.used_bytes)} of {format_bytes(memory.limit_bytes)}"
        yield Headroom(
            resource="memory",
            free_fraction=1 - memory.used_bytes / memory.limit_bytes,
            message=f"uses {used} of memory and will be killed at the limit; {host.memory_remedy}",
        )
    share = f"{memory.stalled:.0%} of the last minute"
    yield Headroom(
        resource="pressure",
        free_fraction=1 - memory.stalled,
        threshold=1 - MAX_STALLED_FRACTION,
        message=f"was stalled waiting for memory for {share}; {host.memory_remedy}",
    )
    for volume in volumes:
        free = f"{format_bytes(volume.free_bytes)} of {format_bytes(volume.size_bytes)}"
        free_fraction = volume.free_bytes / volume.size_bytes
        if volume.is_node_disk:
            message = f"has {free} left on its node's disk, and by default pods are evicted below 10%; free disk space"
            yield Headroom(
                resource="node", free_fraction=free_fraction, threshold=MIN_NODE_FREE_FRACTION, message=message
            )
        elif volume.free_bytes < SUFFICIENT_BYTES:
            remedy = "free or add space there"
            if volume.path == "/dev/shm" and shm_limit is not None:
                remedy = shm_limit.remedy
            message = f"has {free} left in {volume.path}; {remedy}"
            yield Headroom(resource=volume.path, free_fraction=free_fraction, message=message)
        if volume.total_inodes and 0 <= volume.free_inodes < SUFFICIENT_INODES:  # Ceph reports -1
            location = f"in {volume.path}"
            threshold = MIN_FREE_FRACTION
            if volume.is_node_disk:
                location = "on its node's disk, and by default pods are evicted below 5%"
                threshold = MIN_NODE_FREE_FRACTION
            yield Headroom(
                resource=f"files {volume.path}",
                free_fraction=volume.free_inodes / volume.total_inodes,
                threshold=threshold,
                message=f"has {volume.free_inodes} inodes left {location}; delete unused files",
            )


def list_volumes(mounts: str, memory_dir: Path) -> Iterator[Volume]:
    """Yield the writable volumes in the text of /proc/self/mounts, except the memory tier, which is full by design."""
    node_device = Path("/etc/hosts").stat().st_dev  # the kubelet mounts this file from the node's disk
    seen = {memory_dir.stat().st_dev} - {node_device}
    for line in mounts.splitlines():
        _, path, kind, options, *_ = line.split()
        if "rw" not in options.split(",") or not (kind in FILE_SYSTEMS or kind.startswith("fuse.")):
            continue
        with suppress(OSError):  # the volume may have been unmounted
            with watch_volume(path):
                status = Path(path).stat()
                usage = os.statvfs(path)
            is_node_disk = kind == "overlay" or status.st_dev == node_device
            device = node_device if is_node_disk else status.st_dev
            if device not in seen and usage.f_blocks and S_ISDIR(status.st_mode):
                seen.add(device)
                yield Volume(
                    path=path,
                    free_bytes=usage.f_bavail * usage.f_frsize,
                    size_bytes=usage.f_blocks * usage.f_frsize,
                    free_inodes=usage.f_favail,
                    total_inodes=usage.f_files,
                    is_node_disk=is_node_disk,
                )


def list_guest_volumes(paths: Iterable[Path]) -> Iterator[Volume]:
    """Yield only the volumes that have some directories. The other mounts of a shared machine do not concern a job."""
    seen = set()
    for path in paths:
        with suppress(OSError):
            with watch_volume(str(path)):
                device = path.stat().st_dev
                usage = shutil.disk_usage(path)
            if usage.total and device not in seen:
                seen.add(device)
                yield Volume(path=str(path), free_bytes=usage.free, size_bytes=usage.total)


class ResourceMonitor:
    """Polls memory and disk usage in a dedicated thread, because a network volume can block forever."""

    def __init__(self, config: AgentConfig, memory_tier: Path, disk_dir: Path, on_change: Callable[[], None]) -> None:
        """Create the monitor. `on_change` is called in its thread whenever a resource warning is raised or cleared."""
        self._memory_tier = memory_tier
        self._host = get_host(config)
        self._shm_limit = config.shm_limit
        self._directories = self._host.list_used_directories(disk_dir)
        self._on_change = on_change
        self._warnings: Mapping[str, str] = {}

    def start(self) -> None:
        Worker("resources", self._poll_forever).start()

    @property
    def warnings(self) -> tuple[str, ...]:
        return tuple(self._warnings.values())

    def _poll_forever(self) -> None:
        while True:
            if self._directories is not None:
                volumes = list_guest_volumes(self._directories)
            else:
                volumes = list_volumes(Path("/proc/self/mounts").read_text(), self._memory_tier)
            headrooms = compute_headroom(cgroup_memory.read_memory_stats(), volumes, self._host, self._shm_limit)
            warnings = update_warnings(self._warnings, headrooms)
            if warnings != self._warnings:
                self._warnings = warnings
                self._on_change()
            time.sleep(POLL_SECONDS)
