"""Maps model parameters to the tensor names and shapes in published safetensors files.

transformers 5 renames some parameters and fuses the experts of a layer, whereas the files store three weights per expert. The
mapping is derived from the conversion that transformers itself applies when it saves a model.
"""

import math
from collections.abc import Mapping
from typing import Any, NamedTuple

import torch
from transformers.core_model_loading import revert_weight_conversion

Shape = tuple[int, ...]


class FileTensor(NamedTuple):
    """Describes one tensor in a safetensors file."""

    name: str
    shape: Shape

    @property
    def elements(self) -> int:
        return math.prod(self.shape)


def map_file_tensors(model: Any, shapes: Mapping[str, Shape]) -> dict[str, list[FileTensor]]:
    """Return, for each named parameter or buffer, the stored tensors whose concatenation gives its flattened values.

    A parameter with any other conversion, such as a transposition, keeps its name, which transformers 5 also loads.
    """
    stored = _convert_shapes(model, shapes)
    mapping = {}
    for name, shape in shapes.items():
        parts = None if stored.get(name) == shape else _find_parts(model, name, shape, stored)
        mapping[name] = parts or [FileTensor(name, shape)]
    return mapping


def _convert_shapes(model: Any, shapes: Mapping[str, Shape]) -> dict[str, Shape]:
    tensors = {name: torch.empty(shape, device="meta") for name, shape in shapes.items()}
    return {name: tuple(tensor.shape) for name, tensor in revert_weight_conversion(model, tensors).items()}


def _find_parts(model: Any, name: str, shape: Shape, stored: Mapping[str, Shape]) -> list[FileTensor] | None:
    """Convert a small tensor of consecutive numbers to see where its elements go. Only the first dimension keeps its size."""
    probe_shape = (*shape[:1], *(min(size, 4) for size in shape[1:]))
    probe = torch.arange(math.prod(probe_shape)).view(probe_shape)
    try:
        converted = revert_weight_conversion(model, {name: probe})
        names = sorted(converted, key=lambda part: int(converted[part].flatten()[0]))
        parts = [FileTensor(part, stored[part]) for part in names]
    except (RuntimeError, ValueError, LookupError):  # The conversion needs the real sizes, or other parameters.
        return None
    is_concatenation = torch.equal(torch.cat([converted[part].flatten() for part in names]), probe.flatten())
    return parts if is_concatenation and sum(part.elements for part in parts) == math.prod(shape) else None
