"""A digest of partitioned tensors that does not depend on how they are partitioned. Used by state.py.

It is a sum modulo 2^64 over all elements of their bits, weighted by place and name: the digests of the ranks add up to
the digest of the whole, and two swapped elements or tensors change it.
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
    """A run of elements of the tensor `name` inside a flat tensor."""

    name: str
    offset: int
    """In the flat tensor."""
    start: int
    """In the named tensor."""
    size: int


@torch.no_grad()
def digest(flat: torch.Tensor, pieces: Sequence[Piece]) -> int:
    """Of the fp32 elements of `flat` that belong to `pieces`."""
    bits = flat.view(torch.int32)
    places = torch.arange(min(_CHUNK, max((piece.size for piece in pieces), default=0)), device=flat.device)
    sums = []
    for piece in pieces:
        for low in range(0, piece.size, _CHUNK):
            size = min(_CHUNK, piece.size - low)
            chunk = bits[piece.offset + low : piece.offset + low + size].long()
            at_first_place = (piece.start + low + 1) * chunk.sum()
            weighted = at_first_place + chunk.mul_(places[:size]).sum()  # torch.dot takes no integers on a GPU
            sums.append(weighted * (zlib.crc32(piece.name.encode()) | 1))
    return int(torch.stack(sums).sum().item()) & _MASK64 if sums else 0


def whole(ours: Mapping[str, int], device: torch.device) -> dict[str, int]:
    """Digests of all ranks' parts together. All ranks call it together, with the same names."""
    totals = torch.tensor([part - (part >> 63 << 64) for part in ours.values()], dtype=torch.int64, device=device)
    torch.distributed.all_reduce(totals)  # wraps around, as the digest does
    return {name: int(total) & _MASK64 for name, total in zip(ours, totals, strict=True)}
