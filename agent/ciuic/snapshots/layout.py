"""Pure functions that locate a parameter's elements in the shards of a checkpoint.

A shard's `layout` lists the names and shapes of the parameters in each ZeRO-3 sub-group. The flat tensor of a sub-group
concatenates the rank's partitions of these parameters. Each partition is padded to the same length on all ranks.
"""

import math
from collections.abc import Iterator
from typing import Any, NamedTuple

Layout = list[list[Any]]
"""A layout lists `[name, shape]` pairs for each sub-group, for example `[[["model.norm.weight", [64]], ...], ...]`."""


class Partition(NamedTuple):
    """Locates a rank's partition of one parameter in the flat tensor of a ZeRO-3 sub-group."""

    parameter: str
    shape: tuple[int, ...]
    group: int
    offset: int
    size: int
    """The partition has this many elements on every rank, including padding."""

    def element_range(self, rank: int) -> range:
        """Return the range of the flattened parameter's elements that `rank` holds, excluding padding."""
        element_count = math.prod(self.shape)
        return range(min(rank * self.size, element_count), min((rank + 1) * self.size, element_count))


def iter_partitions(layout: Layout, world_size: int) -> Iterator[Partition]:
    """Yield the location of each parameter's partition when the model is sharded over `world_size` ranks."""
    for index, group in enumerate(layout):
        offset = 0
        for name, shape in group:
            size = -(-math.prod(shape) // world_size)
            yield Partition(name, tuple(shape), index, offset, size)
            offset += size
