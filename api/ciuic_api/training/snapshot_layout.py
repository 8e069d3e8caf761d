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
    """Explain why snapshots get less than three buffers in memory and what to do, or return None if they get all
    three."""
    layout = choose_snapshot_layout(shard_bytes, free_bytes, space)
    if layout.buffers == BUFFERS and not layout.is_on_disk:
        return None
    wanted_bytes = count_buffers(BUFFERS if layout.buffers else MIN_BUFFERS, has_peer=space.has_peer) * shard_bytes
    causes = []
    remedies = []
    if free_bytes is not None and free_bytes < wanted_bytes:
        causes.append(f"training leaves {format_bytes(free_bytes)} of host memory")
        remedies.append("give the pods more memory")
    if space.volume_bytes is not None and space.volume_bytes < wanted_bytes:
        causes.append(f"shared memory or training.snapshots.sizeLimit allows {format_bytes(space.volume_bytes)}")
        remedies.append("raise training.snapshots.sizeLimit (in a local run, enlarge /dev/shm)")
    if not layout.buffers:
        causes.append(
            "the pod's ephemeral-storage limit or its disk, of which a fifth must stay free,"
            f" allows {format_bytes(space.disk_bytes or 0)}"
        )
        remedies.append("give them a larger disk with spec.cache")
    if space.has_peer:
        remedies.append("set training.snapshots.peers to 0")
    cause = f"{format_bytes(wanted_bytes)} per rank, but {', and '.join(causes)}"
    remedy = f"{', '.join(remedies)}, or use more pods"
    if not layout.buffers:
        return (
            f"Snapshots need at least {cause}. The job takes {layout}: training pauses while each checkpoint is"
            f" uploaded, and a restart resumes from the store. To avoid this, {remedy}."
        )
    effects = []
    if layout.is_on_disk:
        effects.append("pause training for longer, so consider a higher training.snapshots.everySteps")
    if layout.buffers < BUFFERS:
        effects.append("can be skipped during an upload")
    return (
        f"{BUFFERS} snapshot buffers need {cause}. The job uses {layout}. Snapshots {', and they '.join(effects)}."
        f" To avoid this, {remedy}."
    )
