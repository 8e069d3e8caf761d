"""The checkpoint source for snapshots, which each rank writes to its own buffers in the memory tier.

A rank's snapshot is one shard. Its header says whether it is meant for the store and whether it has been uploaded, so the
source needs no state or thread of its own. `ciuic_store.snapshots.memory_tier` explains how ranks and readers share the buffers.
"""

import errno
import logging
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from typing import NamedTuple, Protocol

from ciuic_agent.checkpoints.source import (
    CheckpointSource,
    InsufficientMemoryError,
    RestoreDelayedError,
    Shard,
    SourceDamagedError,
    Upload,
    UploadContext,
)
from ciuic_agent.threads import run_concurrently
from ciuic_api.wire.lineage import CheckpointId, is_on_lineage
from ciuic_api.wire.messages import Directive
from ciuic_store.backends.base import ObjectNotFoundError, StoreUnreachableError
from ciuic_store.backends.transfers import MemoryReader, TransferCanceledError
from ciuic_store.file_tier import FileTier
from ciuic_store.manifest import DamagedCheckpointError, ShardRecord, read_best_checkpoint
from ciuic_store.repository import CheckpointRepository
from ciuic_store.shards import ShardStream
from ciuic_store.snapshots.memory_tier import (
    MemoryTier,
    MemoryTierFull,
    ShardCorrupt,
    SnapshotHeader,
    SnapshotNotFoundError,
)

logger = logging.getLogger(__name__)

Tiers = Mapping[int, MemoryTier]
"""The memory tier of each rank, keyed by global rank."""
AnyTiers = Mapping[int, MemoryTier | FileTier]
"""These, or the file tier of a pod's automatic saves, keyed by its slot."""


class TierLayout(Protocol):
    """The places of a pod's snapshots and replicas."""

    nodes: int

    def get_tiers(self, slot: int) -> AnyTiers: ...

    def get_replica_tiers(self, slot: int) -> AnyTiers: ...

    def delete_other_tiers(self, slot: int) -> None: ...


class PeerShard(NamedTuple):
    """A checkpoint shard that is streamed from another pod's memory."""

    content: ShardStream
    persist: bool
    """Whether the shard was marked for upload to the store. That upload may not have completed."""


PeerReader = Callable[[int], PeerShard]
"""A function that reads the given rank's checkpoint shard from a peer's memory."""


PeerLocator = Callable[[Directive, Callable[[], bool]], PeerReader | None]
"""A function that finds the peer that has the directive's checkpoint, if any. Reads end once the callback returns False."""


class SnapshotSource(CheckpointSource):
    """The snapshots of this pod's ranks. Without any tiers, it is the source of a job that has no checkpoints."""

    has_bounded_backlog = True

    def __init__(
        self,
        get_tiers: Callable[[], Tiers],
        repository: CheckpointRepository | None = None,
        *,
        get_replica_tiers: Callable[[], Tiers] = dict,
        locate_peer: PeerLocator = lambda directive, is_needed: None,
    ) -> None:
        """Create the source. The tiers are passed as functions, because they depend on the pod's slot and the job's size."""
        self._get_tiers = get_tiers
        self._get_replica_tiers = get_replica_tiers
        self._repository = repository
        self._locate_peer = locate_peer
        self._upload_tiers: Tiers = {}
        """The tiers from which the current context uploads. The mapping is replaced and never modified."""
        self._verification = threading.Lock()

    # --- Attempts ---

    def list_local(self) -> tuple[CheckpointId, ...]:
        return list_snapshots(self._get_tiers())

    def verify(self, directive: Directive) -> tuple[CheckpointId, ...]:
        """Only headers are read, because the whole job waits for this. `verify_restored` checks the selected snapshot."""
        with self._verification:  # The previous attempt's verification may be about to discard a snapshot.
            return self.list_local()

    def discard_off_lineage(self, directive: Directive) -> None:
        discard_off_lineage(self._get_tiers(), directive)

    def prepare(self, directive: Directive, is_needed: Callable[[], bool]) -> None:
        if directive.restore is None:
            return
        tiers, checkpoint = self._get_tiers(), directive.restore.checkpoint
        read_from_peer = self._locate_peer(directive, is_needed)
        missing = _list_missing_ranks(tiers, checkpoint)
        fetch_checkpoint(tiers, checkpoint, self._repository, is_needed, read_from_peer)
        for rank in missing:
            pinned, _ = tiers[rank].pin(checkpoint)
            with pinned:
                pinned.record_verdict(directive.attempt, is_intact=True)

    def verify_restored(self, checkpoint: CheckpointId, attempt: int) -> None:
        def verify(tier: MemoryTier) -> None:
            with suppress(SnapshotNotFoundError):  # The rank has verified it, and has overwritten it since.
                tier.verify(checkpoint, attempt)

        with self._verification:
            run_concurrently(verify, self._get_tiers().values())

    # --- Uploads ---

    def count_shards(self, nodes: int, ranks_per_node: int) -> int:
        return nodes * ranks_per_node

    def count_uploads(self) -> int:
        return len(self._upload_tiers)

    def follow(self, context: UploadContext) -> set[CheckpointId]:
        """Cancel the uploads that would only occupy buffers.

        These are the ones off the lineage and, if the restored checkpoint is itself waiting for upload, all older ones.
        """
        self._upload_tiers = self._get_tiers() if context.attempt else {}
        uploaded = {
            header.checkpoint for _, header in self._list_headers() if header.persist and header.upload_finished
        }
        pending, restored = self.list_pending(), context.restored
        is_restored_pending = any(upload.checkpoint == restored for upload in pending)
        for checkpoint, rank in pending:
            is_superseded = restored is not None and is_restored_pending and checkpoint < restored
            if is_superseded or not context.is_on_lineage(checkpoint):
                _cancel_upload(self._upload_tiers[rank], checkpoint)
        return uploaded

    def list_pending(self) -> list[Upload]:
        pending = [Upload(header.checkpoint, rank) for rank, header in self._list_headers() if header.pending]
        return sorted(pending, reverse=True)

    def _list_headers(self) -> list[tuple[int, SnapshotHeader]]:
        return [(rank, header) for rank, tier in self._upload_tiers.items() for header in tier.list_snapshots()]

    def request_upload(self, checkpoint: CheckpointId) -> bool:
        is_new = False
        for tier in self._upload_tiers.values():
            with suppress(SnapshotNotFoundError):
                pinned, header = tier.pin(checkpoint)
                with pinned:
                    if not header.persist:
                        pinned.request_upload()
                        is_new = True
        return is_new

    def add_replicas(self, checkpoint: CheckpointId) -> set[int]:
        replicas = self._get_replica_tiers()
        for tier in replicas.values():
            for header in tier.list_snapshots():
                if header.pending and header.checkpoint != checkpoint:
                    _cancel_upload(tier, header.checkpoint)
        self._upload_tiers = {**replicas, **self._upload_tiers}
        return set(replicas)

    def may_have_unsaved_checkpoint(self, context: UploadContext) -> bool:
        """The operator may request the upload of a rank's newest snapshot if that is only meant for memory."""
        per_rank = [tier.list_snapshots() for tier in self._upload_tiers.values()]
        return any(headers and not headers[0].persist for headers in per_rank)

    @contextmanager
    def open_upload(
        self, upload: Upload, context: UploadContext, is_needed: Callable[[], bool]
    ) -> Iterator[Sequence[Shard]]:
        checkpoint, rank = upload
        try:
            tier = self._upload_tiers[rank]
            pinned, header = tier.pin(checkpoint)
        except (KeyError, SnapshotNotFoundError):  # The job was resized, or the snapshot was overwritten.
            pinned = None
        if pinned is None:
            yield ()
            return
        try:
            payload = pinned.payload()
            record = ShardRecord(
                rank=rank,
                world_size=header.world_size,
                checkpoint=checkpoint,
                size_bytes=header.size_bytes,
                crc32s=(),
                best=read_best_checkpoint(payload),
            )
            yield [Shard(record, MemoryReader(payload, is_needed, header.crc32))]
            pinned.finish_upload()
        except TransferCanceledError:
            pinned.finish_upload()
            raise
        except ShardCorrupt as error:
            pinned.finish_upload()
            raise SourceDamagedError(
                f"the in-memory snapshot {checkpoint.step} of rank {rank} fails its checksum"
            ) from error
        finally:
            pinned.close()
            if not is_needed():
                tier.discard(checkpoint)  # It was pinned when the other off-lineage snapshots were discarded.


def _cancel_upload(tier: MemoryTier, checkpoint: CheckpointId) -> None:
    with suppress(SnapshotNotFoundError):
        pinned, _ = tier.pin(checkpoint)
        with pinned:
            pinned.finish_upload()


# --- The snapshots or replicas of several ranks ---


def list_snapshots(tiers: AnyTiers) -> tuple[CheckpointId, ...]:
    """Return the snapshots that every local rank has, newest first. Only headers are read."""
    per_rank = [{snapshot.checkpoint for snapshot in tier.list_snapshots()} for tier in tiers.values()]
    return tuple(sorted(set.intersection(*per_rank), reverse=True)) if per_rank else ()


def discard_off_lineage(tiers: AnyTiers, directive: Directive) -> None:
    """Discard snapshots that are not on the attempt's lineage. The uploader later discards any that it has pinned."""
    for rank, tier in tiers.items():
        for snapshot in tier.list_snapshots():
            if not is_on_lineage(snapshot.checkpoint, directive.attempt, directive.lineage) and tier.discard(
                snapshot.checkpoint
            ):
                logger.info(
                    "rank %s: discarded snapshot %s, which is not on the current lineage", rank, snapshot.checkpoint
                )


def fetch_checkpoint(
    tiers: Tiers,
    checkpoint: CheckpointId,
    repository: CheckpointRepository | None,
    is_needed: Callable[[], bool],
    read_from_peer: PeerReader | None = None,
) -> None:
    """Load the shards that the memory tiers lack from a peer's replica or else from the store.

    These shards are verified during the transfer. Shards that are already in memory are not read.

    Raises RestoreDelayedError during a conflicting upload, InsufficientMemoryError if the volume is too small, and the
    peer's or store's error if the checkpoint is corrupt or unavailable. The transfer is aborted once `is_needed` returns False.
    """

    def fetch(rank: int) -> None:
        source = _fetch_shard(tiers[rank], rank, len(tiers), checkpoint, repository, is_needed, read_from_peer)
        logger.info("rank %s: fetched checkpoint %s from %s", rank, checkpoint, source)

    run_concurrently(fetch, _list_missing_ranks(tiers, checkpoint))


def _list_missing_ranks(tiers: Tiers, checkpoint: CheckpointId) -> list[int]:
    return [rank for rank, tier in tiers.items() if checkpoint not in list_snapshots({rank: tier})]


def _fetch_shard(
    tier: MemoryTier,
    rank: int,
    rank_count: int,
    checkpoint: CheckpointId,
    repository: CheckpointRepository | None,
    is_needed: Callable[[], bool],
    read_from_peer: PeerReader | None,
) -> str:
    """Fetch one shard from the peer or from the store, and return the name of the source.

    If the peer is unreachable and the store has no valid shard, the peer's error is raised so that the restore is retried.
    """
    peer_error: DamagedCheckpointError | StoreUnreachableError = DamagedCheckpointError(
        "the in-memory snapshot is gone and no checkpoint store is configured"
    )
    if read_from_peer is not None:
        try:
            shard = read_from_peer(rank)
            _write_shard(tier, rank, rank_count, checkpoint, shard.content, persist=shard.persist)
            return "the peer's memory"
        except (DamagedCheckpointError, StoreUnreachableError) as error:
            peer_error = error
    if repository is None:
        raise peer_error
    try:
        _write_shard(
            tier, rank, rank_count, checkpoint, repository.read_shard(checkpoint, rank, tier.world_size, is_needed)
        )
    except (DamagedCheckpointError, ObjectNotFoundError):
        if isinstance(peer_error, StoreUnreachableError):
            raise peer_error from None
        raise
    return "the store"


def _write_shard(
    tier: MemoryTier, rank: int, rank_count: int, checkpoint: CheckpointId, content: ShardStream, persist: bool = False
) -> None:
    size_bytes, chunks = content
    with closing(chunks):
        try:
            tier.prepare(size_bytes, rank_count)
            reservation = tier.reserve(persist=True)
            if reservation is None:
                raise RestoreDelayedError(f"all snapshot buffers of rank {rank} are in use")
            tier.write_reserved(reservation, checkpoint, persist=persist, chunks=chunks, size_bytes=size_bytes)
        except MemoryTierFull as error:
            raise InsufficientMemoryError(str(error)) from error
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            raise InsufficientMemoryError(
                f"the memory tier is full ({error}): raise checkpoint.memory.sizeLimit"
            ) from error
