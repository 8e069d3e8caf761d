"""The checkpoint source of the built-in trainer, whose ranks write and load their own buffers in the memory tier.

A rank's snapshot is one shard. Its header says whether it is meant for the store and whether it has been uploaded, so
the source needs no state or thread of its own. `ciuic_store.snapshots.memory_tier` explains how ranks and readers share
the buffers.
"""

import errno
import logging
import threading
from collections.abc import Callable, Mapping
from contextlib import closing, suppress

from ciuic.protocol.records import CheckpointId
from ciuic_agent.checkpoints.source import CheckpointSource, Upload, UploadContext, finishing_upload
from ciuic_agent.peers.parts import PartReader
from ciuic_api.wire.messages import Directive, Listener, Tier
from ciuic_store.backends.base import ObjectNotFoundError, StoreUnreachableError
from ciuic_store.backends.transfers import run_concurrently
from ciuic_store.buffer_tier import BufferTier
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.repository import CheckpointRepository
from ciuic_store.snapshots.memory_tier import Mark, MemoryTierFull, SnapshotNotFoundError
from ciuic_store.tiers import ShardObject, Tiers, list_missing

logger = logging.getLogger(__name__)


class SnapshotSource(CheckpointSource):
    """The snapshots of this pod's ranks. Without any tiers, it is the source of a job that has no checkpoints."""

    has_bounded_backlog = True

    def __init__(
        self,
        get_tiers: Callable[[], Mapping[int, BufferTier]],
        repository: CheckpointRepository | None = None,
        *,
        get_replica_tiers: Callable[[], Tiers] = dict,
        locate_peer: Callable[[Directive], Listener | None] = lambda directive: None,
    ) -> None:
        """Create the source. `locate_peer` returns the pod that holds this pod's replicas, once it is known."""
        super().__init__(get_tiers, get_replica_tiers)
        self._get_buffers = get_tiers
        self._repository = repository
        self._locate_peer = locate_peer
        self._verification = threading.Lock()

    def verify(self, directive: Directive) -> tuple[CheckpointId, ...]:
        """Only headers are read, because the whole job waits for this.

        `complete_restore` checks the selected snapshot.
        """
        with self._verification:  # The previous attempt's verification may be about to discard a snapshot.
            return self.list_local()

    def prepare(self, directive: Directive, is_needed: Callable[[], bool]) -> None:
        """Fetch the shards that the memory tier lacks.

        They are verified on the way, so the ranks need not do that again.
        """
        if directive.restore is None:
            return
        tiers = self._get_buffers()
        checkpoint = directive.restore.checkpoint
        missing = list_missing(tiers, checkpoint)
        holders = dict.fromkeys(tiers, self._locate_peer(directive))
        with closing(PartReader(checkpoint, holders, directive.token, is_needed)) as parts:
            peer = parts if directive.restore.tier == Tier.PEER else None
            fetch_checkpoint(tiers, checkpoint, self._repository, is_needed, peer)
        for rank in missing:
            if tiers[rank].is_bypassed():
                continue
            pinned, _ = tiers[rank].pin(checkpoint)
            with pinned:
                pinned.record_verdict(directive.attempt, is_intact=True)

    def complete_restore(self, checkpoint: CheckpointId, attempt: int) -> None:
        def verify(tier: BufferTier) -> None:
            # The rank has verified it and has overwritten it since, or will report the error when it verifies it.
            with suppress(SnapshotNotFoundError, OSError):
                tier.verify(checkpoint, attempt)

        with self._verification:
            run_concurrently(verify, self._get_buffers().values())

    def follow(self, context: UploadContext) -> set[CheckpointId]:
        return super().follow(context) | {upload.checkpoint for upload in self._list_marks(Mark.QUEUED)}

    def list_pending(self) -> list[Upload]:
        """A shard that its rank has uploaded is pending until its commit is queued."""
        unqueued = self._list_marks(Mark.UPLOADED) - self._list_marks(Mark.QUEUED)
        return sorted([*super().list_pending(), *unqueued], reverse=True)

    def _list_marks(self, mark: Mark) -> set[Upload]:
        marked = set()
        for number, tier in self._upload_tiers.items():
            if isinstance(tier, BufferTier) and (checkpoint := tier.read_mark(mark)) is not None:
                marked.add(Upload(checkpoint, number))
        return marked

    def upload(
        self, upload: Upload, put_shard: Callable[[ShardObject | None], None], is_needed: Callable[[], bool]
    ) -> None:
        tier = self._upload_tiers.get(upload.number)
        if not isinstance(tier, BufferTier):  # The job was resized.
            return
        if tier.read_mark(Mark.UPLOADED) == upload.checkpoint:
            put_shard(None)
            tier.write_mark(Mark.QUEUED, upload.checkpoint)
            return
        with (
            suppress(SnapshotNotFoundError),  # The snapshot was overwritten.
            tier.open_shard(upload.checkpoint, is_needed) as shard,
            finishing_upload(tier, upload),
        ):
            put_shard(shard)


def fetch_checkpoint(
    tiers: Mapping[int, BufferTier],
    checkpoint: CheckpointId,
    repository: CheckpointRepository | None,
    is_needed: Callable[[], bool],
    peer: PartReader | None = None,
) -> None:
    """Load the shards that the memory tiers lack from a peer's replica or else from the store.

    These shards are verified during the transfer. Shards that are already in memory are not read. A tier that has no
    room for its shard is bypassed.

    Raises BuffersBusyError during a conflicting upload, MemoryTierFull if there is neither room nor a store, and the
    peer's or store's error if the checkpoint is corrupt or unavailable. The transfer is aborted once `is_needed`
    returns False.
    """

    def fetch(rank: int) -> None:
        tier = tiers[rank]
        peer_error: Exception = DamagedCheckpointError(
            "the in-memory snapshot is gone and no checkpoint store is configured"
        )
        if peer is not None:
            try:
                peer.copy(rank, tier)
                logger.info("rank %s: fetched checkpoint %s from the peer's memory", rank, checkpoint)
                return
            except (DamagedCheckpointError, StoreUnreachableError) as error:
                peer_error = error
        if repository is None:
            raise peer_error
        try:
            tier.write_stream(checkpoint, repository.reader.read_shard(checkpoint, rank, tier.world_size, is_needed))
        except (DamagedCheckpointError, ObjectNotFoundError):
            if isinstance(peer_error, StoreUnreachableError):  # The peer may have a valid shard, so retry the restore.
                raise peer_error from None
            raise
        logger.info("rank %s: fetched checkpoint %s from the store", rank, checkpoint)

    def fetch_or_bypass(rank: int) -> None:
        try:
            fetch(rank)
        except (MemoryTierFull, OSError) as error:
            if isinstance(error, OSError) and error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            if repository is None:
                raise MemoryTierFull(
                    f"the memory tier is full ({error}): raise training.snapshots.sizeLimit"
                ) from error
            logger.info("rank %s: reads checkpoint %s from the store itself: %s", rank, checkpoint, error)
            tiers[rank].bypass()

    run_concurrently(fetch_or_bypass, list_missing(tiers, checkpoint))
