"""A keyed permutation of [0, size), which shuffles samples without storing their order.

A balanced Feistel network permutes the smallest power of four that is at least `size`. An out-of-range result is permuted again
until it is in range (cycle walking, fewer than four passes on average). A lookup takes constant time and memory and does not
depend on the world size. Reads are sequential, so indices are computed in blocks; a block costs about ten single lookups.
"""

from dataclasses import dataclass
from functools import cached_property

import numpy as np
import numpy.typing as npt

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
        left, right = numbers >> half_bits, numbers & mask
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
