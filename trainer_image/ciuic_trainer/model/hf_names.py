"""Maps model parameters to the tensor names and shapes in published safetensors files.

transformers 5 renames some parameters and fuses the experts of a layer, whereas the files store three weights per
expert. The mapping is derived from the conversion that transformers itself applies when it saves a model.
"""

import math
from collections.abc import Collection, Mapping
from typing import Any, NamedTuple

import torch
from transformers.conversion_mapping import get_model_conversion_mapping
from transformers.core_model_loading import WeightRenaming, rename_source_key, revert_weight_conversion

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
        mapping[name] = [FileTensor(name, shape)]
        if stored.get(name) != shape and (parts := _find_parts(model, name, shape, stored)):
            mapping[name] = parts
    return mapping


def map_source_tensors(model: Any, shapes: Mapping[str, Shape], source: Collection[str]) -> dict[str, list[FileTensor]]:
    """Return the same as `map_file_tensors`, with the names of a published model whose tensors are named in `source`.

    Saving does not restore every published name. For example, the files of GPT-2 and DeepSeek-V4 omit the base model
    prefix. A tensor that the source lacks keeps the name under which transformers would save it.
    """
    prefix = f"{model.base_model_prefix}."
    spellings = {name.removeprefix(prefix): name for name in source}

    def find_spelling(name: str) -> str:
        if name in source:
            return name
        return spellings.get(name.removeprefix(prefix), name)

    mapping = {}
    for name, parts in map_file_tensors(model, shapes).items():
        if find_spelling(name) in source:
            parts = [FileTensor(name, shapes[name])]
        mapping[name] = [FileTensor(find_spelling(part.name), part.shape) for part in parts]
    if missing := [name for name, parts in mapping.items() if parts[0].name not in source]:
        renamings = [rule for rule in get_model_conversion_mapping(model) if isinstance(rule, WeightRenaming)]
        unused = set(source) - {part.name for parts in mapping.values() for part in parts}
        renamed = {rename_source_key(name, renamings, [])[0].removeprefix(prefix): name for name in sorted(unused)}
        for name in missing:
            if stored := renamed.get(name.removeprefix(prefix)):
                mapping[name] = [FileTensor(stored, shapes[name])]
    return mapping


def _convert_shapes(model: Any, shapes: Mapping[str, Shape]) -> dict[str, Shape]:
    tensors = {name: torch.empty(shape, device="meta") for name, shape in shapes.items()}
    return {name: tuple(tensor.shape) for name, tensor in revert_weight_conversion(model, tensors).items()}


def _find_parts(model: Any, name: str, shape: Shape, stored: Mapping[str, Shape]) -> list[FileTensor] | None:
    """Convert a small tensor of consecutive numbers to see where its elements go.

    Only the first dimension keeps its size.
    """
    probe_shape = (*shape[:1], *(min(size, 4) for size in shape[1:]))
    probe = torch.arange(math.prod(probe_shape)).view(probe_shape)
    try:
        converted = revert_weight_conversion(model, {name: probe})
        names = sorted(converted, key=lambda part: int(converted[part].flatten()[0]))
        parts = [FileTensor(part, stored[part]) for part in names]
    except (RuntimeError, ValueError, LookupError):  # The conversion needs the real sizes, or other parameters.
        return None
    is_concatenation = torch.equal(torch.cat([converted[part].flatten() for part in names]), probe.flatten())
    if not is_concatenation or sum(part.elements for part in parts) != math.prod(shape):
        return None
    return parts
