"""Computes the shuffled order of samples, so that the only state is the number of samples consumed.

Each epoch shuffles the shards by seed and epoch, groups them into windows and shuffles the samples within each window. At most
two windows need to be on the node's disk at a time.
"""

import itertools
from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

from .mixture import Mixture
from .permutation import Permutation

WINDOW_SHARDS = 8
"""The number of shards in a shuffle window, shared among all sources. Each source gets at least two."""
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


class Walk:
    """Shuffles the samples of one data source, differently in each epoch."""

    def __init__(self, sizes: Sequence[int], seed: int, window_shards: int = WINDOW_SHARDS) -> None:
        """Create a sampler for shards whose sample counts are `sizes`."""
        self._window_shards = window_shards
        self._sizes = sizes
        self._starts = (0, *itertools.accumulate(sizes))
        self._seed = seed
        self._epochs: dict[int, tuple[Window, ...]] = {}
        self.size = self._starts[-1]
        self.shards = len(sizes)

    def sample(self, epoch: int, index: int) -> int:
        window = self.windows(epoch)[self._number(epoch, index)]
        place = window.permutation(index - window.first)
        shard = bisect_right(window.ends, place)
        return self._starts[window.shards[shard]] + place - (window.ends[shard - 1] if shard else 0)

    def ahead(self, epoch: int, index: int) -> tuple[tuple[int, ...], tuple[int, ...]]:
        """Return the shards of the shuffle window that contains `index`, and those of the next window."""
        number = self._number(epoch, index)
        windows = self.windows(epoch)
        after = windows[number + 1] if number + 1 < len(windows) else self.windows(epoch + 1)[0]
        return windows[number].shards, after.shards

    def windows(self, epoch: int) -> tuple[Window, ...]:
        if epoch not in self._epochs:
            self._epochs = {known: self._epochs[known] for known in self._epochs if abs(known - epoch) == 1}
            self._epochs[epoch] = tuple(self._cut(epoch))
        return self._epochs[epoch]

    def _number(self, epoch: int, index: int) -> int:
        return bisect_right(self.windows(epoch), index, key=lambda window: window.first) - 1

    def _cut(self, epoch: int) -> list[Window]:
        key = self._seed << 32 | epoch
        order = Permutation(len(self._sizes), key)
        windows, first = [], 0
        for number, start in enumerate(range(0, len(self._sizes), self._window_shards)):
            shards = sorted(order(n) for n in range(start, min(start + self._window_shards, len(self._sizes))))
            ends = tuple(itertools.accumulate(self._sizes[shard] for shard in shards))
            windows.append(Window(first, tuple(shards), ends, Permutation(ends[-1], key + number * _STRIDE)))
            first += ends[-1]
        return windows


@dataclass(frozen=True)
class SampleOrder:
    """Maps each position of the endless training stream to a sample of one of the data sources."""

    walks: tuple[Walk, ...]
    """There is one sampler per source. Sample indices run consecutively across the sources."""
    mixture: Mixture
    blacklist: frozenset[int] = frozenset()
    """These samples are never used. The next usable sample of the epoch replaces each of them."""
    reads_on: bool = True
    """Whether to prefetch the shards of the next shuffle window as well as the current one."""

    @cached_property
    def _starts(self) -> tuple[int, ...]:
        """Return the first sample index of each source, followed by the total sample count."""
        return tuple(itertools.accumulate((walk.size for walk in self.walks), initial=0))

    @property
    def size(self) -> int:
        return self._starts[-1]

    def epoch(self, place: int) -> int:
        """Return the epoch of a position. An epoch is as long as all sources together, regardless of their weights."""
        return place // self.size

    def sample(self, place: int) -> int:
        source, place = self.mixture.locate(place)
        walk, before = self.walks[source], self._starts[source]
        epoch, index = divmod(place, walk.size)
        for _ in range(walk.size):
            sample = before + walk.sample(epoch, index)
            if sample not in self.blacklist:
                break
            index = (index + 1) % walk.size
        return sample

    def ahead(self, place: int) -> tuple[int, ...]:
        """Return the shards to prefetch at a position, most urgent first. Shard indices run across all sources."""
        now: list[int] = []
        then: list[int] = []
        before = 0
        for walk, weight, taken in zip(self.walks, self.mixture.weights, self.mixture.until(place), strict=True):
            if weight:
                first, second = walk.ahead(*divmod(taken, walk.size))
                now += [before + shard for shard in first]
                then += [before + shard for shard in second]
            before += walk.shards
        return tuple(dict.fromkeys(now + then if self.reads_on else now))


def sample_order(sizes: Sequence[Sequence[int]], seed: int, mixture: Mixture) -> SampleOrder:
    """Build the shuffled sample order. `sizes[source][shard]` is the number of samples in a shard."""
    window_shards = max(2, WINDOW_SHARDS // len(sizes))
    return SampleOrder(tuple(Walk(one, seed, window_shards) for one in sizes), mixture)
