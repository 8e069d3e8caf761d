"""Where a parameter's elements lie in the shards of a checkpoint. Pure; used by the trainer's `state` and by `resharding`.

A shard's `layout` lists, for each sub-group of ZeRO-3, its parameters in order with their shapes. The flat tensor of a
sub-group is the rank's parts of its parameters one behind the other, each padded to equal length on all ranks.
"""

import math
from collections.abc import Iterator
from typing import Any, NamedTuple

Layout = list[list[Any]]
"""`[[["model.norm.weight", [64]], ...], ...]`"""


class Place(NamedTuple):
    """Of one parameter's partition in the flat tensor of a sub-group."""

    parameter: str
    shape: tuple[int, ...]
    group: int
    offset: int
    size: int
    """Elements, padding included: equal on all ranks."""

    def real(self, rank: int) -> range:
        """Which elements of the parameter a rank holds; what is behind them is padding."""
        whole = math.prod(self.shape)
        return range(min(rank * self.size, whole), min((rank + 1) * self.size, whole))


def places(layout: Layout, world_size: int) -> Iterator[Place]:
    for number, group in enumerate(layout):
        offset = 0
        for name, shape in group:
            size = -(-math.prod(shape) // world_size)
            yield Place(name, tuple(shape), number, offset, size)
            offset += size
