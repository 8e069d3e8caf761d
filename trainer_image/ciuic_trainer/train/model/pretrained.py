"""Loads pretrained weights from Hugging Face safetensors files.

Each rank reads only the bytes of its own partitions, so no rank holds the whole model.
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
    """Locates one tensor in a safetensors file."""

    file: str
    start: int
    """The byte offset of the tensor in its file."""
    dtype: str
    shape: tuple[int, ...]


class Wanted(NamedTuple):
    values: torch.Tensor
    """The flat destination tensor for the bytes that are read."""
    dtype: torch.dtype
    """The dtype in which the file stores the values."""
    piece: ObjectRange


class Weights:
    def __init__(self, files: WeightFiles, model: Any) -> None:
        """Index the pretrained tensors by name, adding the base model prefix if the files omit it, as GPT-2's do."""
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
        """Yield the file reads that fill the flat tensor `values` with a parameter's elements, beginning at index `start`."""
        at = 0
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
                f"{FIELD}: {self._name} {has}, but the model needs it as BF16, F16 or F32 {part.shape}; use weights that"
                " match training.model"
            )
        return found


@torch.no_grad()
def load(model: Any, files: WeightFiles) -> None:
    """Load this rank's parameter partitions and all persistent buffers. Raises ConfigurationError on a missing or wrong tensor."""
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
