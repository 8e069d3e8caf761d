"""Initial weights out of safetensors files, as the hub has them. Used by engine.py.

Each rank takes the elements of its own partitions: nobody holds the whole model, and nothing is read that is not needed.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

import torch

from ciuic_trainer.ipc.data_requests import ObjectRange
from ciuic_trainer.train.base.errors import ConfigurationError
from ciuic_trainer.train.engine.adapter import local_partition

from .hf_names import Part, parts
from .weight_files import FIELD, WeightFiles, headers
from .zero_partition import partition, whole_shape

DTYPES = {"F32": torch.float32, "BF16": torch.bfloat16, "F16": torch.float16}


class Stored(NamedTuple):
    """One tensor in one file."""

    file: str
    start: int
    """In the file, in bytes."""
    dtype: str
    shape: tuple[int, ...]


class Wanted(NamedTuple):
    values: torch.Tensor
    """Where it goes."""
    dtype: torch.dtype
    """Of the file."""
    piece: ObjectRange


class Weights:
    def __init__(self, files: WeightFiles, model: Any) -> None:
        """Of the model but for its head, as GPT-2's, files leave out what it calls all the rest."""
        self._name = files.name
        tensors = {
            name: Stored(file, start + entry["data_offsets"][0], entry["dtype"], tuple(entry["shape"]))
            for file, start, entries in headers(files)
            for name, entry in entries.items()
            if name != "__metadata__"
        }
        body = "" if any(name in tensors for name, _ in model.named_parameters()) else f"{model.base_model_prefix}."
        self._tensors = {f"{body}{name}": stored for name, stored in tensors.items()}

    def wanted(self, parameter: str, shape: tuple[int, ...], start: int, values: torch.Tensor) -> Iterator[Wanted]:
        """What fills `values`, from element `start` of the parameter on."""
        at = 0  # where the part begins in the parameter
        for part in self._parts(parameter, shape):
            low, high = max(start, at), min(start + len(values), at + part.elements)
            if low < high:
                found = self._stored(part)
                dtype = DTYPES[found.dtype]
                first, last = (found.start + (element - at) * dtype.itemsize for element in (low, high))
                yield Wanted(values[low - start : high - start], dtype, ObjectRange(found.file, first, last))
            at += part.elements

    def _parts(self, parameter: str, shape: tuple[int, ...]) -> list[Part]:
        return [Part(parameter, shape)] if parameter in self._tensors else parts(parameter, shape)

    def _stored(self, part: Part) -> Stored:
        found = self._tensors.get(part.name)
        if found is None or found.shape != part.shape or found.dtype not in DTYPES:
            has = f"has {part.name} as {found.dtype} {found.shape}" if found else f"has no {part.name}"
            raise ConfigurationError(
                f"{FIELD}: {self._name} {has}, and the model needs it as BF16, F16 or F32 {part.shape}; name the folder of"
                " this very model"
            )
        return found


@torch.no_grad()
def load(model: Any, files: WeightFiles) -> None:
    """Parameters that are partitioned, and the biases of the routers."""
    weights = Weights(files, model)
    wanted: list[Wanted] = []
    for name, parameter in model.named_parameters():
        start, real = partition(parameter)
        wanted += weights.wanted(name, whole_shape(parameter), start, local_partition(parameter)[:real])
    persistent = model.state_dict(keep_vars=True).keys()
    for name, buffer in model.named_buffers():
        if name in persistent:
            wanted += weights.wanted(name, tuple(buffer.shape), 0, buffer.view(-1))
    for one, data in zip(wanted, files.read([one.piece for one in wanted]), strict=True):
        one.values.copy_(torch.frombuffer(data, dtype=one.dtype))
