"""The part of the operator's latest directive that controls checkpoint uploads."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from ciuic.snapshots.memory_tier import MemoryTier, SnapshotHeader
from ciuic_api.wire.lineage import Attempt, CheckpointId, is_on_lineage
from ciuic_api.wire.messages import RetentionPolicy


@dataclass(frozen=True, kw_only=True)
class UploadContext:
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

    @property
    def commits(self) -> bool:
        """Whether this pod writes the manifests: it is slot 0, or uploads the replicas of slot 0."""
        return self.slot == 0 or 0 in self.tiers

    def is_on_lineage(self, checkpoint: CheckpointId) -> bool:
        """Return whether the checkpoint is on the lineage of this attempt."""
        return is_on_lineage(checkpoint, self.attempt, self.lineage)

    @property
    def restored(self) -> CheckpointId | None:
        """The checkpoint that this attempt resumed from, if any."""
        return next((link.restored for link in self.lineage if link.attempt == self.attempt), None)

    def list_pending(self) -> list[tuple[int, SnapshotHeader]]:
        """Return (rank, snapshot) for each local shard that is waiting for upload, including those off the lineage."""
        return [
            (rank, snapshot)
            for rank, tier in self.tiers.items()
            for snapshot in tier.list_snapshots()
            if snapshot.pending
        ]

    def list_uploaded(self) -> list[SnapshotHeader]:
        """Return the local shards that are on the lineage and whose upload has finished."""
        uploaded = [
            snapshot
            for tier in self.tiers.values()
            for snapshot in tier.list_snapshots()
            if snapshot.persist and snapshot.upload_finished
        ]
        return [snapshot for snapshot in uploaded if self.is_on_lineage(snapshot.checkpoint)]
