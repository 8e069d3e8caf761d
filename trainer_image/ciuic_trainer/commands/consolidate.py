"""Extracts full parameter tensors with their Hugging Face names from a checkpoint resharded to a single rank."""

import math
from collections.abc import Iterator
from typing import NamedTuple

import torch

from ciuic_trainer.checkpointing.layout import places
from ciuic_trainer.checkpointing.resharding import BUFFER
from ciuic_trainer.checkpointing.shard_format import Shard
from ciuic_trainer.train.model.hf_names import parts


class Tensor(NamedTuple):
    name: str
    tensor: torch.Tensor


class Weights:
    def __init__(self, shard: Shard) -> None:
        """Wrap a shard of world size 1. Its memory must remain valid while this object is used."""
        self._shard = shard
        self._places = list(places(shard.state["layout"], world_size=1))

    def parameters(self) -> int:
        return sum(math.prod(place.shape) for place in self._places)

    def each(self, dtype: torch.dtype, *, single_experts: bool) -> Iterator[Tensor]:
        """Yield the parameters, converted to `dtype` one at a time, and then the unconverted buffers."""
        for place in self._places:
            flat = torch.frombuffer(self._shard.data(f"parameters.{place.group}"), dtype=torch.float32)
            whole = flat[place.offset : place.offset + place.size].reshape(place.shape)
            found = whole.to(dtype, copy=True)
            if single_experts:
                yield from _as_on_the_hub(place.parameter, found)
            else:
                yield Tensor(place.parameter, found)
        for name, spec in self._shard.specs.items():
            if name.startswith(BUFFER):
                values = torch.frombuffer(self._shard.data(name), dtype=torch.float32)
                yield Tensor(name.removeprefix(BUFFER), values.reshape(spec.shape).clone())


def _as_on_the_hub(name: str, tensor: torch.Tensor) -> Iterator[Tensor]:
    flat, start = tensor.flatten(), 0
    for part in parts(name, tensor.shape):
        yield Tensor(part.name, flat[start : start + part.elements].reshape(part.shape))
        start += part.elements
