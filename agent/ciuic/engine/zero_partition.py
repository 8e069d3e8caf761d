"""Determines which elements of a ZeRO-3 parameter this rank holds.

Rank r of n holds the r-th of n equal parts, with or without expert parallelism.
"""

import math

import torch.distributed

from ciuic.engine.adapter import gathered_shape, partition_size

EXPERT_SLICES_ATTRIBUTE = "ciuic_expert_slices"
"""Under expert parallelism, this parameter attribute holds the number of slices into which the full weight was split."""


def full_shape(parameter: torch.nn.Parameter) -> tuple[int, ...]:
    """Return the full shape of a ZeRO-3 parameter, including the experts on other ranks."""
    first, *rest = gathered_shape(parameter)
    return (first * getattr(parameter, EXPERT_SLICES_ATTRIBUTE, 1), *rest)


def partition_range(parameter: torch.nn.Parameter) -> tuple[int, int]:
    """Return the start index and unpadded length of this rank's partition of a flattened parameter."""
    size = partition_size(parameter)
    start = size * torch.distributed.get_rank()
    return start, max(0, min(size, math.prod(full_shape(parameter)) - start))
