"""Describes the part of a parameter that this rank holds, in the same way for both engines.

ZeRO-3 gives rank r of n the r-th of n equal parts of each flattened parameter, with or without expert parallelism. A
parameter that ZeRO-3 has not partitioned is its own only part.
"""

import math
from typing import Any, NamedTuple

import torch
import torch.distributed

EXPERT_SLICES_ATTRIBUTE = "ciuic_expert_slices"
"""Under expert parallelism, this parameter attribute holds the number of slices into which the full weight was
split."""


class Partition(NamedTuple):
    full_shape: tuple[int, ...]
    """The shape of the whole parameter, including the experts on other ranks."""
    start: int
    """The index in the flattened parameter at which this rank's part begins."""
    length: int
    """The number of elements in this rank's part, without the padding."""
    values: torch.Tensor
    """The live, flat part. It is padded to the same size on all ranks."""

    @property
    def is_matrix(self) -> bool:
        return len(self.full_shape) > 1


def get_partition(parameter: Any) -> Partition:
    if not hasattr(parameter, "ds_tensor"):
        return Partition(tuple(parameter.shape), 0, parameter.numel(), parameter.data.view(-1))
    first, *rest = parameter.ds_shape
    full_shape = (first * getattr(parameter, EXPERT_SLICES_ATTRIBUTE, 1), *rest)
    size = len(parameter.ds_tensor)
    start = size * torch.distributed.get_rank()
    return Partition(full_shape, start, max(0, min(size, math.prod(full_shape) - start)), parameter.ds_tensor)
