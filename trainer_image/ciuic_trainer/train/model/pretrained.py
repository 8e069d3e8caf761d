"""Loads pretrained weights from Hugging Face safetensors files.

Each rank reads only the bytes of its own partitions, so no rank holds the whole model.
"""

from collections.abc import Iterator
from typing import Any, NamedTuple

import torch

from ciuic_trainer.storage.data_requests import ObjectRange
from ciuic_trainer.train.base.errors import ConfigurationError
from ciuic_trainer.train.engine.adapter import local_partition

from .hf_names import FileTensor, split_parameter
from .weight_files import FIELD, WeightFiles, read_headers
from .zero_partition import full_shape, partition_range

DTYPES = {"F32": torch.float32, "BF16": torch.bfloat16, "F16": torch.float16}


class StoredTensor(NamedTuple):
    """Locates one tensor in a safetensors file."""

    file: str
    start: int
    """The byte offset of the tensor in its file."""
    dtype: str
    shape: tuple[int, ...]


class TensorRead(NamedTuple):
    values: torch.Tensor
    """The flat destination tensor for the bytes that are read."""
    dtype: torch.dtype
    """The dtype in which the file stores the values."""
    piece: ObjectRange


class WeightIndex:
    def __init__(self, files: WeightFiles, model: Any) -> None:
        """Index the pretrained tensors by name, adding the base model prefix if the files omit it, as GPT-2's do."""
        self._name = files.name
        tensors = {
            name: StoredTensor(file, start + entry["data_offsets"][0], entry["dtype"], tuple(entry["shape"]))
            for file, start, entries in read_headers(files)
            for name, entry in entries.items()
            if name != "__metadata__"
        }
        prefix = "" if any(name in tensors for name, _ in model.named_parameters()) else f"{model.base_model_prefix}."
        self._tensors = {f"{prefix}{name}": stored for name, stored in tensors.items()}

    def plan_reads(
        self, parameter: str, shape: tuple[int, ...], start: int, values: torch.Tensor
    ) -> Iterator[TensorRead]:
        """Yield the file reads that fill the flat tensor `values` with a parameter's elements, beginning at index `start`."""
        part_start = 0
        for part in self._parts(parameter, shape):
            low, high = max(start, part_start), min(start + len(values), part_start + part.elements)
            if low < high:
                stored = self._find_tensor(part)
                dtype = DTYPES[stored.dtype]
                first, last = (stored.start + (element - part_start) * dtype.itemsize for element in (low, high))
                yield TensorRead(values[low - start : high - start], dtype, ObjectRange(stored.file, first, last))
            part_start += part.elements

    def _parts(self, parameter: str, shape: tuple[int, ...]) -> list[FileTensor]:
        return [FileTensor(parameter, shape)] if parameter in self._tensors else split_parameter(parameter, shape)

    def _find_tensor(self, part: FileTensor) -> StoredTensor:
        stored = self._tensors.get(part.name)
        if stored is None or stored.shape != part.shape or stored.dtype not in DTYPES:
            problem = f"has {part.name} as {stored.dtype} {stored.shape}" if stored else f"has no {part.name}"
            raise ConfigurationError(
                f"{FIELD}: {self._name} {problem}, but the model needs it as BF16, F16 or F32 {part.shape}; use weights that"
                " match training.model"
            )
        return stored


@torch.no_grad()
def load_pretrained_weights(model: Any, files: WeightFiles) -> None:
    """Load this rank's parameter partitions and all persistent buffers. Raises ConfigurationError on a missing or wrong tensor."""
    weights = WeightIndex(files, model)
    reads: list[TensorRead] = []
    for name, parameter in model.named_parameters():
        start, length = partition_range(parameter)
        reads += weights.plan_reads(name, full_shape(parameter), start, local_partition(parameter)[:length])
    persistent = model.state_dict(keep_vars=True).keys()
    for name, buffer in model.named_buffers():
        if name in persistent:
            reads += weights.plan_reads(name, tuple(buffer.shape), 0, buffer.view(-1))
    for read, data in zip(reads, files.read([read.piece for read in reads]), strict=True):
        read.values.copy_(torch.frombuffer(data, dtype=read.dtype))
