"""Chooses how many snapshot buffers each rank of the built-in trainer has, and whether they are in memory or on disk.

The first layout that fits is used: three buffers in memory, two in memory, three on disk, or two on disk. One buffer is
never enough, because a rank that dies while it overwrites its only snapshot would lose it. If none fits, there are no
buffers, and the ranks write their checkpoints to the store themselves.

The agent knows the size of a shard that it downloads. The trainer
knows everything, and decides before it builds the model. All sizes are bytes per rank.
"""

from dataclasses import dataclass

from ciuic.protocol.units import format_bytes

BUFFERS = 3
"""Two buffers are written alternately, and one is pinned during an upload."""
MIN_BUFFERS = 2
REPLICA_BUFFERS = 2
"""One replica of a peer's snapshot is complete while the other is being written."""
MAX_SAVE_INTERVAL_SECONDS = 1800.0
"""Unless the user sets an interval, the trainer stores a checkpoint after this much training, whatever it costs."""
STATE_BYTES = 12
"""The optimizer state per trained parameter in bytes: an fp32 master weight and two moments."""
SHARD_OVERHEAD_BYTES = 2 * 1024**2
"""Each checkpoint shard reserves this much for model buffers, step counters, RNG states and headers (tiny model: under
1 MiB)."""


def estimate_shard_bytes(trainable_parameters: int, world_size: int) -> int:
    return STATE_BYTES * trainable_parameters // world_size + SHARD_OVERHEAD_BYTES


def count_buffers(own_buffers: int, *, has_peer: bool) -> int:
    return own_buffers + REPLICA_BUFFERS * has_peer


@dataclass(frozen=True, kw_only=True)
class SnapshotSpace:
    """The limits on one rank's snapshots, apart from host memory. None stands for a limit that is absent or unknown."""

    has_peer: bool = False
    """Whether the pod also holds replicas of another pod's snapshots."""
    volume_bytes: int | None = None
    """The rank's share of `training.snapshots.sizeLimit`."""
    disk_bytes: int | None = None
    margin_bytes: int = 0
    """The host memory that training may use, but that snapshots leave to the node."""


@dataclass(frozen=True, kw_only=True)
class SnapshotLayout:
    buffers: int
    """The number of buffers for the rank's own snapshots."""
    is_on_disk: bool
    size_bytes: int
    """The size of all buffers, including those for replicas."""

    @property
    def memory_bytes(self) -> int:
        return 0 if self.is_on_disk else self.size_bytes

    def __str__(self) -> str:
        if not self.buffers:
            return "no snapshots"
        place = "on disk" if self.is_on_disk else "in memory"
        return f"{self.buffers} snapshot buffers {place} ({format_bytes(self.size_bytes)} per rank)"


def choose_snapshot_layout(shard_bytes: int, free_bytes: int | None, space: SnapshotSpace) -> SnapshotLayout:
    """Return the best layout that fits. `free_bytes` is the host memory that training leaves, if it is known."""
    for is_on_disk, limits in ((False, (free_bytes, space.volume_bytes)), (True, (space.disk_bytes,))):
        for buffers in (BUFFERS, MIN_BUFFERS):
            size_bytes = count_buffers(buffers, has_peer=space.has_peer) * shard_bytes
            if all(limit is None or size_bytes <= limit for limit in limits):
                return SnapshotLayout(buffers=buffers, is_on_disk=is_on_disk, size_bytes=size_bytes)
    return SnapshotLayout(buffers=0, is_on_disk=False, size_bytes=0)


def describe_snapshot_shortage(shard_bytes: int, free_bytes: int | None, space: SnapshotSpace) -> str | None:
    """Explain why there is no room for snapshots and what to do, or return None if there is room."""
    if choose_snapshot_layout(shard_bytes, free_bytes, space).buffers:
        return None
    wanted_bytes = count_buffers(MIN_BUFFERS, has_peer=space.has_peer) * shard_bytes
    remedies = []
    if free_bytes is not None and free_bytes < wanted_bytes:
        remedies.append(f"add host memory, of which training leaves {format_bytes(free_bytes)} per rank")
    if space.volume_bytes is not None and space.volume_bytes < wanted_bytes:
        remedies.append("raise training.snapshots.sizeLimit (in a local run, enlarge /dev/shm)")
    peers = " They need half as much if you set training.snapshots.peers to 0." if space.has_peer else ""
    return (
        f"Snapshots need {format_bytes(wanted_bytes)} per rank and do not fit in memory. The disk, of which a fifth"
        f" (a tenth in a local run) must stay free, allows {format_bytes(space.disk_bytes or 0)}."
        " The job takes no snapshots: training pauses"
        " while each checkpoint is uploaded, and a restart resumes from the store. Provide more disk space"
        f" (in a cluster, with spec.cache or the ephemeral-storage limit), or {' and '.join(remedies)}.{peers}"
    )
