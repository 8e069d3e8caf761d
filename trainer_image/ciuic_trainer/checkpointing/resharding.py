"""One rank's shard of a checkpoint that another number of ranks wrote: which bytes of which shard it is made of. Pure.

Used by the agent, which reads those bytes, for the restore at another world size, and for the export: its model is the
parameters as a single rank would hold them.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from .layout import Layout, Place, places
from .shard_format import Head, ShardIdentity, ShardLayout, TensorSpec, layout

PARTITIONED = ("parameters", "exp_avg", "exp_avg_sq")
"""Kinds of tensors of which each rank has a part: fp32, `<kind>.<number of the sub-group>`."""
BUFFER = "buffer."
"""Begins the names of tensors that all ranks hold alike."""
_ELEMENT_BYTES = 4


class Piece(NamedTuple):
    source: int | None
    """The rank whose shard has these bytes; None: they are zero."""
    start: int
    """Among the data of that shard: behind its header, whose length is another in each shard."""
    size_bytes: int


@dataclass(frozen=True)
class Plan:
    """For one rank of a world that is not the one which wrote the checkpoint."""

    specs: tuple[TensorSpec, ...]
    pieces: tuple[Piece, ...]
    """The data in order: that of the tensors in the saved shards, as in every shard."""
    accounted: range
    """Ranks whose digests this one answers for, so that those of the new world add up as those of the old one did."""

    @property
    def sources(self) -> list[int]:
        """All ranks of which the header is needed."""
        return sorted({piece.source for piece in self.pieces if piece.source is not None} | {*self.accounted})


def nearest(rank: int, world_size: int, saved_world_size: int) -> int:
    """A rank that holds some of what `rank` needs."""
    return rank * saved_world_size // world_size


def plan(saved: Head, rank: int, world_size: int, kinds: Sequence[str] = PARTITIONED) -> Plan:
    """`saved` is the head of any shard of the checkpoint: all lay out their data alike."""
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
    """The shard's beginning. `heads` has those of `made.sources`.

    Random generators are of one rank: in another world each begins anew, as at the start of an epoch.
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
    """This rank's part of one parameter. `start`: of the sub-group, among the data of each shard."""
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
