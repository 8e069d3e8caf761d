"""Adds up the digests that the ranks have computed with `ciuic.tensor_digest`."""

from __future__ import annotations

from collections.abc import Mapping

import torch
import torch.distributed

_MASK64 = (1 << 64) - 1


def reduce_digests(local_digests: Mapping[str, int], device: torch.device) -> dict[str, int]:
    """Sum per-rank digests into global digests. All ranks must call this with the same keys."""
    totals = torch.tensor(
        [part - (part >> 63 << 64) for part in local_digests.values()], dtype=torch.int64, device=device
    )
    torch.distributed.all_reduce(totals)  # Overflow is intended: the digest is modulo 2^64.
    return {name: int(total) & _MASK64 for name, total in zip(local_digests, totals, strict=True)}
