"""Interleaves weighted data sources deterministically, so that a single cursor describes the position in all of them.

Positions are assigned to sources in a repeating, evenly spread pattern that follows the weights. When the weights change, each
source continues from its current position.
"""

from bisect import bisect_left
from collections.abc import Sequence
from functools import lru_cache
from math import gcd

import msgspec


class Mixture(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the weights of the data sources and the position at which they took effect. It is stored in checkpoints."""

    weights: tuple[int, ...] = (1,)
    since: int = msgspec.field(default=0, name="start_cursor")
    """The data cursor at which the current weights took effect."""
    taken: tuple[int, ...] = msgspec.field(default=(0,), name="consumed_per_source")
    """The number of samples consumed from each source before the current weights took effect."""

    def locate(self, place: int) -> tuple[int, int]:
        """Map a global sample position to a source index and a position within that source."""
        pattern = _pattern(self.weights)
        rounds, index = divmod(place - self.since, len(pattern.sources))
        source = pattern.sources[index]
        places = pattern.places[source]
        return source, self.taken[source] + rounds * len(places) + bisect_left(places, index)

    def until(self, place: int) -> tuple[int, ...]:
        """Return the number of samples consumed from each source before a global position."""
        pattern = _pattern(self.weights)
        rounds, index = divmod(place - self.since, len(pattern.sources))
        return tuple(
            taken + rounds * len(places) + bisect_left(places, index)
            for taken, places in zip(self.taken, pattern.places, strict=True)
        )

    def changed(self, weights: Sequence[int], place: int) -> "Mixture":
        """Return a data mixture that uses the given source weights from `position` onward."""
        if tuple(weights) == self.weights:
            return self
        taken = self.until(place) if len(weights) == len(self.weights) else (0,) * len(weights)
        return Mixture(weights=tuple(weights), since=place, taken=taken)


class _Pattern(msgspec.Struct, frozen=True):
    sources: tuple[int, ...]
    places: tuple[tuple[int, ...], ...]
    """The positions that each source occupies in the repeating pattern."""


@lru_cache(maxsize=8)
def _pattern(weights: tuple[int, ...]) -> _Pattern:
    shares = [weight // gcd(*weights) for weight in weights]
    even = sorted(((2 * n + 1) / share, source) for source, share in enumerate(shares) for n in range(share))
    sources = tuple(source for _, source in even)
    places = tuple(tuple(n for n, one in enumerate(sources) if one == source) for source in range(len(weights)))
    return _Pattern(sources, places)
