"""The JSON beside a run's shards, and which checkpoints may be looked at. Pure; used by `run_store`."""

import zlib
from collections.abc import Iterable, Sequence

import msgspec

from ciuic_api.lineage import Attempt, CheckpointId, on_lineage
from ciuic_trainer.shared.shard_format import ShardFormatError, head

BLOCK_BYTES = 8 * 1024**2
"""A shard is read and checked in blocks, so that who needs a part of it reads little more than that."""


class Damaged(Exception):
    """A checkpoint that can not be used; the sentence says why."""


class ShardRecord(msgspec.Struct, frozen=True, kw_only=True):
    rank: int
    world_size: int
    checkpoint: CheckpointId
    size_bytes: int
    crc32s: tuple[int, ...]
    """Of each of its blocks."""
    best: CheckpointId | None = None
    """The best one so far by its held-out loss, as the trainer has noted it in the shard."""

    def block(self, number: int) -> range:
        """Its bytes in the shard."""
        return range(number * BLOCK_BYTES, min((number + 1) * BLOCK_BYTES, self.size_bytes))


def checksums(payload: memoryview) -> tuple[int, ...]:
    return tuple(zlib.crc32(payload[at : at + BLOCK_BYTES]) for at in range(0, payload.nbytes, BLOCK_BYTES))


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    checkpoint: CheckpointId
    world_size: int
    contract: str
    shards: tuple[ShardRecord, ...]
    """By rank."""


def read_manifest(data: bytes, checkpoint: CheckpointId) -> Manifest:
    """Raises Damaged where it does not describe every rank's shard of that checkpoint."""
    try:
        manifest = msgspec.json.decode(data, type=Manifest)
    except msgspec.DecodeError as error:
        raise Damaged(f"its manifest can not be read: {error}") from error
    if manifest.checkpoint != checkpoint or any(shard.checkpoint != checkpoint for shard in manifest.shards):
        raise Damaged("its manifest names shards of another checkpoint")
    if [shard.rank for shard in manifest.shards] != list(range(manifest.world_size)):
        raise Damaged("its manifest does not name every rank's shard")
    if any(len(shard.crc32s) != -(-shard.size_bytes // BLOCK_BYTES) for shard in manifest.shards):
        raise Damaged("its manifest does not have every block's checksum")
    return manifest


def merged(recorded: Iterable[Attempt], told: Iterable[Attempt]) -> list[Attempt]:
    """The links that S3 has and those that the operator knows, which are written down first."""
    links = {link.attempt: link for link in recorded} | {link.attempt: link for link in told}
    return [links[number] for number in sorted(links)]


def in_order_of_use(found: Iterable[CheckpointId], tip: int, attempts: Sequence[Attempt]) -> list[CheckpointId]:
    """Those on the lineage of `tip`, newest first, then the others, newest first."""
    everything = sorted(found, reverse=True)
    mine = on_lineage(everything, tip, attempts)
    return [*mine, *(checkpoint for checkpoint in everything if checkpoint not in set(mine))]


def best_of(payload: memoryview) -> CheckpointId | None:
    """Noted in a shard; None in what no trainer of ours has written."""
    try:
        found = head(payload)
        noted = found.state["train"]["best_checkpoint"] if found is not None else None
    except (ShardFormatError, KeyError, TypeError):
        return None
    return msgspec.convert(noted, CheckpointId | None)
