"""Which elements of a parameter this rank keeps. Used wherever values are written to or read from ZeRO-3's partitions.

Rank r of n has the r-th of n equal parts, whether all ranks share the parameter or, with expert parallelism, only those that
hold the same experts.
"""

import math

import torch.distributed

from ciuic_trainer.train.engine.adapter import gathered_shape, partition_size

RUNS = "ciuic_runs"
"""Attribute of a parameter that is one of so many equal runs of a whole one (expert_parallel.py)."""


def whole_shape(parameter: torch.nn.Parameter) -> tuple[int, ...]:
    """Of a ZeRO-3 parameter, over all ranks."""
    first, *rest = gathered_shape(parameter)
    return (first * getattr(parameter, RUNS, 1), *rest)


def partition(parameter: torch.nn.Parameter) -> tuple[int, int]:
    """The first element on this rank, and how many it has without padding."""
    size = partition_size(parameter)
    start = size * torch.distributed.get_rank()
    return start, max(0, min(size, math.prod(whole_shape(parameter)) - start))
