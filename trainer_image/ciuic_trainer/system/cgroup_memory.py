"""How much memory this container uses, and whether the kernel has killed processes here for want of it.

What a container sees of its cgroup: version 2 in one folder, version 1 in a folder of its own. Used by the agent for
a rank that was killed and to tell it before, by the trainer to choose and check what fits.
"""

from dataclasses import dataclass
from pathlib import Path

ROOT = Path("/sys/fs/cgroup")
UNLIMITED_BYTES = 1 << 60
"""Version 1 writes a number near 2^63 where there is no limit."""
AT_LIMIT = 0.9
"""Share of the limit from which on the limit may have killed. The pod has the same one, and a little more in it."""


@dataclass(frozen=True)
class Memory:
    kills: int = 0
    """Since the container began. 0 also where nothing can be read."""
    limit_bytes: int | None = None
    used_bytes: int = 0
    """Without copies of files, and their names, which the kernel drops when it needs room. Memory-backed volumes count."""
    peak_bytes: int = 0
    """The most since the container began, with copies of files. 0 where it is not known: before Linux 5.19, and with version 1."""
    stalled: float = 0.0
    """Share of the last minute in which every process here waited for memory. 0 with version 1, which does not know it:
    /proc/pressure tells of the whole node."""


def own_group(root: Path = ROOT, groups: Path = Path("/proc/self/cgroup")) -> Path:
    """Where this container's numbers are. A privileged one sees all groups of its node, with version 2, and its own among them."""
    path = next((line[3:] for line in _read(groups).splitlines() if line.startswith("0::")), "/")
    mine = root / path.strip("/")
    return mine if (mine / "memory.events").exists() else root


def look(root: Path = ROOT) -> Memory:
    root = own_group(root)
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
        found = _numbers(root / events)
        if "oom_kill" in found:
            most = _read(root / limit).strip()
            limited = most.isdecimal() and int(most) < UNLIMITED_BYTES
            parts = _numbers(root / statistics)
            files = parts.get("file", parts.get("cache", 0)) - parts.get("shmem", 0) + parts.get("slab_reclaimable", 0)
            return Memory(
                kills=found["oom_kill"],
                limit_bytes=int(most) if limited else None,
                used_bytes=max(0, int(_read(root / usage).strip() or 0) - files),
                peak_bytes=int(_read(root / peak).strip() or 0) if peak else 0,
                stalled=_stalled(_read(root / pressure)) if pressure else 0.0,
            )
    return Memory()


@dataclass(frozen=True)
class OomKill:
    """A process of this container was killed by the kernel's out-of-memory killer."""

    at_limit: bool
    """True if the container reached its own limit, False if the node ran out of memory."""
    message: str


def detect_oom_kill(before: Memory, after: Memory) -> OomKill | None:
    """Return the out-of-memory kill that happened between two readings, if any."""
    if after.kills <= before.kills:
        return None
    if after.limit_bytes is None:
        return OomKill(
            at_limit=False,
            message="out of memory on the node; set limits.memory of the trainer container in spec.podTemplate",
        )
    if 0 < after.peak_bytes < AT_LIMIT * after.limit_bytes:
        # The kernel counts kills for want of memory on the node, too.
        return OomKill(
            at_limit=False,
            message=f"out of memory on the node, when the container had at most {readable(after.peak_bytes)} of its"
            f" {readable(after.limit_bytes)}; set requests.memory of the trainer container in spec.podTemplate to what it needs",
        )
    return OomKill(
        at_limit=True,
        message=f"out of memory at the container's limit of {readable(after.limit_bytes)}; raise limits.memory of the trainer"
        " container in spec.podTemplate",
    )


def readable(size_bytes: int) -> str:
    return f"{size_bytes / 2**30:.1f} GiB" if size_bytes >= 2**30 else f"{size_bytes >> 20} MiB"


def _stalled(pressure: str) -> float:
    """Out of `full avg10=0.00 avg60=0.00 avg300=0.00 total=0`."""
    full = next((line for line in pressure.splitlines() if line.startswith("full ")), "")
    average = next((word for word in full.split() if word.startswith("avg60=")), "avg60=0")
    return float(average.removeprefix("avg60=")) / 100


def _numbers(path: Path) -> dict[str, int]:
    """Of a file with a name and a number in each line."""
    pairs = (line.split() for line in _read(path).splitlines())
    return {pair[0]: int(pair[1]) for pair in pairs if len(pair) == 2 and pair[1].isdecimal()}


def _read(path: Path) -> str:
    try:
        return path.read_text()
    except OSError:
        return ""
