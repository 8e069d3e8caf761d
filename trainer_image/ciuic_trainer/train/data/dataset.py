"""Reads fixed-length samples from token shards.

A dataset written by `ciuic-tokenize` consists of manifest.json and raw little-endian uint32 shards. A sample is `length + 1`
consecutive tokens at a computed offset, which gives `length` inputs and `length` next-token targets.
"""

import bisect
import enum
import itertools
import zlib
from collections.abc import Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import Protocol

import msgspec
import numpy as np
import numpy.typing as npt

from ciuic_trainer.ipc.progress import Phase, ProgressWriter
from ciuic_trainer.train.base.errors import ConfigurationError

from .sampler import SampleOrder

FORMAT = "ciuic-tokens-1"
MANIFEST = "manifest.json"
TOKENIZER = "tokenizer.json"
DTYPE = "<u4"

Tokens = npt.NDArray[np.uint32]


class Split(enum.StrEnum):
    TRAIN = "train"
    HELD_OUT = "held-out"


class Shard(msgspec.Struct, frozen=True, kw_only=True):
    file: str
    split: Split
    tokens: int
    crc32: int


class Manifest(msgspec.Struct, frozen=True, kw_only=True):
    format: str
    dtype: str
    vocabulary_size: int
    """Every token ID in the dataset is less than this value."""
    end_token: int
    """The ID of the token that separates documents."""
    tokenizer_crc32: int
    shards: tuple[Shard, ...]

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
    if (manifest.format, manifest.dtype) != (FORMAT, DTYPE):
        raise ConfigurationError(
            f"training.data.path: {location} has format {manifest.format!r} with {manifest.dtype!r} tokens;"
            f" this version requires {FORMAT!r} with {DTYPE!r}; recreate the dataset with `ciuic-tokenize`"
        )
    return manifest


class TokenFiles(Protocol):
    """Provides the token shards of one dataset, from a local directory or an S3 prefix."""

    name: str
    manifest: Manifest

    def tokens(self, shard: Shard) -> Tokens:
        """Return a shard's tokens, of shape (tokens,), blocking until the shard is available."""

    def prefetch(self, split: Split, shards: Sequence[Shard]) -> None:
        """Announce which shards of the split are read next, in approximate order. Its other shards may be released."""


def max_sequence_length(sources: Sequence[TokenFiles], splits: Sequence[Split]) -> int:
    """Return the largest sequence length for which every source has at least one sample in every given split."""
    return min(
        max((shard.tokens - 1 for shard in files.manifest.shards if shard.split == split), default=0)
        for files in sources
        for split in splits
    )


class TokenSplit:
    """Indexes the training or held-out samples of all data sources, without shuffling."""

    def __init__(
        self,
        sources: Sequence[TokenFiles],
        split: Split,
        length: int,
        *,
        required: bool = True,
        progress: ProgressWriter | None = None,
    ) -> None:
        """Index the samples of `length` tokens. If `required`, a source without samples raises ConfigurationError."""
        self._progress = progress
        self._sources = sources
        self._split = split
        self._length = length
        self._shards = [
            (files, shard)
            for files in sources
            for shard in files.manifest.shards
            if shard.split == split and shard.tokens > length
        ]
        self.sizes = tuple(
            tuple((shard.tokens - 1) // length for owner, shard in self._shards if owner is files) for files in sources
        )
        """The number of samples in each shard, indexed by source and then by shard."""
        self._ends = list(itertools.accumulate(itertools.chain(*self.sizes)))
        empty = [files for files, sizes in zip(sources, self.sizes, strict=True) if not sizes]
        if required and empty:
            raise ConfigurationError(
                f"training.data.path: {empty[0].name} has no {split} shard longer than training.sequenceLength ="
                f" {length} tokens; lower sequenceLength or add more text"
                + (", or turn evaluation off" if split is Split.HELD_OUT else "")
            )

    def __len__(self) -> int:
        return self._ends[-1]

    def __getitem__(self, sample: int) -> Tokens:
        """Return the tokens of one sample, of shape (length + 1,)."""
        index = self.find_shard(sample)
        start = (sample - (self._ends[index - 1] if index else 0)) * self._length
        files, shard = self._shards[index]
        return files.tokens(shard)[start : start + self._length + 1]

    def read(self, samples: Sequence[int]) -> npt.NDArray[np.int64]:
        """Read samples into an array of shape (samples, length + 1). Slow storage counts as data loading, not as a hung step."""
        with self._progress.within(Phase.DATA) if self._progress is not None else nullcontext():
            return np.array([self[sample] for sample in samples], dtype=np.int64)

    def find_shard(self, sample: int) -> int:
        """Return the index, counted across all sources, of the shard that contains a sample."""
        return bisect.bisect_right(self._ends, sample)

    def prefetch(self, indices: Sequence[int]) -> None:
        """Request the shards that are read next, most urgent first. Only requested shards are downloaded and can be read."""
        requested = [self._shards[index] for index in indices]
        for source in self._sources:
            source.prefetch(self._split, [shard for files, shard in requested if files is source])


def read_batch(split: TokenSplit, order: SampleOrder, first_position: int, count: int) -> npt.NDArray[np.int64]:
    """Read `count` consecutive samples of the shuffled order into an array of shape (count, length + 1)."""
    samples = [order.sample(position) for position in range(first_position, first_position + count)]
    upcoming = order.upcoming_shards(first_position)
    # A batch can extend past the prefetched windows if they are short.
    beyond = [shard for shard in map(split.find_shard, samples) if shard not in upcoming]
    split.prefetch(tuple(dict.fromkeys((*beyond, *upcoming))))
    return split.read(samples)
