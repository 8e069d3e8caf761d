"""Lets each rank save its shards with `torch.distributed.checkpoint` (DCP) without a plan for the whole job.

Usually one rank collects and checks the shards of all ranks, which takes longer than writing them. In a *rank-local*
save, each rank describes only its own, in `__<rank>.metadata`. Such a save cannot be resharded. See
docs/design/scripts.md.

Invariants
----------
- All ranks save in the same way, and an error in one is raised in all, because the framework's next collective needs
  them all.
- A load either fills each tensor completely or fails. DCP alone would leave the rest of a tensor as it was.
"""

from __future__ import annotations

import math
import sys
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from ..patching import passing_errors

MAX_REPLICATED_SHARE = 0.05
"""Only the common plan stores replicated tensors once. This share allows for norms and counters, but not for HSDP."""


class RankLocalSaves:
    """Tells the adapter whether the running automatic save may be rank-local, and the agent whether it was."""

    def __init__(self) -> None:
        self.is_allowed = self.was_used = False

    @contextmanager
    def allowing(self, is_allowed: bool) -> Iterator[None]:
        self.is_allowed = is_allowed
        self.was_used = False
        try:
            yield
        finally:
            self.is_allowed = False


def is_fully_sharded(state: object, world_size: int) -> bool:
    """Return whether this rank has a shard of each tensor in a state, and hardly any bytes that other ranks have
    too."""
    total_bytes = replicated_bytes = 0
    for tensor in _list_tensors(state):
        shards = _list_shards(tensor)
        if not shards:  # The rank's metadata would lack the name, which a load requires.
            return False
        size_bytes = sum(shard.numel() * shard.element_size() for shard in shards)
        total_bytes += size_bytes
        if _is_replicated(tensor, world_size):
            replicated_bytes += size_bytes
    return replicated_bytes < MAX_REPLICATED_SHARE * total_bytes


@passing_errors()
def require_whole_shards(state: Mapping[str, Any], plan: Any) -> None:
    """Raise ValueError unless a load plan fills this rank's part of each tensor in a flattened state."""
    planned: Counter[str] = Counter()
    for item in plan.items:
        planned[item.dest_index.fqn] += math.prod(item.lengths)
    for name, value in state.items():
        if sys.modules["torch"].is_tensor(value) and planned[name] < sum(part.numel() for part in _list_shards(value)):
            raise ValueError(
                f"the automatic save cannot be loaded, because {name} is now sharded in another way;"
                " restore the earlier parallelism settings, or let the job fall back to the script's own checkpoint"
            )


def _list_tensors(value: object) -> Iterator[Any]:
    if isinstance(value, Mapping):
        value = list(value.values())
    if isinstance(value, (list, tuple)):
        for item in value:
            yield from _list_tensors(item)
    elif sys.modules["torch"].is_tensor(value):
        yield value


def _list_shards(tensor: Any) -> list[Any]:
    """Return this rank's parts of a DTensor, of a ShardedTensor of FSDP 1, or of a plain tensor."""
    if hasattr(tensor, "device_mesh"):
        return [] if tensor.device_mesh.get_coordinate() is None else [tensor._local_tensor]
    if hasattr(tensor, "local_shards"):
        return [shard.tensor for shard in tensor.local_shards()]
    return [tensor]


def _is_replicated(tensor: Any, world_size: int) -> bool:
    if hasattr(tensor, "device_mesh"):
        dimensions = enumerate(tensor.placements)
        return any(item.is_replicate() and tensor.device_mesh.size(number) > 1 for number, item in dimensions)
    if hasattr(tensor, "local_shards"):
        return len(tensor.metadata().shards_metadata) < world_size
    return True


rank_local_saves = RankLocalSaves()
