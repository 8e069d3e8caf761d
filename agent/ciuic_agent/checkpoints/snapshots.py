"""Listing, verifying and restoring the snapshots (in-memory checkpoints) of all ranks in this pod."""

import errno
import logging
from collections.abc import Callable, Mapping
from contextlib import closing
from typing import NamedTuple

from ciuic.snapshots.memory_tier import MemoryTier, MemoryTierFull, ShardCorrupt, SnapshotNotFoundError
from ciuic_agent.threads import run_concurrently
from ciuic_api.wire.lineage import CheckpointId, is_on_lineage
from ciuic_api.wire.messages import Directive
from ciuic_store.backends.base import ObjectNotFoundError, StoreUnreachableError
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.repository import CheckpointRepository
from ciuic_store.shards import ShardStream

logger = logging.getLogger(__name__)

Tiers = Mapping[int, MemoryTier]
"""The memory tier of each rank, keyed by global rank."""


class PeerShard(NamedTuple):
    """A checkpoint shard that is streamed from another pod's memory."""

    content: ShardStream
    persist: bool
    """Whether the shard was marked for upload to S3. That upload may not have completed."""


PeerReader = Callable[[int], PeerShard]
"""A function that reads the given rank's checkpoint shard from a peer's memory."""


class InsufficientMemoryError(Exception):
    """The memory volume is too small for the checkpoint. The checkpoint itself is valid."""


class BufferBusyError(Exception):
    """An upload is reading the snapshot buffer that a restore needs, so the restore must be retried."""


def list_snapshots(tiers: Tiers) -> tuple[CheckpointId, ...]:
    """Return the snapshots that every local rank has, newest first. Only headers are read."""
    return _intersect([{snapshot.checkpoint for snapshot in tier.list_snapshots()} for tier in tiers.values()])


def list_verified_snapshots(tiers: Tiers) -> tuple[CheckpointId, ...]:
    """Return the snapshots that every local rank has, newest first, omitting those found to be corrupt.

    The whole job waits for this, so checksums are verified only back to the newest common snapshot. An older one is
    verified when it is selected for a restore.
    """
    newest = next(iter(list_snapshots(tiers)), None)

    def list_valid(tier: MemoryTier) -> set[CheckpointId]:
        valid: set[CheckpointId] = set()
        for snapshot in tier.list_snapshots():
            try:
                if newest is None or snapshot.checkpoint >= newest:
                    verify_snapshot(tier, snapshot.checkpoint)
            except (SnapshotNotFoundError, ShardCorrupt) as error:
                logger.warning("%s", error)
                continue
            valid.add(snapshot.checkpoint)
        return valid

    return _intersect(run_concurrently(list_valid, tiers.values()))


def _intersect(per_rank: list[set[CheckpointId]]) -> tuple[CheckpointId, ...]:
    return tuple(sorted(set.intersection(*per_rank), reverse=True)) if per_rank else ()


def verify_snapshot(tier: MemoryTier, checkpoint: CheckpointId) -> None:
    """Verify the checksum of one rank's snapshot. Raises a MemoryTierError if it is missing or corrupt."""
    pinned, payload = tier.open_verified(checkpoint)
    payload.release()
    pinned.close()


def _find_problem(tier: MemoryTier, checkpoint: CheckpointId) -> str | None:
    """Return None if the snapshot is valid, an empty string if it is missing, or an error message if it is corrupt."""
    try:
        verify_snapshot(tier, checkpoint)
    except SnapshotNotFoundError:
        return ""
    except ShardCorrupt as error:
        return str(error)
    return None


def discard_off_lineage(tiers: Tiers, directive: Directive) -> None:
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
    """Load a checkpoint into each rank's memory tier. A valid local snapshot is preferred, then a peer's replica, then S3.

    Raises BufferBusyError during a conflicting upload, InsufficientMemoryError if the volume is too small, and the source's error
    if the checkpoint is corrupt or unavailable. The transfer is aborted with an exception once `is_needed` returns False.
    """

    def fetch(rank: int) -> None:
        tier = tiers[rank]
        problem = _find_problem(tier, checkpoint)
        if problem is None:
            return
        if problem:
            logger.warning("%s; fetching the shard again", problem)
        if not tier.discard(checkpoint):  # otherwise the corrupt snapshot would hide the fetched one
            raise BufferBusyError(f"the snapshot of rank {rank} is in use by an upload")
        source = _fetch_shard(tier, rank, len(tiers), checkpoint, repository, is_needed, read_from_peer)
        logger.info("rank %s: fetched checkpoint %s from %s", rank, checkpoint, source)

    run_concurrently(fetch, tiers)


def _fetch_shard(
    tier: MemoryTier,
    rank: int,
    rank_count: int,
    checkpoint: CheckpointId,
    repository: CheckpointRepository | None,
    is_needed: Callable[[], bool],
    read_from_peer: PeerReader | None,
) -> str:
    """Fetch one shard from the peer or from S3, and return the name of the source.

    If the peer is unreachable and S3 has no valid shard, the peer's error is raised so that the restore is retried.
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
        _write_shard(tier, rank, rank_count, checkpoint, repository.read_shard(checkpoint, rank, is_needed))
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
                raise BufferBusyError(f"all snapshot buffers of rank {rank} are in use")
            tier.write_reserved(reservation, checkpoint, persist=persist, chunks=chunks, size_bytes=size_bytes)
        except MemoryTierFull as error:
            raise InsufficientMemoryError(str(error)) from error
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            raise InsufficientMemoryError(
                f"the memory tier is full ({error}): raise checkpoint.memory.sizeLimit"
            ) from error
