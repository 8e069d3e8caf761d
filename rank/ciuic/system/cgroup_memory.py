"""Reads this container's memory usage, limit and out-of-memory kills from cgroup v1 or v2."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from pathlib import Path

from ciuic.protocol.units import format_bytes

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
    path = next((line[3:] for line in _read(groups).splitlines() if line.startswith("0::")), "/")
    directory = root / path.strip("/")
    return directory if (directory / "memory.events").exists() else root


def read_memory_stats(root: Path = ROOT) -> MemoryStats:
    """Read the container's memory statistics. Returns default values if no cgroup can be read."""
    root = find_own_cgroup(root)
    event_counts = _read_counters(root / "memory.events")
    if "oom_kill" in event_counts:  # cgroup v2
        return MemoryStats(
            kills=event_counts["oom_kill"],
            limit_bytes=_read_limit_bytes(root / "memory.max"),
            used_bytes=_read_used_bytes(root / "memory.current"),
            peak_bytes=int(_read(root / "memory.peak").strip() or 0),
            stalled=_parse_pressure(_read(root / "memory.pressure")),
        )
    event_counts = _read_counters(root / "memory/memory.oom_control")
    if "oom_kill" in event_counts:  # cgroup v1
        return MemoryStats(
            kills=event_counts["oom_kill"],
            limit_bytes=_read_limit_bytes(root / "memory/memory.limit_in_bytes"),
            used_bytes=_read_used_bytes(root / "memory/memory.usage_in_bytes"),
        )
    return MemoryStats()


def _read_limit_bytes(file: Path) -> int | None:
    text = _read(file).strip()
    if text.isdecimal() and int(text) < UNLIMITED_BYTES:
        return int(text)
    return None


def _read_used_bytes(file: Path) -> int:
    """Return the usage in a file, without the memory that the kernel can reclaim."""
    parts = _read_counters(file.with_name("memory.stat"))
    page_cache_bytes = parts.get("file", parts.get("cache", 0)) - parts.get("shmem", 0)
    return max(0, int(_read(file).strip() or 0) - page_cache_bytes - parts.get("slab_reclaimable", 0))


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


def _read_counters(path: Path) -> dict[str, int]:
    """Parse a cgroup file that has a name and an integer on each line."""
    pairs = (line.split() for line in _read(path).splitlines())
    return {pair[0]: int(pair[1]) for pair in pairs if len(pair) == 2 and pair[1].isdecimal()}


def _read(path: Path) -> str:
    try:
        return path.read_text()
    except OSError:
        return ""
