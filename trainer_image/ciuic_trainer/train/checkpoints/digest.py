"""Computes a digest of sharded tensors that is independent of the sharding.

The digest is the sum, modulo 2^64, of each element's bits weighted by its index and tensor name. Per-rank digests therefore add
up to the global digest, and swapping two elements or tensors changes it.
"""

import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
import torch.distributed

_CHUNK = 1 << 20
_MASK64 = (1 << 64) - 1


@dataclass(frozen=True)
class Piece:
    """Locates a contiguous range of a named tensor inside a flat tensor."""

    name: str
    offset: int
    """The index of the range's first element in the flat tensor."""
    start: int
    """The index of the range's first element in the named tensor."""
    size: int


@torch.no_grad()
def digest(flat: torch.Tensor, pieces: Sequence[Piece]) -> int:
    """Return the 64-bit digest of the given segments of `flat`, an fp32 tensor of shape (elements,)."""
    bits = flat.view(torch.int32)
    places = torch.arange(min(_CHUNK, max((piece.size for piece in pieces), default=0)), device=flat.device)
    sums = []
    for piece in pieces:
        for low in range(0, piece.size, _CHUNK):
            size = min(_CHUNK, piece.size - low)
            chunk = bits[piece.offset + low : piece.offset + low + size].long()
            at_first_place = (piece.start + low + 1) * chunk.sum()
            weighted = at_first_place + chunk.mul_(places[:size]).sum()  # torch.dot has no integer GPU kernel.
            sums.append(weighted * (zlib.crc32(piece.name.encode()) | 1))
    return int(torch.stack(sums).sum().item()) & _MASK64 if sums else 0


def whole(ours: Mapping[str, int], device: torch.device) -> dict[str, int]:
    """Sum per-rank digests into global digests. All ranks must call this with the same keys."""
    totals = torch.tensor([part - (part >> 63 << 64) for part in ours.values()], dtype=torch.int64, device=device)
    torch.distributed.all_reduce(totals)  # Overflow is intended: the digest is modulo 2^64.
    return {name: int(total) & _MASK64 for name, total in zip(ours, totals, strict=True)}
