"""Computes a digest of sharded tensors that is independent of the sharding.

The digest is the sum, modulo 2^64, of each element's bits weighted by its index and tensor name. Per-rank digests therefore add
up to the global digest, and swapping two elements or tensors changes it.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
import torch.distributed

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


@torch.no_grad()
def compute_digest(flat: torch.Tensor, segments: Sequence[Segment]) -> int:
    """Return the 64-bit digest of the given segments of `flat`, an fp32 tensor of shape (elements,)."""
    bits = flat.view(torch.int32)
    step = _CPU_CHUNK if flat.device.type == "cpu" else _CHUNK
    indices = torch.arange(min(step, max((segment.size for segment in segments), default=0)), device=flat.device)
    scratch = torch.empty_like(indices)
    sums, factors = [], []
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
    return sum(total * factor for total, factor in zip(totals, factors, strict=True)) & _MASK64


def reduce_digests(local_digests: Mapping[str, int], device: torch.device) -> dict[str, int]:
    """Sum per-rank digests into global digests. All ranks must call this with the same keys."""
    totals = torch.tensor(
        [part - (part >> 63 << 64) for part in local_digests.values()], dtype=torch.int64, device=device
    )
    torch.distributed.all_reduce(totals)  # Overflow is intended: the digest is modulo 2^64.
    return {name: int(total) & _MASK64 for name, total in zip(local_digests, totals, strict=True)}
