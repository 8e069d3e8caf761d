"""Computes a digest of sharded tensors that is independent of the sharding.

The digest is the sum, modulo 2^64, of each element's bits weighted by its index and tensor name. Per-rank digests
therefore add up to the global digest, and swapping two elements or tensors changes it.
"""

from __future__ import annotations

import sys
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

_CHUNK = 1 << 20
_ROWS = 256
_COLUMNS = 512
"""On a CPU, a chunk is a matrix of this size, which stays in the cache between passes."""
_MASK64 = (1 << 64) - 1


@dataclass(frozen=True)
class Segment:
    """Locates a contiguous range of a named tensor inside a flat tensor."""

    name: str
    offset: int
    """The index of the range's first element in the flat tensor."""
    start: int
    """The index of the range's first element in the named tensor."""
    size: int


class _Chunk(NamedTuple):
    """Locates a part of a segment that is read at once."""

    offset: int
    size: int
    first_weight: int
    name_factor: int

    def weigh(self, total: int, indexed_total: int) -> int:
        """Return the digest, given the sum of the elements and their sum weighted by the index within the chunk."""
        return self.name_factor * (self.first_weight * total + indexed_total)


def compute_digest(flat: Any, segments: Sequence[Segment]) -> int:
    """Return the 64-bit digest of the given segments of `flat`, a tensor of shape (elements,)."""
    torch: Any = sys.modules["torch"]
    bits = flat.detach().view({1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}[flat.element_size()])
    is_on_cpu = flat.device.type == "cpu"
    step = _ROWS * _COLUMNS if is_on_cpu else _CHUNK
    matrices: list[_Chunk] = []
    others: list[_Chunk] = []
    for segment in segments:
        name_factor = zlib.crc32(segment.name.encode()) | 1
        for low in range(0, segment.size, step):
            chunk = _Chunk(segment.offset + low, min(step, segment.size - low), segment.start + low + 1, name_factor)
            (matrices if is_on_cpu and chunk.size == step else others).append(chunk)
    digest = _digest_elements(bits, others) if others else 0
    if matrices:
        digest += _digest_matrices(bits, matrices)
    return digest & _MASK64


def _digest_elements(bits: Any, chunks: Sequence[_Chunk]) -> int:
    """Multiply each element by its index. This waits for the device only once."""
    torch: Any = sys.modules["torch"]
    indices = torch.arange(max(chunk.size for chunk in chunks), device=bits.device)
    scratch = torch.empty_like(indices)
    sums = []
    for chunk in chunks:
        wide = scratch[: chunk.size].copy_(bits[chunk.offset : chunk.offset + chunk.size])
        sums += [wide.sum(), wide.mul_(indices[: chunk.size]).sum()]  # torch.dot has no integer GPU kernel.
    totals = torch.stack(sums).view(-1, 2).tolist()
    return sum(chunk.weigh(*pair) for chunk, pair in zip(chunks, totals))


def _digest_matrices(bits: Any, chunks: Sequence[_Chunk]) -> int:
    """Multiply only the sums of the rows and columns, because a CPU is slow at products of 64 bits.

    An element's index is that of its row's first element plus that of its column.
    """
    torch: Any = sys.modules["torch"]
    indices = torch.cat([torch.arange(_ROWS, device="cpu") * _COLUMNS, torch.arange(_COLUMNS, device="cpu")])
    sums = torch.empty_like(indices)
    row_sums, column_sums = sums.split([_ROWS, _COLUMNS])
    wide = indices.new_empty(_ROWS * _COLUMNS)
    matrix = wide.view(_ROWS, _COLUMNS)
    digest = 0
    for chunk in chunks:
        wide.copy_(bits[chunk.offset : chunk.offset + chunk.size])
        torch.sum(matrix, 1, out=row_sums)
        torch.sum(matrix, 0, out=column_sums)
        digest += chunk.weigh(row_sums.sum().item(), sums.dot(indices).item())
    return digest
