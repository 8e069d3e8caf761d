"""Writes a complete model to a folder. config.json comes last, so an interrupted export cannot be loaded."""

import json
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

from ciuic_trainer.model.weight_files import CONFIG, INDEX
from ciuic_trainer.pretrained.folders import Folder

from .description import Description, encode_json
from .weights import Weight, write_weights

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
