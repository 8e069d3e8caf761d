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
    indices = torch.arange(min(_CHUNK, max((segment.size for segment in segments), default=0)), device=flat.device)
    sums = []
    for segment in segments:
        for low in range(0, segment.size, _CHUNK):
            size = min(_CHUNK, segment.size - low)
            chunk = bits[segment.offset + low : segment.offset + low + size].long()
            offset_term = (segment.start + low + 1) * chunk.sum()
            weighted = offset_term + chunk.mul_(indices[:size]).sum()  # torch.dot has no integer GPU kernel.
            sums.append(weighted * (zlib.crc32(segment.name.encode()) | 1))
    return int(torch.stack(sums).sum().item()) & _MASK64 if sums else 0


def reduce_digests(local_digests: Mapping[str, int], device: torch.device) -> dict[str, int]:
    """Sum per-rank digests into global digests. All ranks must call this with the same keys."""
    totals = torch.tensor(
        [part - (part >> 63 << 64) for part in local_digests.values()], dtype=torch.int64, device=device
    )
    torch.distributed.all_reduce(totals)  # Overflow is intended: the digest is modulo 2^64.
    return {name: int(total) & _MASK64 for name, total in zip(local_digests, totals)}
