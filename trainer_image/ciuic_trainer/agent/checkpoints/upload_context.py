"""The part of the operator's latest directive that controls checkpoint uploads."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from ciuic_api.wire.lineage import Attempt, CheckpointId, is_on_lineage
from ciuic_api.wire.messages import RetentionPolicy
from ciuic_trainer.checkpointing.memory_tier import MemoryTier, SnapshotHeader


@dataclass(frozen=True, kw_only=True)
class Orders:
    """The attempt, lineage and retention policy under which this pod uploads checkpoints."""

    attempt: int = 0
    """Only checkpoints on the lineage of this attempt are uploaded."""
    slot: int = 0
    lineage: tuple[Attempt, ...] = ()
    tiers: Mapping[int, MemoryTier] = field(default_factory=dict)
    """The memory tier of each local rank, keyed by global rank."""
    keep: RetentionPolicy = field(default_factory=RetentionPolicy)
    confirmed_at: float = -1e9
    """The monotonic time at which the operator last confirmed that this attempt is current."""

    def count(self, checkpoint: CheckpointId) -> bool:
        """Return whether the checkpoint is on the lineage of this attempt."""
        return is_on_lineage(checkpoint, self.attempt, self.lineage)

    @property
    def restored(self) -> CheckpointId | None:
        """The checkpoint that this attempt resumed from, if any."""
        return next((link.restored for link in self.lineage if link.attempt == self.attempt), None)

    def pending(self) -> list[tuple[int, SnapshotHeader]]:
        """Return (rank, snapshot) for each local shard that is waiting for upload, including those off the lineage."""
        return [(rank, held) for rank, tier in self.tiers.items() for held in tier.list_snapshots() if held.pending]

    def uploaded(self) -> list[SnapshotHeader]:
        """Return the local shards that are on the lineage and whose upload has finished."""
        found = [
            held
            for tier in self.tiers.values()
            for held in tier.list_snapshots()
            if held.persist and held.upload_finished
        ]
        return [held for held in found if self.count(held.checkpoint)]
