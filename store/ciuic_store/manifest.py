"""The JSON manifest that describes a checkpoint's shards, and the order in which checkpoints are tried for a
restore."""

from collections.abc import Iterable, Sequence
from typing import Annotated, Any, TypeVar

import msgspec

from ciuic.protocol.records import CheckpointId
from ciuic_api.wire.lineage import Attempt, filter_by_lineage
from ciuic_store.snapshots.checksum import combine_crc32s
from ciuic_store.snapshots.shard_format import ShardFormatError, parse_header

MANIFEST_VERSION = 2
BLOCK_BYTES = 8 * 1024**2
"""Shards are checksummed in blocks of this size, so that part of a shard can be verified without reading all of it."""


class DamagedCheckpointError(Exception):
    """The checkpoint is corrupt, incomplete or incompatible, and cannot be restored."""


class UnsupportedVersion(Exception):
    """The manifest has an unknown format version or an unknown field.

    The checkpoint is not damaged, so it must not be skipped or deleted.
    """


class ShardRecord(msgspec.Struct, frozen=True, kw_only=True):
    rank: int
    world_size: int
    checkpoint: CheckpointId
    size_bytes: int
    block_size_bytes: Annotated[int, msgspec.Meta(gt=0)] = BLOCK_BYTES
    crc32s: tuple[int, ...]
    """The CRC-32 checksum of each block of the shard. The upload fills them in."""
    best: CheckpointId | None = None
    """The checkpoint with the lowest validation loss so far, as recorded in the shard by the trainer."""
    token: str = ""
    """If the shard is the index of a script's files, this identifies their save. All shards must have the same
    token."""
    chunks: dict[str, int] = {}
    """The chunks that hold those files, each with the size in bytes that it must at least have."""
    is_automatic: bool = False
    """Whether the shard belongs to an automatic save, which the script has not made in its own directory."""
    required_ranks: int | None = None
    """The number of ranks that a job must have to load the save, if it is known that it cannot be resharded."""
    variant: int | msgspec.UnsetType = msgspec.UNSET
    """For an index of files, its checksum, which the upload fills in. Two uploads of the same files make different
    chunks and therefore different indexes, and neither may overwrite the other."""
    kept: tuple[CheckpointId, ...] | msgspec.UnsetType = msgspec.UNSET
    """The checkpoints whose saves the script's framework still has in its directory."""

    @property
    def object_name(self) -> str:
        """The name of the shard in its checkpoint's directory of the store."""
        if self.variant is msgspec.UNSET:
            return f"rank-{self.rank:05d}"
        return f"rank-{self.rank:05d}-{self.variant:08x}"

    @property
    def crc32(self) -> int:
        """The checksum of the whole shard."""
        return combine_crc32s((crc32, len(self.block_range(number))) for number, crc32 in enumerate(self.crc32s))

    def block_range(self, number: int) -> range:
        """Return the byte range of the given block within the shard."""
        return range(number * self.block_size_bytes, min((number + 1) * self.block_size_bytes, self.size_bytes))

    def find_blocks(self, start: int, end: int) -> range:
        """Return the numbers of the blocks that hold the bytes from offset `start` up to `end`."""
        return range(start // self.block_size_bytes, -(-end // self.block_size_bytes))


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    version: int = MANIFEST_VERSION
    checkpoint: CheckpointId
    world_size: int
    compatibility_key: str
    shards: tuple[ShardRecord, ...]
    """The records of all shards, ordered by rank."""

    @property
    def is_automatic(self) -> bool:
        return any(shard.is_automatic for shard in self.shards)

    def has_same_save(self, other: "Manifest") -> bool:
        """Return whether both manifests describe one save of a script, possibly in different chunks."""
        if not self.has_files or self.checkpoint != other.checkpoint:
            return False
        return [shard.token for shard in self.shards] == [shard.token for shard in other.shards]

    def find_size_obstacle(self, ranks: int | None) -> str:
        """Return why a job with this number of ranks cannot load the checkpoint, or "". None stands for any number."""
        for shard in self.shards:
            if shard.required_ranks not in (None, ranks):
                return f"it is an automatic save that only a job with {shard.required_ranks} ranks can load"
        return ""

    @property
    def size_bytes(self) -> int:
        return sum(shard.size_bytes for shard in self.shards) + sum(self.chunks.values())

    @property
    def has_files(self) -> bool:
        """Whether a script has saved the checkpoint as files.

        Otherwise the shards are those of the built-in trainer.
        """
        return any(shard.token for shard in self.shards)

    @property
    def chunks(self) -> dict[str, int]:
        sizes: dict[str, int] = {}
        for shard in self.shards:
            for name, size_bytes in shard.chunks.items():
                sizes[name] = max(size_bytes, sizes.get(name, 0))
        return sizes


def list_blocks(size_bytes: int, block_bytes: int = BLOCK_BYTES) -> list[range]:
    return [range(start, min(start + block_bytes, size_bytes)) for start in range(0, size_bytes, block_bytes)]


def read_manifest(data: bytes, checkpoint: CheckpointId) -> Manifest:
    """Parse a manifest.

    Raises UnsupportedVersion, or DamagedCheckpointError if it does not describe every shard of `checkpoint`.
    """
    try:
        stored = msgspec.json.decode(data, type=dict)
        version = stored.get("version")
        if isinstance(version, int) and version != MANIFEST_VERSION:
            raise UnsupportedVersion(
                f"checkpoint {checkpoint} has manifest version {version}, but this image supports version"
                f" {MANIFEST_VERSION}; use the image that wrote it, or give a new job another checkpoint.run"
            )
        manifest = convert_strictly(stored, Manifest)
    except UnknownFieldsError as error:
        raise UnsupportedVersion(describe_newer_format(f"checkpoint {checkpoint}", error)) from error
    except msgspec.DecodeError as error:
        raise DamagedCheckpointError(f"its manifest cannot be read: {error}") from error
    if manifest.checkpoint != checkpoint or any(shard.checkpoint != checkpoint for shard in manifest.shards):
        raise DamagedCheckpointError("its manifest lists shards of another checkpoint")
    if len({shard.token for shard in manifest.shards}) > 1:
        raise DamagedCheckpointError("its parts belong to different saves")
    if [shard.rank for shard in manifest.shards] != list(range(manifest.world_size)):
        raise DamagedCheckpointError("its manifest does not list every rank's shard")
    if any(len(shard.crc32s) != shard.find_blocks(0, shard.size_bytes).stop for shard in manifest.shards):
        raise DamagedCheckpointError("its manifest does not have every block's checksum")
    return manifest


def describe_newer_format(subject: str, error: Exception) -> str:
    detail = "".join(filter(str.isprintable, str(error)[:200]))  # It quotes the store.
    return (
        f"{subject} was written by a newer version of DeepSeekJob ({detail}); use the image or plugin of that version,"
        " or give a new job another checkpoint.run"
    )


def merge_attempts(recorded: Iterable[Attempt], from_operator: Iterable[Attempt]) -> list[Attempt]:
    """Merge the attempt records in the store with those from the operator, which take precedence, and sort them by
    number."""
    links = {link.attempt: link for link in recorded} | {link.attempt: link for link in from_operator}
    return [links[number] for number in sorted(links)]


def sort_for_restore(checkpoints: Iterable[CheckpointId], tip: int, attempts: Sequence[Attempt]) -> list[CheckpointId]:
    """Sort checkpoints for a restore: those on the lineage of attempt `tip`, then the rest, each group newest first."""
    newest_first = sorted(checkpoints, reverse=True)
    current = filter_by_lineage(newest_first, tip, attempts)
    return list(dict.fromkeys([*current, *newest_first]))


def read_best_checkpoint(payload: memoryview) -> CheckpointId | None:
    """Return the best checkpoint recorded in a shard's header, or None if the header does not record one."""
    try:
        header = parse_header(payload)
        best = header.state["train"]["best_checkpoint"] if header is not None else None
        checkpoint: CheckpointId | None = msgspec.convert(best, CheckpointId | None)
    except (ShardFormatError, KeyError, TypeError, msgspec.ValidationError):
        return None
    return checkpoint


# --- Loads the JSON state of shards and manifests into typed records, and rejects any that does not match exactly ---

Stored = TypeVar("Stored", bound=msgspec.Struct)


class RunMetadata(msgspec.Struct, frozen=True, kw_only=True):
    """Describes the run that wrote a shard. The built-in trainer stores it as `state["run"]`."""

    compatibility_key: str
    data_digest: str
    sequence_length: int
    """Tokens per sample, with `Auto` resolved."""
    data_paths: tuple[str, ...]
    """An export looks for the tokenizer in these paths by default. They are never compared, so the data may move."""
    pretrained_revision: str | None = None
    """The commit of the pretrained model on the Hugging Face Hub, or otherwise the digest of its config.json."""
    adapter_revision: str | None = None
    """The same for the adapter that the run has started from, if any. The revision above is then that of its base."""
    frozen_digest: str | None = None
    """The dtype and digest of the weights that are not trained, which every start reads from the pretrained model."""
    overrides_tokenizer: bool = False
    """Whether an export needs the tokenizer and chat template of the data instead of the pretrained model's."""
    prompt_format: str = "Chat"
    """The value of `training.data.promptFormat`. An export records it for `chat`."""
    stop_token: int | None = None
    """The ID of the token with which the answers in the data end."""
    export_claim: tuple[str, str] | None = None
    """The job and its verified `training.export.path`. A restart with the same values does not check the path again."""
    defaults: dict[str, Any] = {}
    """The defaults with which the run started. It keeps them at another size and in another version."""


class UnknownFieldsError(msgspec.ValidationError):
    """A record is valid, except that it has additional fields. Formats change only by addition, so it is newer."""


def convert_strictly(stored: object, struct_type: type[Stored]) -> Stored:
    """Convert stored JSON values to `struct_type` without falling back to field defaults.

    Raises msgspec.ValidationError if a field at any depth is missing, unknown or of the wrong type.
    """
    value = msgspec.convert(stored, struct_type)
    missing: list[str] = []
    unknown: list[str] = []
    _compare_fields(stored, msgspec.to_builtins(value), "$", missing, unknown)
    if missing:
        raise msgspec.ValidationError(", ".join(missing[:1] + unknown[:1]))
    if unknown:
        raise UnknownFieldsError(unknown[0])
    return value


def _compare_fields(stored: Any, expected: Any, path: str, missing: list[str], unknown: list[str]) -> None:
    if isinstance(expected, dict):
        missing += [f"missing field `{path}.{name}`" for name in expected if name not in stored]
        unknown += [f"unknown field `{path}.{name}`" for name in stored if name not in expected]
        for name in filter(stored.__contains__, expected):
            _compare_fields(stored[name], expected[name], f"{path}.{name}", missing, unknown)
    elif isinstance(expected, list | tuple):
        for index, item in enumerate(expected):
            if isinstance(item, dict):
                _compare_fields(stored[index], item, f"{path}[{index}]", missing, unknown)
