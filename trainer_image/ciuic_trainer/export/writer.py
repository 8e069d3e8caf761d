"""Writes a complete model to a folder. config.json comes last, so an interrupted export cannot be loaded.

The weights are written as safetensors files. Only one file and one parameter are in memory at a time.
"""

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import islice
from pathlib import Path
from typing import NamedTuple

import torch
from safetensors.torch import save_file

from ciuic_trainer.export.description import Description, encode_json
from ciuic_trainer.model.hf_names import FileTensor
from ciuic_trainer.model.weight_files import CONFIG, INDEX, SINGLE_FILE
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


PROVENANCE = "ciuic_export.json"
"""This file records the job, step and pretrained model of an export."""


def write_model(
    folder: Folder, description: Description, weights: Sequence[Weight], provenance: Mapping[str, object]
) -> int:
    """Write a model, replacing any earlier one, and return the size of its weights in bytes."""
    existing = folder.list_files()
    old_weights = [name for name in existing if name.endswith(".safetensors") and "/" not in name]
    for name in (*(name for name in (CONFIG, INDEX) if name in existing), *old_weights):
        folder.delete(name)
    write_file(folder, PROVENANCE, encode_json(provenance))
    for name, content in description.files.items():
        if name != PROVENANCE:
            write_file(folder, name, content)
    size_bytes = write_weights(
        folder, weights, description.map_tensors({weight.name: weight.shape for weight in weights})
    )
    write_file(folder, CONFIG, encode_json(description.config))
    return size_bytes


def write_file(folder: Folder, name: str, content: bytes) -> None:
    folder.write(name, partial(Path.write_bytes, data=content))


def read_exporting_job(folder: Folder) -> object:
    """Return the job that the provenance file in a folder names, or None if the file is malformed."""
    try:
        return json.loads(folder.read([PROVENANCE])[0])["job"]
    except (ValueError, KeyError, TypeError):
        return None
