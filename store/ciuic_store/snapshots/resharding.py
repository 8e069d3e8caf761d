"""Pure functions that compute which byte ranges of the saved shards form a rank's shard at another world size.

Exporting a model is the special case of resharding its parameters to a world size of 1.

A shard's `layout` lists the names and shapes of the parameters in each ZeRO-3 sub-group. The flat tensor of a sub-group
concatenates the rank's partitions of these parameters. Each partition is padded to the same length on all ranks.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from ciuic_store.snapshots.shard_format import ShardHeader, ShardIdentity, ShardLayout, TensorSpec, build_layout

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


class Copy(NamedTuple):
    """A range of elements that is contiguous both in a saved flat tensor and in a flat tensor of the engine."""

    source_group: int
    source_offset: int
    target_group: int
    target_offset: int
    size: int


def plan_copies(saved: Layout, current: Layout, world_size: int) -> list[Copy]:
    """Return the fewest copies that load a shard into an engine with the same parameters in any grouping."""
    targets = {partition.parameter: partition for partition in iter_partitions(current, world_size)}
    copies: list[Copy] = []
    expected_start = None
    for source in iter_partitions(saved, world_size):
        target = targets[source.parameter]
        if (source.group, source.offset, target.group, target.offset) == expected_start:
            copies[-1] = copies[-1]._replace(size=copies[-1].size + source.size)
        else:
            copies.append(Copy(source.group, source.offset, target.group, target.offset, source.size))
        expected_start = (source.group, source.offset + source.size, target.group, target.offset + source.size)
    return copies


PARTITIONED = ("parameters", "exp_avg", "exp_avg_sq")
"""These fp32 tensors are partitioned across ranks. In a shard they are named `<kind>.<sub-group index>`."""
BUFFER_PREFIX = "buffer."
"""Tensors whose names start with this prefix are identical on all ranks."""
_ELEMENT_BYTES = 4


class SourceRange(NamedTuple):
    source: int | None
    """The rank whose saved shard contains these bytes, or None for zero padding."""
    start: int
    """The byte offset in the source shard, counted from the end of its variable-length header."""
    size_bytes: int


@dataclass(frozen=True)
class ReshardPlan:
    """Describes how to assemble one rank's shard from a checkpoint that was written at another world size."""

    specs: tuple[TensorSpec, ...]
    pieces: tuple[SourceRange, ...]
    """The byte ranges to concatenate. Tensors keep the order that they have in the saved shards."""
    digest_ranks: range
    """The new shard inherits the digests of these saved ranks, so that the sum over all ranks stays the same."""

    @property
    def sources(self) -> list[int]:
        """Return the saved ranks whose shard headers are needed to build the new shard."""
        return sorted({piece.source for piece in self.pieces if piece.source is not None} | {*self.digest_ranks})


def find_nearest_rank(rank: int, world_size: int, saved_world_size: int) -> int:
    """Return a saved rank whose partitions overlap those of `rank` at the new world size."""
    return rank * saved_world_size // world_size


def plan_reshard(saved: ShardHeader, rank: int, world_size: int, kinds: Sequence[str] = PARTITIONED) -> ReshardPlan:
    """Plan the shard of `rank` at a new world size.

    `saved` can be the header of any shard, since all have the same layout.
    """
    saved_world = saved.identity.world_size
    new_groups, saved_groups = (_group_partitions(saved.state["layout"], size) for size in (world_size, saved_world))
    specs: list[TensorSpec] = []
    pieces: list[SourceRange] = []
    for name, spec in saved.specs.items():
        kind, _, number = name.partition(".")
        start = saved.offsets[name] - saved.size_bytes
        if name.startswith(BUFFER_PREFIX):
            specs.append(spec)
            pieces.append(SourceRange(find_nearest_rank(rank, world_size, saved_world), start, spec.size_bytes))
        elif kind in kinds:
            group = int(number)
            specs.append(TensorSpec(name, spec.dtype, (sum(partition.size for partition in new_groups[group]),)))
            for new_partition, saved_partition in zip(new_groups[group], saved_groups[group], strict=True):
                pieces += _iter_source_ranges(new_partition, saved_partition, rank, start)
    first, end = (-(-bound * saved_world // world_size) for bound in (rank, rank + 1))
    return ReshardPlan(tuple(specs), tuple(pieces), range(first, end))


def build_header(
    reshard_plan: ReshardPlan, rank: int, world_size: int, headers: Mapping[int, ShardHeader]
) -> ShardLayout:
    """Build the header of a resharded shard from the headers of its source shards.

    Random number generator state belongs to one rank and cannot be resharded, so it is dropped.
    """
    reference = next(iter(headers.values()))
    identity = ShardIdentity(checkpoint=reference.identity.checkpoint, rank=rank, world_size=world_size)
    state = {
        **reference.state,
        "digests": _sum_digests([headers[source].state["digests"] for source in reshard_plan.digest_ranks]),
        "rng": None,
    }
    return build_layout(identity, reshard_plan.specs, state)


def _group_partitions(groups: Layout, world_size: int) -> list[list[Partition]]:
    grouped: list[list[Partition]] = [[] for _ in groups]
    for partition in iter_partitions(groups, world_size):
        grouped[partition.group].append(partition)
    return grouped


def _iter_source_ranges(
    new_partition: Partition, saved_partition: Partition, rank: int, start: int
) -> Iterator[SourceRange]:
    """Yield the byte ranges that form a rank's new partition of one parameter.

    `start` is the sub-group's data offset.
    """
    elements = new_partition.element_range(rank)
    position = elements.start
    while position < elements.stop:
        source, within = divmod(position, saved_partition.size)
        end = min(elements.stop, (source + 1) * saved_partition.size)
        yield SourceRange(
            source, start + (saved_partition.offset + within) * _ELEMENT_BYTES, (end - position) * _ELEMENT_BYTES
        )
        position = end
    if padding := new_partition.size - len(elements):
        yield SourceRange(None, 0, padding * _ELEMENT_BYTES)


def _sum_digests(per_rank: Sequence[Mapping[str, int]]) -> dict[str, Any]:
    return {kind: sum(digests[kind] for digests in per_rank) % 2**64 for kind in PARTITIONED}
