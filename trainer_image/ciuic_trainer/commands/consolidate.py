"""Extracts full parameter tensors with their Hugging Face names from a checkpoint resharded to a single rank."""

import math
from collections.abc import Iterator
from typing import NamedTuple

import torch

from ciuic_trainer.checkpointing.layout import iter_partitions
from ciuic_trainer.checkpointing.resharding import BUFFER_PREFIX
from ciuic_trainer.checkpointing.shard_format import Shard
from ciuic_trainer.train.model.hf_names import split_parameter


class NamedTensor(NamedTuple):
    name: str
    tensor: torch.Tensor


class Weights:
    def __init__(self, shard: Shard) -> None:
        """Wrap a shard of world size 1. Its memory must remain valid while this object is used."""
        self._shard = shard
        self._partitions = list(iter_partitions(shard.state["layout"], world_size=1))

    def count_parameters(self) -> int:
        return sum(math.prod(partition.shape) for partition in self._partitions)

    def iter_tensors(self, dtype: torch.dtype, *, separate_experts: bool) -> Iterator[NamedTensor]:
        """Yield the parameters, converted to `dtype` one at a time, and then the unconverted buffers."""
        for partition in self._partitions:
            flat = torch.frombuffer(self._shard.data(f"parameters.{partition.group}"), dtype=torch.float32)
            whole = flat[partition.offset : partition.offset + partition.size].reshape(partition.shape)
            converted = whole.to(dtype, copy=True)
            if separate_experts:
                yield from _split_experts(partition.parameter, converted)
            else:
                yield NamedTensor(partition.parameter, converted)
        for name, spec in self._shard.specs.items():
            if name.startswith(BUFFER_PREFIX):
                values = torch.frombuffer(self._shard.data(name), dtype=torch.float32)
                yield NamedTensor(name.removeprefix(BUFFER_PREFIX), values.reshape(spec.shape).clone())


def _split_experts(name: str, tensor: torch.Tensor) -> Iterator[NamedTensor]:
    flat, start = tensor.flatten(), 0
    for part in split_parameter(name, tensor.shape):
        yield NamedTensor(part.name, flat[start : start + part.elements].reshape(part.shape))
        start += part.elements
