"""Which source a sample comes from: by arithmetic, so that one cursor over all of them is enough. Used by order.py.

Places are dealt to the sources in a pattern that repeats itself and holds each as often as its weight says, evenly spread.
When the weights change, every source goes on where it is.
"""

from bisect import bisect_left
from collections.abc import Sequence
from functools import lru_cache
from math import gcd

import msgspec


class Mixture(msgspec.Struct, frozen=True, kw_only=True):
    """Kept in checkpoints."""

    weights: tuple[int, ...] = (1,)
    since: int = msgspec.field(default=0, name="start_cursor")
    """The place from which on they hold."""
    taken: tuple[int, ...] = msgspec.field(default=(0,), name="consumed_per_source")
    """Samples of each source before it."""

    def locate(self, place: int) -> tuple[int, int]:
        """The source, and the place in it."""
        pattern = _pattern(self.weights)
        rounds, index = divmod(place - self.since, len(pattern.sources))
        source = pattern.sources[index]
        places = pattern.places[source]
        return source, self.taken[source] + rounds * len(places) + bisect_left(places, index)

    def until(self, place: int) -> tuple[int, ...]:
        """Samples of each source before this place: where it goes on."""
        pattern = _pattern(self.weights)
        rounds, index = divmod(place - self.since, len(pattern.sources))
        return tuple(
            taken + rounds * len(places) + bisect_left(places, index)
            for taken, places in zip(self.taken, pattern.places, strict=True)
        )

    def changed(self, weights: Sequence[int], place: int) -> "Mixture":
        """As it is from this place on."""
        if tuple(weights) == self.weights:
            return self
        taken = self.until(place) if len(weights) == len(self.weights) else (0,) * len(weights)
        return Mixture(weights=tuple(weights), since=place, taken=taken)


class _Pattern(msgspec.Struct, frozen=True):
    sources: tuple[int, ...]
    places: tuple[tuple[int, ...], ...]
    """Of each source."""


@lru_cache(maxsize=8)
def _pattern(weights: tuple[int, ...]) -> _Pattern:
    shares = [weight // gcd(*weights) for weight in weights]
    even = sorted(((2 * n + 1) / share, source) for source, share in enumerate(shares) for n in range(share))
    sources = tuple(source for _, source in even)
    places = tuple(tuple(n for n, one in enumerate(sources) if one == source) for source in range(len(weights)))
    return _Pattern(sources, places)
