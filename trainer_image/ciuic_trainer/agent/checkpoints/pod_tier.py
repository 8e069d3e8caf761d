"""The pod's part of the memory tier, over all of its ranks: what it holds, and how a checkpoint comes back into it.

Called from threads of `runtime`; nothing here blocks for the store longer than one call does.
"""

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
"""By rank."""


class Copy(NamedTuple):
    """A shard out of another pod's memory."""

    content: ShardStream
    due: bool
    """It was to be uploaded, and may not have been."""


Beside = Callable[[int], Copy]
"""Reads the shard of a rank out of a neighbour's memory."""


class NoRoom(Exception):
    """The volume is too small: no fault of the checkpoint."""


class Busy(Exception):
    """Buffers are being read by an upload: it ends soon."""


def held(tiers: Tiers) -> tuple[CheckpointId, ...]:
    """What every rank has, as the headers say."""
    return _common([{found.checkpoint for found in tier.list_snapshots()} for tier in tiers.values()])


def verified(tiers: Tiers) -> tuple[CheckpointId, ...]:
    """What every rank has, down to the newest that all have read and compared with its checksum, of all ranks at once. All ranks of
    the job wait for this: an older copy is compared when it is chosen."""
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
    """At the tiers of all ranks: checksums leave the interpreter to others."""
    with ThreadPoolExecutor(len(tiers) or 1, "checksums") as each:
        return list(each.map(look, tiers.values()))


def _common(each: list[set[CheckpointId]]) -> tuple[CheckpointId, ...]:
    return tuple(sorted(set.intersection(*each), reverse=True)) if each else ()


def check(tier: MemoryTier, checkpoint: CheckpointId) -> None:
    """Raises NotHeld or ShardCorrupt."""
    pinned, payload = tier.open_verified(checkpoint)
    payload.release()
    pinned.close()


def _missing(tier: MemoryTier, checkpoint: CheckpointId) -> str | None:
    """None when it is there and sound; why it is not sound, or nothing when it is not there."""
    try:
        check(tier, checkpoint)
    except SnapshotNotFoundError:
        return ""
    except ShardCorrupt as error:
        return str(error)
    return None


def discard_dead_branches(tiers: Tiers, directive: Directive) -> None:
    """What is not on the lineage. A copy that an upload reads stays for the moment: the upload discards it at its end."""
    for rank, tier in tiers.items():
        for found in tier.list_snapshots():
            if not is_on_lineage(found.checkpoint, directive.attempt, directive.lineage) and tier.discard(
                found.checkpoint
            ):
                logger.info("rank %s: the memory copy %s is of a dead branch and is discarded", rank, found.checkpoint)


def fetch(
    tiers: Tiers,
    checkpoint: CheckpointId,
    run: CheckpointRepository | None,
    wanted: Callable[[], bool],
    beside: Beside | None = None,
) -> None:
    """Bring the checkpoint into the memory of every rank, whole: from the memory copy, from the neighbour's, where there is
    one, or from S3 where neither is sound.

    Raises Damaged or a StoreError when it can not be had; NoRoom, Busy or Abandoned.
    """
    missing = _at_once(lambda tier: _missing(tier, checkpoint), tiers)
    for (rank, tier), why in zip(tiers.items(), missing, strict=True):
        if why is None:
            continue
        if why:
            logger.warning("%s: it is fetched anew", why)
        if not tier.discard(checkpoint):  # else the unsound copy would be found instead of the fetched one
            raise Busy(f"an upload reads the memory copy of rank {rank}")
        where = _bring(tier, rank, len(tiers), checkpoint, run, wanted, beside)
        logger.info("rank %s: checkpoint %s came from %s", rank, checkpoint, where)


def _bring(
    tier: MemoryTier,
    rank: int,
    ranks: int,
    checkpoint: CheckpointId,
    run: CheckpointRepository | None,
    wanted: Callable[[], bool],
    beside: Beside | None,
) -> str:
    """Says where it came from. A neighbour that does not answer is waited for where S3 does not have the checkpoint."""
    why: DamagedCheckpointError | StoreUnreachableError = DamagedCheckpointError(
        "the memory copy is gone and there is no store"
    )
    if beside is not None:
        try:
            copy = beside(rank)
            _write(tier, rank, ranks, checkpoint, copy.content, persist=copy.due)
            return "the neighbour's memory"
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
                raise Busy(f"no buffer of rank {rank} is free")
            tier.write_reserved(reservation, checkpoint, persist=persist, chunks=chunks, size_bytes=size_bytes)
        except MemoryTierFull as error:
            raise NoRoom(str(error)) from error
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            raise NoRoom(f"the memory tier is full ({error}): raise checkpoint.memory.sizeLimit") from error
