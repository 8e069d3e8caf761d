"""In which order samples are read: arithmetic, so that the only state is how many were consumed. Used by data.py, the loop.

An epoch walks through the shards in an order keyed by seed and epoch. Some of them at a time make a window, whose samples
are read in an order of their own: so no more than two windows need to be on the node's disk, wherever the data lies.
"""

import itertools
from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

from .mixture import Mixture
from .permutation import Permutation

WINDOW_SHARDS = 8
"""Of all sources together, but at least two of each."""
_STRIDE = 0x9E3779B97F4A7C15
"""Keeps the keys of windows and epochs apart."""


@dataclass(frozen=True)
class Window:
    first: int
    """Its place in the epoch."""
    shards: tuple[int, ...]
    ends: tuple[int, ...]
    """Samples up to the end of each shard."""
    permutation: Permutation


class Walk:
    """Through the shards of a split, epoch after epoch."""

    def __init__(self, sizes: Sequence[int], seed: int, window_shards: int = WINDOW_SHARDS) -> None:
        """`sizes`: samples of each shard."""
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
        """The shards of the window that this place is in, and of the one after it."""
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
    """Which sample stands at a place of an endless run through all sources."""

    walks: tuple[Walk, ...]
    """Of each source; their samples are numbered one source after the other."""
    mixture: Mixture
    blacklist: frozenset[int] = frozenset()
    """Samples that are not used; at their places stands the next one of the epoch that is."""
    reads_on: bool = True
    """Beyond the window that it begins in."""

    @cached_property
    def _starts(self) -> tuple[int, ...]:
        """Samples of all sources before each one, and at last of all."""
        return tuple(itertools.accumulate((walk.size for walk in self.walks), initial=0))

    @property
    def size(self) -> int:
        return self._starts[-1]

    def epoch(self, place: int) -> int:
        """As many samples as there are make one, whichever they were."""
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
        """Shards that are read from this place on, the first ones first; numbered like the samples."""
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
    """`sizes`: samples of each shard of each source."""
    window_shards = max(2, WINDOW_SHARDS // len(sizes))
    return SampleOrder(tuple(Walk(one, seed, window_shards) for one in sizes), mixture)
