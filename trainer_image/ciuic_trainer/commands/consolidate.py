"""Extracts full parameter tensors from a checkpoint that was resharded to a single rank."""

from collections.abc import Iterator
from functools import partial

import torch

from ciuic.snapshots.layout import iter_partitions
from ciuic.snapshots.resharding import BUFFER_PREFIX
from ciuic.snapshots.shard_format import Shard
from ciuic_trainer.export.weights import Weight


def list_weights(shard: Shard, dtype: torch.dtype) -> Iterator[Weight]:
    """Yield the parameters in `dtype` and then the buffers in fp32. The shard's memory must remain valid until they are loaded."""
    for partition in iter_partitions(shard.state["layout"], world_size=1):
        flat = torch.frombuffer(shard.data(f"parameters.{partition.group}"), dtype=torch.float32)
        values = flat[partition.offset : partition.offset + partition.size]
        yield Weight(partition.parameter, tuple(partition.shape), dtype, partial(values.to, dtype, copy=True))
    for name, spec in shard.specs.items():
        if name.startswith(BUFFER_PREFIX):
            values = torch.frombuffer(shard.data(name), dtype=torch.float32)
            yield Weight(name.removeprefix(BUFFER_PREFIX), spec.shape, torch.float32, values.clone)
