"""Reads this container's memory usage, limit and out-of-memory kills from cgroup v1 or v2."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

from ciuic.protocol.units import format_bytes

from .procfs import read_kernel_file

ROOT = Path("/sys/fs/cgroup")
UNLIMITED_BYTES = 1 << 60
"""Memory limits above this value mean unlimited, which cgroup v1 reports as a number near 2^63."""
AT_LIMIT_FRACTION = 0.9
"""An OOM kill is attributed to the memory limit if peak usage reached this fraction of it. The margin covers pod
overhead."""


@dataclass(frozen=True)
class MemoryStats:
    kills: int = 0
    """The number of OOM kills since the container started, or 0 if the cgroup cannot be read."""
    limit_bytes: int | None = None
    used_bytes: int = 0
    """The memory in use, including memory-backed volumes but excluding reclaimable page cache and slab."""
    peak_bytes: int = 0
    """The container's peak memory usage including page cache. It is 0 on cgroup v1 and before Linux 5.19."""
    stalled: float = 0.0
    """The fraction of the last minute in which all processes were stalled on memory (PSI). It is 0 on cgroup v1."""


def find_own_cgroup(root: Path = ROOT, groups: Path = Path("/proc/self/cgroup")) -> Path:
    """Return this container's cgroup directory.

    On cgroup v2, a privileged container sees the node's whole hierarchy.
    """
    directory = _locate_cgroup(root, _read(str(groups)))
    return directory if directory == root or (directory / "memory.events").exists() else root


@lru_cache(1)  # The agent samples the memory several times per second.
def _locate_cgroup(root: Path, groups: str) -> Path:
    path = next((line[3:] for line in groups.splitlines() if line.startswith("0::")), "/")
    return root / path.strip("/")


def read_memory_stats(root: Path = ROOT) -> MemoryStats:
    """Read the container's memory statistics. Returns default values if no cgroup can be read."""
    group = str(find_own_cgroup(root))
    if "oom_kill " in (events := _read(f"{group}/memory.events")):  # cgroup v2
        return MemoryStats(
            kills=_find_counter(events, "oom_kill"),
            limit_bytes=_read_limit_bytes(f"{group}/memory.max"),
            used_bytes=_read_used_bytes(group, "memory.current", cache_counter="file"),
            peak_bytes=int(_read(f"{group}/memory.peak").strip() or 0),
            stalled=_parse_pressure(_read(f"{group}/memory.pressure")),
        )
    if "oom_kill " in (events := _read(f"{group}/memory/memory.oom_control")):  # cgroup v1
        return MemoryStats(
            kills=_find_counter(events, "oom_kill"),
            limit_bytes=_read_limit_bytes(f"{group}/memory/memory.limit_in_bytes"),
            used_bytes=_read_used_bytes(f"{group}/memory", "memory.usage_in_bytes", cache_counter="cache"),
        )
    return MemoryStats()


def _read_limit_bytes(file: str) -> int | None:
    text = _read(file).strip()
    if text.isdecimal() and int(text) < UNLIMITED_BYTES:
        return int(text)
    return None


def _read_used_bytes(group: str, name: str, *, cache_counter: str) -> int:
    """Return the usage in a file, without the memory that the kernel can reclaim."""
    parts = _read(f"{group}/memory.stat")
    page_cache_bytes = _find_counter(parts, cache_counter) - _find_counter(parts, "shmem")
    total_bytes = int(_read(f"{group}/{name}").strip() or 0)
    return max(0, total_bytes - page_cache_bytes - _find_counter(parts, "slab_reclaimable"))


def measure_capacity_bytes(pod_limit_bytes: int) -> int:
    """Return the lowest of the node's memory, the container's limit and the pod's limit, which is 0 if there is
    none."""
    physical_bytes = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    return min(filter(None, (physical_bytes, read_memory_stats().limit_bytes, pod_limit_bytes)))


@dataclass(frozen=True)
class OomKill:
    """A process of this container was killed by the kernel's out-of-memory killer."""

    at_limit: bool
    """True if the container reached its own limit, False if the node ran out of memory."""
    message: str


def detect_oom_kill(before: MemoryStats, after: MemoryStats) -> OomKill | None:
    """Return the out-of-memory kill that happened between two readings, if any."""
    if after.kills <= before.kills:
        return None
    if after.limit_bytes is None:
        return OomKill(
            at_limit=False,
            message="out of memory on the node; set limits.memory in spec.resources",
        )
    if 0 < after.peak_bytes < AT_LIMIT_FRACTION * after.limit_bytes:
        # The counter also includes kills that happened because the node ran out of memory.
        return OomKill(
            at_limit=False,
            message=f"out of memory on the node, when the container had at most {format_bytes(after.peak_bytes)} of its"
            f" {format_bytes(after.limit_bytes)}; set requests.memory in spec.resources to what it needs",
        )
    return OomKill(
        at_limit=True,
        message=f"out of memory at the container's limit of {format_bytes(after.limit_bytes)}; raise limits.memory"
        " in spec.resources",
    )


def _parse_pressure(pressure: str) -> float:
    """Return the 60-second average of a PSI line such as `full avg10=0.00 avg60=0.00 ...` as a fraction."""
    match = re.search(r"^full .*\bavg60=(\S+)", pressure, re.MULTILINE)
    return float(match[1]) / 100 if match else 0.0


def _find_counter(text: str, name: str) -> int:
    """Return a counter of a cgroup file that has a name and an integer on each line, or 0 if it is missing."""
    value = f"\n{text}".partition(f"\n{name} ")[2].partition("\n")[0]
    return int(value) if value.isdecimal() else 0


def _read(path: str) -> str:
    return read_kernel_file(path).decode(errors="replace")
