"""Computes the shuffled order of samples, so that the only state is the number of samples consumed.

Each epoch groups the shards into windows and shuffles the samples within each window. At most two windows need to be on
the node's disk at a time. A window has one random shard from each of 32 consecutive parts of the dataset, so all
windows have a similar mix even if the input is sorted. Checkpoints store only a cursor, so any change to the order
needs a new ORDER_VERSION.

A keyed permutation of [0, size) shuffles samples without storing their order.
A balanced Feistel network permutes the smallest power of four that is at least `size`. An out-of-range result is
permuted again until it is in range (cycle walking, fewer than four passes on average). A lookup takes constant time and
memory and does not depend on the world size. Reads are sequential, so indices are computed in blocks; a block costs
about ten single lookups.
"""

import itertools
from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Final

import numpy as np
import numpy.typing as npt

from ciuic_trainer.data.mixture import Mixture

_ROUNDS = 6
_BLOCK_SIZE = 1024
_MASK64 = (1 << 64) - 1

Numbers = npt.NDArray[np.uint64]


@dataclass(frozen=True)
class Permutation:
    size: int
    key: int

    def __call__(self, index: int) -> int:
        if not 0 <= index < self.size:
            raise IndexError(f"{index} is not in [0, {self.size})")
        block, offset = divmod(index, _BLOCK_SIZE)
        if block not in self._block_cache:
            self._block_cache.clear()
            self._block_cache[block] = self._permute_range(
                block * _BLOCK_SIZE, min((block + 1) * _BLOCK_SIZE, self.size)
            )
        return self._block_cache[block][offset]

    @cached_property
    def _block_cache(self) -> dict[int, list[int]]:
        """Cache the most recently used block of permuted indices."""
        return {}

    @cached_property
    def _keys(self) -> Numbers:
        """Derive one key for each Feistel round."""
        return _mix(np.array([(self.key + number) & _MASK64 for number in range(_ROUNDS)], dtype=np.uint64))

    def _permute_range(self, first: int, end: int) -> list[int]:
        half_bits = np.uint64(max(1, ((self.size - 1).bit_length() + 1) // 2))
        numbers = self._feistel(np.arange(first, end, dtype=np.uint64), half_bits)
        while (outside := numbers >= self.size).any():
            numbers[outside] = self._feistel(numbers[outside], half_bits)
        indices: list[int] = numbers.tolist()
        return indices

    def _feistel(self, numbers: Numbers, half_bits: np.uint64) -> Numbers:
        mask = (np.uint64(1) << half_bits) - np.uint64(1)
        left = numbers >> half_bits
        right = numbers & mask
        for key in self._keys:
            left, right = right, left ^ (_mix(right ^ key) & mask)
        return left << half_bits | right


def shuffle_rows(rows: int, columns: int, key: int) -> Numbers:
    """Arrange the numbers from 0 in an array of shape (rows, columns), and shuffle each row independently."""
    numbers = np.arange(rows * columns, dtype=np.uint64).reshape(rows, columns)
    sort_keys = _mix(numbers ^ _mix(np.array([key & _MASK64], dtype=np.uint64)))
    return np.take_along_axis(numbers, np.argsort(sort_keys, axis=1), axis=1)


def _mix(values: Numbers) -> Numbers:
    """The finalizer of splitmix64: every input bit changes every output bit with probability one half."""
    values = values + np.uint64(0x9E3779B97F4A7C15)
    values = (values ^ values >> np.uint64(30)) * np.uint64(0xBF58476D1CE4E5B9)
    values = (values ^ values >> np.uint64(27)) * np.uint64(0x94D049BB133111EB)
    return values ^ values >> np.uint64(31)


ORDER_VERSION: Final = 3
WINDOW_SHARDS = 32
"""The number of shards in a shuffle window, shared among all sources. Each source gets at least a quarter of them."""
_STRIDE = 0x9E3779B97F4A7C15
"""This stride prevents collisions between the shuffle keys of different windows and epochs."""


@dataclass(frozen=True)
class Window:
    """Describes a group of shards whose samples are shuffled together."""

    first: int
    """The position of the window's first sample within the epoch."""
    shards: tuple[int, ...]
    ends: tuple[int, ...]
    """The cumulative sample count at the end of each shard."""
    permutation: Permutation


class SourceSampler:
    """Shuffles the samples of one data source, differently in each epoch."""

    def __init__(self, sizes: Sequence[int], seed: int, sources: int = 1) -> None:
        """Create a sampler for shards whose sample counts are `sizes`, as one of `sources` data sources."""
        self._window_shards = WINDOW_SHARDS // min(sources, 4)
        self._sizes = sizes
        self._starts = (0, *itertools.accumulate(sizes))
        self._seed = seed
        self._epochs: dict[int, tuple[Window, ...]] = {}
        self.size = self._starts[-1]
        self.shards = len(sizes)

    def sample(self, epoch: int, index: int) -> int:
        window = self.windows(epoch)[self._window_index(epoch, index)]
        position = window.permutation(index - window.first)
        shard = bisect_right(window.ends, position)
        if shard > 0:
            position -= window.ends[shard - 1]
        return self._starts[window.shards[shard]] + position

    def upcoming_shards(self, epoch: int, index: int) -> tuple[tuple[int, ...], tuple[int, ...]]:
        """Return the shards of the shuffle window that contains `index`, and those of the next window."""
        number = self._window_index(epoch, index)
        windows = self.windows(epoch)
        if number + 1 < len(windows):
            return windows[number].shards, windows[number + 1].shards
        return windows[number].shards, self.windows(epoch + 1)[0].shards

    def windows(self, epoch: int) -> tuple[Window, ...]:
        if epoch not in self._epochs:
            self._epochs = {known: self._epochs[known] for known in self._epochs if abs(known - epoch) == 1}
            self._epochs[epoch] = tuple(self._build_windows(epoch))
        return self._epochs[epoch]

    def _window_index(self, epoch: int, index: int) -> int:
        return bisect_right(self.windows(epoch), index, key=lambda window: window.first) - 1

    def _build_windows(self, epoch: int) -> list[Window]:
        key = self._seed << 32 | epoch
        windows = []
        first = 0
        for number, shards in enumerate(self._group_shards(key)):
            ends = tuple(itertools.accumulate(self._sizes[shard] for shard in shards))
            windows.append(Window(first, tuple(shards), ends, Permutation(ends[-1], key + number * _STRIDE)))
            first += ends[-1]
        return windows

    def _group_shards(self, key: int) -> list[list[int]]:
        """Return the sorted shard indices of each window."""
        total = self.shards
        width = self._window_shards
        # Each row is one part of the dataset, and each column is a window. The last rows may be incomplete.
        grid = shuffle_rows(rows=width, columns=-(-total // width), key=key)
        return [column[column < total].tolist() for column in grid.T]


@dataclass(frozen=True)
class SampleOrder:
    """Maps each position of the endless training stream to a sample of one of the data sources."""

    samplers: tuple[SourceSampler, ...]
    """There is one sampler per source. Sample indices run consecutively across the sources."""
    mixture: Mixture
    excluded_samples: frozenset[int] = frozenset()
    """These samples are never used. The next usable sample of the epoch replaces each of them."""
    prefetch_next_window: bool = True
    """Whether to prefetch the shards of the next shuffle window as well as the current one."""

    @cached_property
    def _starts(self) -> tuple[int, ...]:
        """Return the first sample index of each source, followed by the total sample count."""
        return tuple(itertools.accumulate((sampler.size for sampler in self.samplers), initial=0))

    @property
    def size(self) -> int:
        return self._starts[-1]

    def epoch(self, position: int) -> int:
        """Return the epoch of a position. An epoch is as long as all sources together, regardless of their weights."""
        return position // self.size

    def sample(self, position: int) -> int:
        source, position = self.mixture.locate(position)
        sampler = self.samplers[source]
        offset = self._starts[source]
        epoch, index = divmod(position, sampler.size)
        for _ in range(sampler.size):
            sample = offset + sampler.sample(epoch, index)
            if sample not in self.excluded_samples:
                break
            index = (index + 1) % sampler.size
        return sample

    def upcoming_shards(self, position: int) -> tuple[int, ...]:
        """Return the shards to prefetch at a position, most urgent first. Shard indices run across all sources."""
        current: list[int] = []
        upcoming: list[int] = []
        offset = 0
        for sampler, weight, consumed in zip(
            self.samplers, self.mixture.weights, self.mixture.consumed_before(position), strict=True
        ):
            if weight:
                first, second = sampler.upcoming_shards(*divmod(consumed, sampler.size))
                current += [offset + shard for shard in first]
                upcoming += [offset + shard for shard in second]
            offset += sampler.shards
        if self.prefetch_next_window:
            current += upcoming
        return tuple(dict.fromkeys(current))


def build_sample_order(sizes: Sequence[Sequence[int]], seed: int, mixture: Mixture) -> SampleOrder:
    """Build the shuffled sample order. `sizes[source][shard]` is the number of samples in a shard."""
    return SampleOrder(tuple(SourceSampler(shard_sizes, seed, len(sizes)) for shard_sizes in sizes), mixture)
