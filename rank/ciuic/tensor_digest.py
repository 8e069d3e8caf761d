"""Computes a digest of sharded tensors that is independent of the sharding.

The digest is the sum, modulo 2^64, of each element's bits weighted by its index and tensor name. Per-rank digests
therefore add up to the global digest, and swapping two elements or tensors changes it.
"""

from __future__ import annotations

import sys
import zlib
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

_CHUNK = 1 << 20
_CPU_CHUNK = 1 << 17
"""On a CPU, chunks of this many elements stay in the cache between passes."""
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


def compute_digest(flat: Any, segments: Sequence[Segment]) -> int:
    """Return the 64-bit digest of the given segments of `flat`, a tensor of shape (elements,)."""
    torch: Any = sys.modules["torch"]
    bits = flat.detach().view({1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}[flat.element_size()])
    step = _CPU_CHUNK if flat.device.type == "cpu" else _CHUNK
    indices = torch.arange(min(step, max((segment.size for segment in segments), default=0)), device=flat.device)
    scratch = torch.empty_like(indices)
    sums = []
    factors = []
    for segment in segments:
        name_factor = zlib.crc32(segment.name.encode()) | 1
        for low in range(0, segment.size, step):
            size = min(step, segment.size - low)
            chunk = scratch[:size].copy_(bits[segment.offset + low : segment.offset + low + size])
            sums += [chunk.sum(), chunk.mul_(indices[:size]).sum()]  # torch.dot has no integer GPU kernel.
            factors += [name_factor * (segment.start + low + 1), name_factor]
    if not sums:
        return 0
    totals: list[int] = torch.stack(sums).tolist()
    return sum(total * factor for total, factor in zip(totals, factors)) & _MASK64
