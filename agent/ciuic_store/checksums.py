"""Computes a shard's block checksums, and verifies the whole shard, in the same pass that uploads it."""

import zlib
from functools import lru_cache

from ciuic.snapshots.memory_tier import ShardCorrupt
from ciuic_store.backends.memory_reader import MemoryReader, RangeReader

from .manifest import BLOCK_BYTES

_POLYNOMIAL = 0xEDB88320
_ONE = 1 << 31
"""CRC-32 stores polynomials with the constant term in the highest bit."""


class ChecksumReader(RangeReader):
    """Records the CRC-32 of each block that is read. Reads must cover whole blocks.

    If the source differs from its expected checksum, the last read raises ShardCorrupt, so the upload never completes.
    """

    def __init__(self, source: RangeReader) -> None:
        super().__init__(source.size_bytes, source.is_needed)
        self._source = source
        self._expected = source.crc32 if isinstance(source, MemoryReader) else None
        starts = range(0, self.size_bytes, BLOCK_BYTES)
        self._blocks = [range(start, min(start + BLOCK_BYTES, self.size_bytes)) for start in starts]
        self._checksums: dict[int, int] = {}

    def read_range(self, part: range) -> memoryview:
        data = self._source.read_range(part)
        for offset in range(0, len(data), BLOCK_BYTES):
            self._checksums[part.start + offset] = zlib.crc32(data[offset : offset + BLOCK_BYTES])
        if self._expected is not None and len(self._checksums) == len(self._blocks):
            total = 0
            for block in self._blocks:
                total = _multiply(total, _compute_shift(len(block))) ^ self._checksums[block.start]
            if total != self._expected:
                raise ShardCorrupt("it fails its checksum")
        return data

    def finish(self) -> tuple[int, ...]:
        """Return the checksums of all blocks, reading any that the upload did not reach."""
        for block in self._blocks:
            if block.start not in self._checksums:
                self.read_range(block)
        return tuple(self._checksums[block.start] for block in self._blocks)


@lru_cache
def _compute_shift(size_bytes: int) -> int:
    """Return the factor by which appending `size_bytes` bytes multiplies a CRC-32, which is x^(8 * size_bytes)."""
    if not size_bytes:
        return _ONE
    half = _compute_shift(size_bytes // 2)
    return _multiply(_multiply(half, half), _ONE >> 8 * (size_bytes % 2))


def _multiply(left: int, right: int) -> int:
    """Multiply two polynomials modulo the CRC-32 polynomial."""
    product = 0
    for degree in range(32):
        if left & (_ONE >> degree):
            product ^= right
        right = (right >> 1) ^ (_POLYNOMIAL * (right & 1))
    return product
