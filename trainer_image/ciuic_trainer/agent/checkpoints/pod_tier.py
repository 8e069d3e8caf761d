"""Listing, verifying and restoring the snapshots (in-memory checkpoints) of all ranks in this pod."""

import errno
import logging
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import NamedTuple, TypeVar

from ciuic_api.wire.lineage import CheckpointId, is_on_lineage
from ciuic_api.wire.messages import Directive
from ciuic_trainer.checkpointing.manifest import DamagedCheckpointError
from ciuic_trainer.checkpointing.memory_tier import MemoryTier, MemoryTierFull, ShardCorrupt, SnapshotNotFoundError
from ciuic_trainer.checkpointing.repository import CheckpointRepository
from ciuic_trainer.checkpointing.shard_reader import ShardStream
from ciuic_trainer.storage.s3 import ObjectNotFoundError, StoreUnreachableError

logger = logging.getLogger(__name__)

T = TypeVar("T")
Tiers = Mapping[int, MemoryTier]
"""The memory tier of each rank, keyed by global rank."""


class Copy(NamedTuple):
    """A checkpoint shard that is streamed from another pod's memory."""

    content: ShardStream
    due: bool
    """Whether the shard was marked for upload to S3. That upload may not have completed."""


Beside = Callable[[int], Copy]
"""A function that reads the given rank's checkpoint shard from a peer's memory."""


class NoRoom(Exception):
    """The memory volume is too small for the checkpoint. The checkpoint itself is valid."""


class Busy(Exception):
    """An upload is reading the snapshot buffer that a restore needs, so the restore must be retried."""


def held(tiers: Tiers) -> tuple[CheckpointId, ...]:
    """Return the snapshots that every local rank has, newest first. Only headers are read."""
    return _common([{found.checkpoint for found in tier.list_snapshots()} for tier in tiers.values()])


def verified(tiers: Tiers) -> tuple[CheckpointId, ...]:
    """Return the snapshots that every local rank has, newest first, omitting those found to be corrupt.

    The whole job waits for this, so checksums are verified only back to the newest common snapshot. An older one is
    verified when it is selected for a restore.
    """
    newest = next(iter(held(tiers)), None)

    def sound(tier: MemoryTier) -> set[CheckpointId]:
        mine: set[CheckpointId] = set()
        for found in tier.list_snapshots():
            try:
                if newest is None or found.checkpoint >= newest:
                    check(tier, found.checkpoint)
            except (SnapshotNotFoundError, ShardCorrupt) as error:
                logger.warning("%s", error)
                continue
            mine.add(found.checkpoint)
        return mine

    return _common(_at_once(sound, tiers))


def _at_once(look: Callable[[MemoryTier], T], tiers: Tiers) -> list[T]:
    """Apply a function to each rank's memory tier in parallel. Threads help because checksumming releases the GIL."""
    with ThreadPoolExecutor(len(tiers) or 1, "checksums") as each:
        return list(each.map(look, tiers.values()))


def _common(each: list[set[CheckpointId]]) -> tuple[CheckpointId, ...]:
    return tuple(sorted(set.intersection(*each), reverse=True)) if each else ()


def check(tier: MemoryTier, checkpoint: CheckpointId) -> None:
    """Verify the checksum of one rank's snapshot. Raises a MemoryTierError if it is missing or corrupt."""
    pinned, payload = tier.open_verified(checkpoint)
    payload.release()
    pinned.close()


def _missing(tier: MemoryTier, checkpoint: CheckpointId) -> str | None:
    """Return None if the snapshot is valid, an empty string if it is missing, or an error message if it is corrupt."""
    try:
        check(tier, checkpoint)
    except SnapshotNotFoundError:
        return ""
    except ShardCorrupt as error:
        return str(error)
    return None


def discard_dead_branches(tiers: Tiers, directive: Directive) -> None:
    """Discard snapshots that are not on the attempt's lineage. The uploader later discards any that it has pinned."""
    for rank, tier in tiers.items():
        for found in tier.list_snapshots():
            if not is_on_lineage(found.checkpoint, directive.attempt, directive.lineage) and tier.discard(
                found.checkpoint
            ):
                logger.info(
                    "rank %s: discarded snapshot %s, which is not on the current lineage", rank, found.checkpoint
                )


def fetch(
    tiers: Tiers,
    checkpoint: CheckpointId,
    run: CheckpointRepository | None,
    wanted: Callable[[], bool],
    beside: Beside | None = None,
) -> None:
    """Load a checkpoint into each rank's memory tier. A valid local snapshot is preferred, then a peer's replica, then S3.

    Raises BufferBusyError during a conflicting upload, InsufficientMemoryError if the volume is too small, and the source's error
    if the checkpoint is corrupt or unavailable. The transfer is aborted with an exception once `is_needed` returns False.
    """
    missing = _at_once(lambda tier: _missing(tier, checkpoint), tiers)
    for (rank, tier), why in zip(tiers.items(), missing, strict=True):
        if why is None:
            continue
        if why:
            logger.warning("%s; fetching the shard again", why)
        if not tier.discard(checkpoint):  # otherwise the corrupt snapshot would hide the fetched one
            raise Busy(f"the snapshot of rank {rank} is in use by an upload")
        where = _bring(tier, rank, len(tiers), checkpoint, run, wanted, beside)
        logger.info("rank %s: fetched checkpoint %s from %s", rank, checkpoint, where)


def _bring(
    tier: MemoryTier,
    rank: int,
    ranks: int,
    checkpoint: CheckpointId,
    run: CheckpointRepository | None,
    wanted: Callable[[], bool],
    beside: Beside | None,
) -> str:
    """Fetch one shard from the peer or from S3, and return the name of the source.

    If the peer is unreachable and S3 has no valid shard, the peer's error is raised so that the restore is retried.
    """
    why: DamagedCheckpointError | StoreUnreachableError = DamagedCheckpointError(
        "the in-memory snapshot is gone and no checkpoint store is configured"
    )
    if beside is not None:
        try:
            copy = beside(rank)
            _write(tier, rank, ranks, checkpoint, copy.content, persist=copy.due)
            return "the peer's memory"
        except (DamagedCheckpointError, StoreUnreachableError) as error:
            why = error
    if run is None:
        raise why
    try:
        _write(tier, rank, ranks, checkpoint, run.read_shard(checkpoint, rank, wanted))
    except (DamagedCheckpointError, ObjectNotFoundError):
        if isinstance(why, StoreUnreachableError):
            raise why from None
        raise
    return "S3"


def _write(
    tier: MemoryTier, rank: int, ranks: int, checkpoint: CheckpointId, content: ShardStream, persist: bool = False
) -> None:
    size_bytes, chunks = content
    with closing(chunks):
        try:
            tier.prepare(size_bytes, ranks)
            reservation = tier.reserve(persist=True)
            if reservation is None:
                raise Busy(f"all snapshot buffers of rank {rank} are in use")
            tier.write_reserved(reservation, checkpoint, persist=persist, chunks=chunks, size_bytes=size_bytes)
        except MemoryTierFull as error:
            raise NoRoom(str(error)) from error
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            raise NoRoom(f"the memory tier is full ({error}): raise checkpoint.memory.sizeLimit") from error
