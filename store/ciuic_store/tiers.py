"""The interface of the places in a pod that keep parts of checkpoints.

A part is what one rank of the built-in trainer, or one pod of a script, contributes to a checkpoint. In the store it is
one shard. A tier keeps the newest parts of one rank or pod, in memory or on a local disk: `BufferTier` in the trainer's
buffers, and `FileTier` as files. The upload queue, replicas, handoffs and the server for peers use only this interface.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple, Protocol

import msgspec

from ciuic.protocol.records import CheckpointId
from ciuic_store.backends.transfers import RangeReader
from ciuic_store.manifest import ShardRecord
from ciuic_store.shards import ShardReader


class PartHeader(Protocol):
    @property
    def checkpoint(self) -> CheckpointId: ...

    @property
    def persist(self) -> bool:
        """Whether the part has been marked for upload."""

    @property
    def pending(self) -> bool:
        """Whether that upload has neither finished nor been canceled."""


class PartSummary(msgspec.Struct, frozen=True):
    """The facts that a peer needs to copy a part."""

    record: ShardRecord
    persist: bool


class ShardObject(NamedTuple):
    """One object for the store. `body` is valid only while its upload is open."""

    record: ShardRecord
    body: RangeReader


class PartHolder(Protocol):
    """A place from which a peer can read parts. Reading a missing part raises SnapshotNotFoundError."""

    def summarize(self, checkpoint: CheckpointId) -> PartSummary: ...

    def read_range(self, checkpoint: CheckpointId, part: range) -> memoryview:
        """Return bytes of a part. They never block the writer of a newer part, so the caller must verify them."""


class PartTier(PartHolder, Protocol):
    """Only `receive` and reads take time."""

    def list_snapshots(self) -> Sequence[PartHeader]:
        """Return the complete parts, newest first, without verifying them."""

    def receive(self, reader: ShardReader, *, persist: bool) -> None:
        """Copy and verify the part that is the only shard of a reader.

        Raises its errors, MemoryTierError or OSError.
        """

    def request_upload(self, checkpoint: CheckpointId) -> None: ...

    def finish_upload(self, checkpoint: CheckpointId) -> None:
        """Record that an upload has finished or was canceled."""

    def discard(self, checkpoint: CheckpointId) -> bool:
        """Stop listing a part. Returns False if a reader has pinned it."""


Tiers = Mapping[int, PartTier]
"""The tiers of one pod, keyed by the number of their shard: a global rank, or the pod's slot."""


class TierLayout(Protocol):
    """The places of a pod's own parts and of its replicas."""

    nodes: int

    def get_tiers(self, slot: int) -> Tiers: ...

    def get_replica_tiers(self, slot: int) -> Tiers: ...

    def delete_other_tiers(self, slot: int) -> None: ...


def list_snapshots(tiers: Tiers) -> tuple[CheckpointId, ...]:
    """Return the checkpoints of which every tier has its part, newest first."""
    if not tiers:
        return ()
    per_tier = [{header.checkpoint for header in tier.list_snapshots()} for tier in tiers.values()]
    return tuple(sorted(set.intersection(*per_tier), reverse=True))


def list_missing(tiers: Tiers, checkpoint: CheckpointId) -> list[int]:
    """Return the numbers of the tiers that lack their part of a checkpoint."""
    return [number for number, tier in tiers.items() if checkpoint not in list_snapshots({number: tier})]


def discard_parts(tiers: Tiers, is_kept: Callable[[CheckpointId], bool]) -> list[CheckpointId]:
    """Discard all other parts unless they are pinned, and return their checkpoints."""
    discarded = set()
    for tier in tiers.values():
        for header in tier.list_snapshots():
            if not is_kept(header.checkpoint) and tier.discard(header.checkpoint):
                discarded.add(header.checkpoint)
    return sorted(discarded)
