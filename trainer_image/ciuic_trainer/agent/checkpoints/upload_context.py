"""What the newest directive means for uploads, and what waits in this pod's memory under it. Used by `uploads`."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from ciuic_api.wire.lineage import Attempt, CheckpointId, is_on_lineage
from ciuic_api.wire.messages import RetentionPolicy
from ciuic_trainer.checkpointing.memory_tier import MemoryTier, SnapshotHeader


@dataclass(frozen=True, kw_only=True)
class Orders:
    """What the newest directive means for uploads."""

    attempt: int = 0
    """Its lineage counts."""
    slot: int = 0
    lineage: tuple[Attempt, ...] = ()
    tiers: Mapping[int, MemoryTier] = field(default_factory=dict)
    """By rank, of this pod."""
    keep: RetentionPolicy = field(default_factory=RetentionPolicy)
    confirmed_at: float = -1e9
    """When a directive last confirmed the attempt, of the monotonic clock."""

    def count(self, checkpoint: CheckpointId) -> bool:
        return is_on_lineage(checkpoint, self.attempt, self.lineage)

    @property
    def restored(self) -> CheckpointId | None:
        return next((link.restored for link in self.lineage if link.attempt == self.attempt), None)

    def pending(self) -> list[tuple[int, SnapshotHeader]]:
        """By rank of this pod, what waits for its upload, whether it counts or not."""
        return [(rank, held) for rank, tier in self.tiers.items() for held in tier.list_snapshots() if held.pending]

    def uploaded(self) -> list[SnapshotHeader]:
        """Of this pod's ranks, what counts and is in S3."""
        found = [
            held
            for tier in self.tiers.values()
            for held in tier.list_snapshots()
            if held.persist and held.upload_finished
        ]
        return [held for held in found if self.count(held.checkpoint)]
