"""Computes the CRC-32 of a shard from the checksums of its blocks, so that the blocks can be read in parallel."""

from __future__ import annotations

from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import lru_cache

from ciuic.system.cgroup_cpu import count_usable_cpus

try:
    from zlib_ng.zlib_ng import crc32 as crc32
except ImportError:  # Only the agent has this faster implementation of the same checksum.
    from zlib import crc32 as crc32

CHUNK_BYTES = 32 * 1024**2
MAX_THREADS = 8
"""The ranks of a pod are verified at the same time, and memory bandwidth limits them together."""

_POLYNOMIAL = 0xEDB88320
_ONE = 1 << 31
"""CRC-32 stores polynomials with the constant term in the highest bit."""


def compute_crc32(data: memoryview) -> int:
    """Return the same value as `zlib.crc32` for a flat view of bytes, using several threads."""
    chunks = [data[start : start + CHUNK_BYTES] for start in range(0, len(data), CHUNK_BYTES)]
    if len(chunks) < 2:
        return crc32(data)
    with ThreadPoolExecutor(min(MAX_THREADS, count_usable_cpus()), "checksum") as threads:
        return combine_crc32s(zip(threads.map(crc32, chunks), map(len, chunks), strict=True))


def combine_crc32s(blocks: Iterable[tuple[int, int]]) -> int:
    """Return the CRC-32 of consecutive blocks, given the CRC-32 and the size in bytes of each."""
    total = 0
    for block_crc32, size_bytes in blocks:
        total = _multiply(total, _compute_shift(size_bytes)) ^ block_crc32
    return total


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
