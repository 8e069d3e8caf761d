"""Reads samples from token shards.

A dataset consists of manifest.json and raw little-endian uint32 shards. A sample is either one record of at most
`length` tokens, or `length + 1` tokens that are cut from a stream of text, which gives `length` inputs and `length`
next-token targets.
"""

import bisect
import enum
import itertools
import sys
import zlib
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple, Protocol

import msgspec
import numpy as np
import numpy.typing as npt

from ciuic import progress
from ciuic.protocol.phases import Phase
from ciuic_api.training.spec import OverlongRecords
from ciuic_trainer.errors import ConfigurationError

from .records import RECORD_DTYPE, ShardRecords, select_records
from .sampler import SampleOrder

FORMAT = "ciuic-tokens-1"
FLAGGED_FORMAT = "ciuic-tokens-2"
"""In this format, the two highest bits of each token are the following flags."""
NO_LOSS = 1 << 31
"""Predicting this token does not count toward the loss."""
DOCUMENT_START = 1 << 30
TOKEN_MASK = DOCUMENT_START - 1
MANIFEST = "manifest.json"
TOKENIZER = "tokenizer.json"
TOKENIZER_CONFIG = "tokenizer_config.json"
CHAT_TEMPLATE = "chat_template.jinja"
TOKENIZER_FILES = (
    TOKENIZER,
    TOKENIZER_CONFIG,
    CHAT_TEMPLATE,
    "special_tokens_map.json",
    "added_tokens.json",
    "vocab.json",
    "vocab.txt",
    "merges.txt",
    "tokenizer.model",
)
DTYPE = "<u4"

Tokens = npt.NDArray[np.uint32]


class Split(enum.StrEnum):
    TRAIN = "train"
    HELD_OUT = "held-out"


class TokenShard(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    file: str
    split: Split
    tokens: int
    crc32: int
    records: int = 0
    """The number of entries that this shard has in the record index."""


class Manifest(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Describes a dataset.

    Defaults are not encoded, so that a new field does not change the digest of existing datasets.
    """

    format: str
    dtype: str
    vocabulary_size: int
    """Every token ID in the dataset is less than this value."""
    end_token: int
    """The ID of the token that separates documents."""
    tokenizer_crc32: int
    shards: tuple[TokenShard, ...]
    record_index: TokenShard | None = None
    """If set, the data consists of records. This file lists them in the order of `shards`."""
    stop_token: int | None = None
    """The ID of the token with which the chat template ends an answer."""
    highest_token: int | None = None
    """The highest token ID that occurs. Only FLAGGED_FORMAT records it."""

    def all_files(self) -> tuple[TokenShard, ...]:
        if self.record_index is None:
            return self.shards
        return (*self.shards, self.record_index)

    def tokens(self, split: Split) -> int:
        return sum(shard.tokens for shard in self.shards if shard.split == split)

    def digest(self) -> str:
        """Return a fingerprint of the dataset, which checkpoints store to detect changed data on restore."""
        return f"{zlib.crc32(msgspec.json.encode(self)):08x}"


def read_manifest(directory: Path) -> Manifest:
    try:
        return parse_manifest((directory / MANIFEST).read_bytes(), str(directory / MANIFEST))
    except OSError as error:
        raise ConfigurationError(
            f"training.data.path: {directory / MANIFEST} cannot be read ({error.strerror});"
            " create the dataset with `ciuic-tokenize TEXT... DIRECTORY`"
        ) from error


def parse_manifest(data: bytes, location: str) -> Manifest:
    try:
        manifest = msgspec.json.decode(data, type=Manifest)
    except msgspec.DecodeError as error:
        raise ConfigurationError(f"training.data.path: {location} is not a token manifest: {error}") from error
    if manifest.format not in (FORMAT, FLAGGED_FORMAT) or manifest.dtype != DTYPE:
        raise ConfigurationError(
            f"training.data.path: {location} has format {manifest.format!r} with {manifest.dtype!r} tokens;"
            f" this version requires {FORMAT!r} or {FLAGGED_FORMAT!r} with {DTYPE!r};"
            " recreate the dataset with `ciuic-tokenize`"
        )
    return manifest


class TokenFiles(Protocol):
    """Provides the token shards of one dataset, from a local directory or an S3 prefix."""

    name: str
    manifest: Manifest

    def tokens(self, shard: TokenShard) -> Tokens:
        """Return a shard's tokens, of shape (tokens,), blocking until the shard is available."""

    def prefetch(self, split: Split, shards: Sequence[TokenShard]) -> None:
        """Announce which shards of the split are read next, in approximate order. Its other shards may be released."""


def max_sequence_length(sources: Sequence[TokenFiles], splits: Sequence[Split]) -> int:
    """Return the largest sequence length for which every source has at least one sample in every given split."""
    lengths = (
        max((shard.tokens - 1 for shard in files.manifest.shards if shard.split == split), default=0)
        for files in sources
        if files.manifest.record_index is None  # Records are padded to any length.
        for split in splits
    )
    return min(lengths, default=sys.maxsize)


class _IndexedShard(NamedTuple):
    files: TokenFiles
    shard: TokenShard
    samples: int
    records: ShardRecords | None = None


def _index_shards(
    files: TokenFiles, split: Split, length: int, overlong: OverlongRecords | None
) -> Iterator[_IndexedShard]:
    manifest = files.manifest
    if manifest.record_index is None:
        yield from (_IndexedShard(files, s, (s.tokens - 1) // length) for s in manifest.shards if s.split == split)
        return
    files.prefetch(split, [manifest.record_index])
    index = files.tokens(manifest.record_index).view(RECORD_DTYPE)
    end = 0
    for shard in manifest.shards:
        end += shard.records
        if shard.split == split:
            records = select_records(index[end - shard.records : end], length, overlong)
            yield _IndexedShard(files, shard, len(records), records)


class TokenSplit:
    """Indexes the training or held-out samples of all data sources, without shuffling."""

    def __init__(
        self,
        sources: Sequence[TokenFiles],
        split: Split,
        length: int,
        *,
        required: bool = True,
        overlong: OverlongRecords | None = OverlongRecords.TRUNCATE,
    ) -> None:
        """Index the samples of `length` tokens. If `required`, a source without samples raises ConfigurationError."""
        self._sources = sources
        self._split = split
        self.length = length
        self.flagged = any(files.manifest.format == FLAGGED_FORMAT for files in sources)
        """Whether the tokens of all samples have flag bits."""
        self.end_token = sources[0].manifest.end_token
        with progress.phase(Phase.DATA):
            shards = [shard for files in sources for shard in _index_shards(files, split, length, overlong)]
        self.records = [shard.records for shard in shards if shard.records is not None]
        """The records of each shard that has some. It is empty for plain text."""
        self._shards = [shard for shard in shards if shard.samples > 0]
        self.sizes = tuple(tuple(shard.samples for shard in self._shards if shard.files is files) for files in sources)
        """The number of samples in each shard, indexed by source and then by shard."""
        self._starts = list(itertools.accumulate(itertools.chain(*self.sizes), initial=0))
        """The number of each shard's first sample, followed by the total."""
        if required:
            self.require_samples()

    def require_samples(self) -> None:
        """Raise ConfigurationError if a source has no sample."""
        for files, sizes in zip(self._sources, self.sizes, strict=True):
            if not sizes:
                raise self._explain_empty(files)

    def _explain_empty(self, files: TokenFiles) -> ConfigurationError:
        length = f"training.sequenceLength = {self.length} tokens"
        if files.manifest.record_index is None:
            problem = f"shard longer than {length}; lower sequenceLength or add more text"
        else:
            problem = f"record whose answer fits into {length}; raise sequenceLength"
        if self._split is Split.HELD_OUT:
            problem += ", or turn evaluation off"
        return ConfigurationError(f"training.data.path: {files.name} has no {self._split} {problem}")

    def __len__(self) -> int:
        return self._starts[-1]

    def __getitem__(self, sample: int) -> Tokens:
        """Return the tokens of one sample, of shape (tokens,)."""
        index = self.find_shard(sample)
        number = sample - self._starts[index]
        files, shard, _, records = self._shards[index]
        tokens = files.tokens(shard)
        end_token = files.manifest.end_token
        if records is not None:
            tokens = tokens[records.starts[number] :][: records.lengths[number]].copy()
            tokens[0] |= DOCUMENT_START | NO_LOSS  # The later parts of a long text are stored without these flags.
            return tokens
        tokens = tokens[number * self.length : (number + 1) * self.length + 1]
        if self.flagged and files.manifest.format != FLAGGED_FORMAT:
            tokens = tokens.copy()
            tokens[1:][tokens[:-1] == end_token] |= DOCUMENT_START
        return tokens

    def count_tokens(self, sample: int) -> int:
        """Return the number of input tokens that a sample takes in a row, without reading its shard."""
        index = self.find_shard(sample)
        records = self._shards[index].records
        return self.length if records is None else int(records.lengths[sample - self._starts[index]])

    def read(self, rows: Sequence[Sequence[int]], width: int) -> npt.NDArray[np.int64]:
        """Join and pad the samples of each row. Return an array of shape (rows, width + 1)."""
        result = np.empty((len(rows), width + 1), dtype=np.int64)
        with progress.phase(Phase.DATA):  # Slow storage counts as data loading, not as a hung step.
            for samples, row in zip(rows, result, strict=True):
                end = 0
                for tokens in map(self.__getitem__, samples):
                    row[end : end + len(tokens)] = tokens
                    end += len(tokens)
                if end <= width:
                    row[end:] = self.end_token | NO_LOSS
                    row[end] |= DOCUMENT_START
        return result

    def find_shard(self, sample: int) -> int:
        """Return the index, counted across all sources, of the shard that contains a sample."""
        return bisect.bisect_right(self._starts, sample) - 1

    def prefetch(self, indices: Sequence[int]) -> None:
        """Request the shards that are read next, most urgent first."""
        requested = [self._shards[index] for index in indices]
        for source in self._sources:
            source.prefetch(self._split, [entry.shard for entry in requested if entry.files is source])


def prefetch_samples(split: TokenSplit, order: SampleOrder, position: int, samples: Sequence[int]) -> None:
    """Request the shards of `samples`, and those that follow a position of the order."""
    upcoming = order.upcoming_shards(position)
    # A batch can extend past the prefetched windows if they are short.
    beyond = [shard for shard in map(split.find_shard, samples) if shard not in upcoming]
    split.prefetch(tuple(dict.fromkeys((*beyond, *upcoming))))
