"""Reads this container's memory usage, limit and out-of-memory kills from cgroup v1 or v2."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path

from ciuic.protocol.units import format_bytes

ROOT = Path("/sys/fs/cgroup")
UNLIMITED_BYTES = 1 << 60
"""Memory limits above this value mean unlimited, which cgroup v1 reports as a number near 2^63."""
AT_LIMIT_FRACTION = 0.9
"""An OOM kill is attributed to the memory limit if peak usage reached this fraction of it. The margin covers pod overhead."""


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
    """Return this container's cgroup directory. On cgroup v2, a privileged container sees the node's whole hierarchy."""
    path = next((line[3:] for line in _read(groups).splitlines() if line.startswith("0::")), "/")
    directory = root / path.strip("/")
    return directory if (directory / "memory.events").exists() else root


def read_memory_stats(root: Path = ROOT) -> MemoryStats:
    """Read the container's memory statistics. Returns default values if no cgroup can be read."""
    root = find_own_cgroup(root)
    for events, limit, usage, statistics, peak, pressure in (
        ("memory.events", "memory.max", "memory.current", "memory.stat", "memory.peak", "memory.pressure"),
        (
            "memory/memory.oom_control",
            "memory/memory.limit_in_bytes",
            "memory/memory.usage_in_bytes",
            "memory/memory.stat",
            "",
            "",
        ),
    ):
        event_counts = _read_counters(root / events)
        if "oom_kill" in event_counts:
            limit_text = _read(root / limit).strip()
            limited = limit_text.isdecimal() and int(limit_text) < UNLIMITED_BYTES
            parts = _read_counters(root / statistics)
            reclaimable_bytes = (
                parts.get("file", parts.get("cache", 0)) - parts.get("shmem", 0) + parts.get("slab_reclaimable", 0)
            )
            return MemoryStats(
                kills=event_counts["oom_kill"],
                limit_bytes=int(limit_text) if limited else None,
                used_bytes=max(0, int(_read(root / usage).strip() or 0) - reclaimable_bytes),
                peak_bytes=int(_read(root / peak).strip() or 0) if peak else 0,
                stalled=_parse_pressure(_read(root / pressure)) if pressure else 0.0,
            )
    return MemoryStats()


def measure_capacity_bytes(pod_limit_bytes: int) -> int:
    """Return the lowest of the node's memory, the container's limit and the pod's limit, which is 0 if there is none."""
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
    full = next((line for line in pressure.splitlines() if line.startswith("full ")), "")
    average = next((word for word in full.split() if word.startswith("avg60=")), "avg60=0")
    return float(average.removeprefix("avg60=")) / 100


def _read_counters(path: Path) -> dict[str, int]:
    """Parse a cgroup file that has a name and an integer on each line."""
    pairs = (line.split() for line in _read(path).splitlines())
    return {pair[0]: int(pair[1]) for pair in pairs if len(pair) == 2 and pair[1].isdecimal()}


def _read(path: Path) -> str:
    try:
        return path.read_text()
    except OSError:
        return ""
