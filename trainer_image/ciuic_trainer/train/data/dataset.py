"""Token shards and the samples in them. Used by the loop, evaluate.py.

A folder made by tokenize.py holds manifest.json and raw little-endian uint32 shards, which are memory-mapped (shards.py).
Sample i of a split is `length + 1` tokens at a place found by arithmetic, so inputs and next-token targets have `length`
each. Training reads them in the order of order.py.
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
    """Every token is below it."""
    end_token: int
    """Stands between two documents."""
    tokenizer_crc32: int
    shards: tuple[Shard, ...]

    def tokens(self, split: Split) -> int:
        return sum(shard.tokens for shard in self.shards if shard.split == split)

    def digest(self) -> str:
        """Equal for equal tokens: stored in checkpoints, compared when one is restored."""
        return f"{zlib.crc32(msgspec.json.encode(self)):08x}"


def read_manifest(folder: Path) -> Manifest:
    try:
        return parse_manifest((folder / MANIFEST).read_bytes(), str(folder / MANIFEST))
    except OSError as error:
        raise ConfigurationError(
            f"training.data.path: {folder / MANIFEST} cannot be read ({error.strerror});"
            " make the folder with `ciuic-tokenize TEXT... FOLDER`"
        ) from error


def parse_manifest(data: bytes, where: str) -> Manifest:
    try:
        manifest = msgspec.json.decode(data, type=Manifest)
    except msgspec.DecodeError as error:
        raise ConfigurationError(f"training.data.path: {where} is not a token manifest: {error}") from error
    if (manifest.format, manifest.dtype) != (FORMAT, DTYPE):
        raise ConfigurationError(
            f"training.data.path: {where} has format {manifest.format!r} with {manifest.dtype!r} tokens;"
            f" this version reads {FORMAT!r} with {DTYPE!r}: make the folder again with the tokenize command"
        )
    return manifest


class TokenFiles(Protocol):
    """A folder of shards, on a disk or in S3."""

    name: str
    manifest: Manifest

    def tokens(self, shard: Shard) -> Tokens:
        """Waits until they are there."""

    def expect(self, split: Split, shards: Sequence[Shard]) -> None:
        """They are read next, in about this order, and no others of the split."""


def longest_sample(sources: Sequence[TokenFiles], splits: Sequence[Split]) -> int:
    """Tokens, such that each source has a sample in each split."""
    return min(
        max((shard.tokens - 1 for shard in files.manifest.shards if shard.split == split), default=0)
        for files in sources
        for split in splits
    )


class TokenSplit:
    """The samples of one split of all sources, in the order of the text."""

    def __init__(
        self,
        sources: Sequence[TokenFiles],
        split: Split,
        length: int,
        *,
        needed: bool = True,
        progress: ProgressWriter | None = None,
    ) -> None:
        """`needed`: each source must have samples. `progress`: is told of reading, where somebody watches."""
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
        """Samples of each shard of each source."""
        self._ends = list(itertools.accumulate(itertools.chain(*self.sizes)))
        empty = [files for files, sizes in zip(sources, self.sizes, strict=True) if not sizes]
        if needed and empty:
            raise ConfigurationError(
                f"training.data.path: {empty[0].name} has no {split} shard longer than training.sequenceLength ="
                f" {length} tokens; lower sequenceLength or bring more text"
                + (", or turn evaluation off" if split is Split.HELD_OUT else "")
            )

    def __len__(self) -> int:
        return self._ends[-1]

    def __getitem__(self, sample: int) -> Tokens:
        """`length + 1` tokens."""
        number = self.shard(sample)
        start = (sample - (self._ends[number - 1] if number else 0)) * self._length
        files, shard = self._shards[number]
        return files.tokens(shard)[start : start + self._length + 1]

    def read(self, samples: Sequence[int]) -> npt.NDArray[np.int64]:
        """(count, length + 1). How long that takes is up to the storage: no step hangs because of it."""
        with self._progress.within(Phase.DATA) if self._progress is not None else nullcontext():
            return np.array([self[sample] for sample in samples], dtype=np.int64)

    def shard(self, sample: int) -> int:
        """Its number, over all sources."""
        return bisect.bisect_right(self._ends, sample)

    def expect(self, numbers: Sequence[int]) -> None:
        """The shards that are read from now on, the first ones first. No others can be: nobody would bring them."""
        wanted = [self._shards[number] for number in numbers]
        for source in self._sources:
            source.expect(self._split, [shard for files, shard in wanted if files is source])


def batch(split: TokenSplit, order: SampleOrder, first_place: int, count: int) -> npt.NDArray[np.int64]:
    """The samples at places [first_place, first_place + count): (count, length + 1)."""
    samples = [order.sample(place) for place in range(first_place, first_place + count)]
    ahead = order.ahead(first_place)
    beyond = [shard for shard in map(split.shard, samples) if shard not in ahead]  # where a short window ends
    split.expect(tuple(dict.fromkeys((*beyond, *ahead))))
    return split.read(samples)
