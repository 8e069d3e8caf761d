"""Pure functions that compute which byte ranges of the saved shards form a rank's shard at another world size.

Exporting a model is the special case of resharding its parameters to a world size of 1.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from .layout import Layout, Place, places
from .shard_format import Head, ShardIdentity, ShardLayout, TensorSpec, layout

PARTITIONED = ("parameters", "exp_avg", "exp_avg_sq")
"""These fp32 tensors are partitioned across ranks. In a shard they are named `<kind>.<sub-group index>`."""
BUFFER = "buffer."
"""Tensors whose names start with this prefix are identical on all ranks."""
_ELEMENT_BYTES = 4


class Piece(NamedTuple):
    source: int | None
    """The rank whose saved shard contains these bytes, or None for zero padding."""
    start: int
    """The byte offset in the source shard, counted from the end of its variable-length header."""
    size_bytes: int


@dataclass(frozen=True)
class Plan:
    """Describes how to assemble one rank's shard from a checkpoint that was written at another world size."""

    specs: tuple[TensorSpec, ...]
    pieces: tuple[Piece, ...]
    """The byte ranges to concatenate. Tensors keep the order that they have in the saved shards."""
    accounted: range
    """The new shard inherits the digests of these saved ranks, so that the sum over all ranks stays the same."""

    @property
    def sources(self) -> list[int]:
        """Return the saved ranks whose shard headers are needed to build the new shard."""
        return sorted({piece.source for piece in self.pieces if piece.source is not None} | {*self.accounted})


def nearest(rank: int, world_size: int, saved_world_size: int) -> int:
    """Return a saved rank whose partitions overlap those of `rank` at the new world size."""
    return rank * saved_world_size // world_size


def plan(saved: Head, rank: int, world_size: int, kinds: Sequence[str] = PARTITIONED) -> Plan:
    """Plan the shard of `rank` at a new world size. `saved` can be the header of any shard, since all have the same layout."""
    saved_world = saved.identity.world_size
    ours, theirs = (_by_group(saved.state["layout"], size) for size in (world_size, saved_world))
    specs: list[TensorSpec] = []
    pieces: list[Piece] = []
    for name, spec in saved.specs.items():
        kind, _, number = name.partition(".")
        start = saved.offsets[name] - saved.size_bytes
        if name.startswith(BUFFER):
            specs.append(spec)
            pieces.append(Piece(nearest(rank, world_size, saved_world), start, spec.size_bytes))
        elif kind in kinds:
            group = int(number)
            specs.append(TensorSpec(name, spec.dtype, (sum(place.size for place in ours[group]),)))
            for mine, held in zip(ours[group], theirs[group], strict=True):
                pieces += _partition(mine, held, rank, start)
    first, end = (-(-bound * saved_world // world_size) for bound in (rank, rank + 1))
    return Plan(tuple(specs), tuple(pieces), range(first, end))


def header(made: Plan, rank: int, world_size: int, heads: Mapping[int, Head]) -> ShardLayout:
    """Build the header of a resharded shard from the headers of its source shards.

    Random number generator state belongs to one rank and cannot be resharded, so it is dropped.
    """
    one = next(iter(heads.values()))
    identity = ShardIdentity(checkpoint=one.identity.checkpoint, rank=rank, world_size=world_size)
    state = {
        **one.state,
        "digests": _digests([heads[source].state["digests"] for source in made.accounted]),
        "rng": None,
    }
    return layout(identity, made.specs, state)


def _by_group(groups: Layout, world_size: int) -> list[list[Place]]:
    found: list[list[Place]] = [[] for _ in groups]
    for place in places(groups, world_size):
        found[place.group].append(place)
    return found


def _partition(mine: Place, held: Place, rank: int, start: int) -> Iterator[Piece]:
    """Yield the byte ranges that form a rank's new partition of one parameter. `start` is the sub-group's data offset."""
    wanted = mine.real(rank)
    at = wanted.start
    while at < wanted.stop:
        source, within = divmod(at, held.size)
        end = min(wanted.stop, (source + 1) * held.size)
        yield Piece(source, start + (held.offset + within) * _ELEMENT_BYTES, (end - at) * _ELEMENT_BYTES)
        at = end
    if padding := mine.size - len(wanted):
        yield Piece(None, 0, padding * _ELEMENT_BYTES)


def _digests(each: Sequence[Mapping[str, int]]) -> dict[str, Any]:
    return {kind: sum(digests[kind] for digests in each) % 2**64 for kind in PARTITIONED}
