"""Pure functions that locate a parameter's elements in the shards of a checkpoint.

A shard's `layout` lists the names and shapes of the parameters in each ZeRO-3 sub-group. The flat tensor of a sub-group
concatenates the rank's partitions of these parameters. Each partition is padded to the same length on all ranks.
"""

import math
from collections.abc import Iterator
from typing import Any, NamedTuple

Layout = list[list[Any]]
"""A layout lists `[name, shape]` pairs for each sub-group, for example `[[["model.norm.weight", [64]], ...], ...]`."""


class Place(NamedTuple):
    """Locates a rank's partition of one parameter in the flat tensor of a ZeRO-3 sub-group."""

    parameter: str
    shape: tuple[int, ...]
    group: int
    offset: int
    size: int
    """The partition has this many elements on every rank, including padding."""

    def real(self, rank: int) -> range:
        """Return the range of the flattened parameter's elements that `rank` holds, excluding padding."""
        whole = math.prod(self.shape)
        return range(min(rank * self.size, whole), min((rank + 1) * self.size, whole))


def places(layout: Layout, world_size: int) -> Iterator[Place]:
    """Yield the location of each parameter's partition when the model is sharded over `world_size` ranks."""
    for number, group in enumerate(layout):
        offset = 0
        for name, shape in group:
            size = -(-math.prod(shape) // world_size)
            yield Place(name, tuple(shape), number, offset, size)
            offset += size
