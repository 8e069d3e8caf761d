"""Interleaves weighted data sources deterministically, so that a single cursor describes the position in all of them.

Positions are assigned to sources in a repeating, evenly spread pattern that follows the weights. When the weights
change, each source continues from its current position.
"""

from collections.abc import Sequence
from functools import lru_cache
from math import gcd

import msgspec
import numpy as np
import numpy.typing as npt


class Mixture(msgspec.Struct, frozen=True, kw_only=True):
    """Holds the weights of the data sources and the position at which they took effect. It is stored in checkpoints."""

    weights: tuple[int, ...] = (1,)
    start_cursor: int = 0
    """The data cursor at which the current weights took effect."""
    consumed_per_source: tuple[int, ...] = (0,)
    """The number of samples consumed from each source before the current weights took effect."""

    def locate(self, position: int) -> tuple[int, int]:
        """Map a global sample position to a source index and a position within that source."""
        pattern = _build_pattern(self.weights)
        rounds, index = divmod(position - self.start_cursor, len(pattern.sources))
        source = int(pattern.sources[index])
        positions = pattern.positions[source]
        return source, self.consumed_per_source[source] + rounds * len(positions) + int(positions.searchsorted(index))

    def consumed_before(self, position: int) -> tuple[int, ...]:
        """Return the number of samples consumed from each source before a global position."""
        pattern = _build_pattern(self.weights)
        rounds, index = divmod(position - self.start_cursor, len(pattern.sources))
        return tuple(
            consumed + rounds * len(positions) + int(positions.searchsorted(index))
            for consumed, positions in zip(self.consumed_per_source, pattern.positions, strict=True)
        )

    def with_weights(self, weights: Sequence[int], position: int) -> "Mixture":
        """Return a data mixture that uses the given source weights from `position` onward."""
        if tuple(weights) == self.weights:
            return self
        consumed = (0,) * len(weights)
        if len(weights) == len(self.weights):
            consumed = self.consumed_before(position)
        return Mixture(weights=tuple(weights), start_cursor=position, consumed_per_source=consumed)


class _Pattern(msgspec.Struct, frozen=True):
    sources: npt.NDArray[np.int8]
    positions: tuple[npt.NDArray[np.intp], ...]
    """The positions that each source occupies in the repeating pattern."""


@lru_cache(maxsize=8)
def _build_pattern(weights: tuple[int, ...]) -> _Pattern:
    shares = [weight // gcd(*weights) for weight in weights]
    moments = np.concatenate([(2 * np.arange(share) + 1) / max(1, share) for share in shares])
    owners = np.repeat(np.arange(len(shares), dtype=np.int8), shares)
    sources = owners[np.argsort(moments, kind="stable")]
    return _Pattern(sources, tuple(np.flatnonzero(sources == source) for source in range(len(shares))))
