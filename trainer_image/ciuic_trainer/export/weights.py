"""Writes weights as safetensors files. Only one file and one parameter are in memory at a time."""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import NamedTuple

import torch
from safetensors.torch import save_file

from ciuic_trainer.model.hf_names import FileTensor
from ciuic_trainer.model.weight_files import INDEX, SINGLE_FILE
from ciuic_trainer.pretrained.folders import Folder

MAX_FILE_BYTES = 5 * 10**9


class Weight(NamedTuple):
    """A parameter or buffer to export."""

    name: str
    shape: tuple[int, ...]
    dtype: torch.dtype
    load: Callable[[], torch.Tensor]
    """Returns the values on the CPU, with the given dtype and any shape."""


def write_weights(
    folder: Folder,
    weights: Sequence[Weight],
    parts: Mapping[str, list[FileTensor]],
    max_file_bytes: int = MAX_FILE_BYTES,
) -> int:
    """Load each weight once, in order, write them, and return their size in bytes.

    `parts` gives the stored tensors of each weight. A file only exceeds `max_file_bytes` if one tensor does.
    """
    files: list[list[str]] = []
    file_bytes = total_bytes = 0
    for weight in weights:
        for part in parts[weight.name]:
            size_bytes = part.elements * weight.dtype.itemsize
            if not files or file_bytes + size_bytes > max_file_bytes:
                files.append([])
                file_bytes = 0
            files[-1].append(part.name)
            file_bytes += size_bytes
            total_bytes += size_bytes
    tensors = _load_tensors(weights, parts)
    weight_map: dict[str, str] = {}
    for number, names in enumerate(files, start=1):
        file = SINGLE_FILE if len(files) == 1 else f"model-{number:05d}-of-{len(files):05d}.safetensors"
        folder.write(file, partial(save_file, dict(islice(tensors, len(names))), metadata={"format": "pt"}))
        weight_map |= dict.fromkeys(names, file)
    if len(files) > 1:
        index = {"metadata": {"total_size": total_bytes}, "weight_map": weight_map}
        folder.write(INDEX, lambda path: path.write_text(json.dumps(index, indent=2)))
    return total_bytes


def _load_tensors(
    weights: Sequence[Weight], parts: Mapping[str, list[FileTensor]]
) -> Iterator[tuple[str, torch.Tensor]]:
    for weight in weights:
        pieces = torch.split(weight.load().flatten(), [part.elements for part in parts[weight.name]])
        for part, values in zip(parts[weight.name], pieces, strict=True):
            yield part.name, values.reshape(part.shape)
