"""The JSON beside a run's shards, and which checkpoints may be looked at. Pure; used by `run_store`."""

import zlib
from collections.abc import Iterable, Sequence
from typing import Annotated

import msgspec

from ciuic_api.wire.lineage import Attempt, CheckpointId, filter_by_lineage

from .shard_format import ShardFormatError, convert_strictly, head

MANIFEST_VERSION = 1
BLOCK_BYTES = 8 * 1024**2
"""A shard is read and checked in blocks, so that who needs a part of it reads little more than that."""


class Damaged(Exception):
    """A checkpoint that can not be used; the sentence says why."""


class UnsupportedVersion(Exception):
    """The manifest was written by another release. The checkpoint is not damaged, so it must not be skipped or deleted."""


class ShardRecord(msgspec.Struct, frozen=True, kw_only=True):
    rank: int
    world_size: int
    checkpoint: CheckpointId
    size_bytes: int
    block_size_bytes: Annotated[int, msgspec.Meta(gt=0)] = BLOCK_BYTES
    crc32s: tuple[int, ...] = msgspec.field(name="block_crc32s")
    """Of each of its blocks."""
    best: CheckpointId | None = msgspec.field(default=None, name="best_checkpoint")
    """The best one so far by its held-out loss, as the trainer has noted it in the shard."""

    def block(self, number: int) -> range:
        """Its bytes in the shard."""
        return range(number * self.block_size_bytes, min((number + 1) * self.block_size_bytes, self.size_bytes))


def checksums(payload: memoryview) -> tuple[int, ...]:
    return tuple(zlib.crc32(payload[at : at + BLOCK_BYTES]) for at in range(0, payload.nbytes, BLOCK_BYTES))


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    version: int = MANIFEST_VERSION
    checkpoint: CheckpointId
    world_size: int
    contract: str = msgspec.field(name="compatibility_key")
    shards: tuple[ShardRecord, ...]
    """By rank."""


def read_manifest(data: bytes, checkpoint: CheckpointId) -> Manifest:
    """Parse a manifest. Raises UnsupportedVersion, or Damaged if it does not describe every shard of `checkpoint`."""
    try:
        stored = msgspec.json.decode(data, type=dict)
        version = stored.get("version")
        if isinstance(version, int) and version != MANIFEST_VERSION:
            raise UnsupportedVersion(
                f"checkpoint {checkpoint} has manifest version {version}, but this image supports version"
                f" {MANIFEST_VERSION}; use the image that wrote it, or choose another checkpoint.run"
            )
        manifest = convert_strictly(stored, Manifest)
    except msgspec.DecodeError as error:
        raise Damaged(f"its manifest can not be read: {error}") from error
    if manifest.checkpoint != checkpoint or any(shard.checkpoint != checkpoint for shard in manifest.shards):
        raise Damaged("its manifest names shards of another checkpoint")
    if [shard.rank for shard in manifest.shards] != list(range(manifest.world_size)):
        raise Damaged("its manifest does not name every rank's shard")
    if any(len(shard.crc32s) != -(-shard.size_bytes // shard.block_size_bytes) for shard in manifest.shards):
        raise Damaged("its manifest does not have every block's checksum")
    return manifest


def merged(recorded: Iterable[Attempt], told: Iterable[Attempt]) -> list[Attempt]:
    """The links that S3 has and those that the operator knows, which are written down first."""
    links = {link.attempt: link for link in recorded} | {link.attempt: link for link in told}
    return [links[number] for number in sorted(links)]


def in_order_of_use(found: Iterable[CheckpointId], tip: int, attempts: Sequence[Attempt]) -> list[CheckpointId]:
    """Those on the lineage of `tip`, newest first, then the others, newest first."""
    everything = sorted(found, reverse=True)
    mine = filter_by_lineage(everything, tip, attempts)
    return [*mine, *(checkpoint for checkpoint in everything if checkpoint not in set(mine))]


def best_of(payload: memoryview) -> CheckpointId | None:
    """Noted in a shard; None in what no trainer of ours has written."""
    try:
        found = head(payload)
        noted = found.state["train"]["best_checkpoint"] if found is not None else None
    except (ShardFormatError, KeyError, TypeError):
        return None
    return msgspec.convert(noted, CheckpointId | None)
