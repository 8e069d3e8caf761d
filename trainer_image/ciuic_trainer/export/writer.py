"""Writes a complete model to a folder, from one process or from several pods together.

Lifecycle
---------
1. Every rank computes the same plan, which assigns each tensor to a safetensors file.
2. Rank 0 removes config.json and writes the small files. Weights stay only if an interrupted export had the same
   identity.
3. The pods take turns to receive the missing files. Each writes its file in the background while the others receive
   theirs.
4. Rank 0 writes config.json when all files exist, so an incomplete export cannot be loaded.

A pod holds at most one file and one parameter in memory.
"""

import hashlib
import json
import uuid
from collections.abc import Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import torch.distributed
from safetensors.torch import save_file

from ciuic_api.training.spec import EXPORT_PROVENANCE
from ciuic_trainer.model.weight_files import ADAPTER_CONFIG, CONFIG, INDEX, SINGLE_FILE, WeightFiles
from ciuic_trainer.storage import Folder

from .description import Description, encode_json
from .source_tensors import Entry, Tensors, Weight, list_entries

MAX_FILE_BYTES = 5 * 10**9


@dataclass(frozen=True)
class Team:
    """The processes that write a model together. The default is one process without a process group."""

    rank: int = 0
    size: int = 1
    can_write: bool = True
    """This is true for one rank of each pod, including rank 0."""

    def exchange(self, value: Any) -> list[Any]:
        """Return the value of every rank. All ranks must call this."""
        values = [value] * self.size
        if self.size > 1:
            torch.distributed.all_gather_object(values, value)
        return values


@dataclass
class _Batch:
    """Entries that one pod receives together. They have several files only if a single entry is too large for one."""

    entries: list[Entry] = field(default_factory=list)
    files: dict[str, list[str]] = field(default_factory=dict)


def write_model(
    folder: Folder,
    description: Description,
    weights: Sequence[Weight],
    provenance: Mapping[str, object],
    source: WeightFiles | None = None,
    team: Team = Team(),
) -> int:
    """Write `weights` and the other tensors of `source`, replacing any earlier model. Return their size in bytes.

    If `provenance` has the `digest` of the trained values, the files of an interrupted export of those values are kept.
    """
    entries = list_entries(description, weights, source)
    sizes = {name: size_bytes for entry in entries for name, size_bytes in entry.size_bytes.items()}
    batches = _plan_files(entries)
    weight_map = {name: file for batch in batches for file, names in batch.files.items() for name in names}
    layout = hashlib.sha256(encode_json([weight_map, sizes, description.config])).hexdigest()[:16]
    prepared = None
    if team.rank == 0:
        prepared = _prepare_folder(folder, description, {**provenance, "layout": layout})
    existing, nonce = team.exchange(prepared)[0]
    # A directory may be on a volume that other pods do not share.
    sees_folder = team.can_write and (team.rank == 0 or _read_provenance(folder).get("nonce") == nonce)
    writers = [rank for rank, is_writer in enumerate(team.exchange(sees_folder)) if is_writer]
    _write_batches(folder, [batch for batch in batches if not batch.files.keys() <= existing], writers, team.rank)
    team.exchange(None)
    if team.rank == 0:
        if len(set(weight_map.values())) > 1:
            index = {"metadata": {"total_size": sum(sizes.values())}, "weight_map": weight_map}
            write_file(folder, INDEX, encode_json(index))
        write_file(folder, CONFIG, encode_json(description.config))
    return sum(sizes.values())


def _plan_files(entries: Sequence[Entry]) -> list[_Batch]:
    """Assign the tensors to files in order. A file only exceeds MAX_FILE_BYTES if one tensor does."""
    batches: list[_Batch] = []
    files: list[tuple[_Batch, list[str]]] = []
    batch_bytes = file_bytes = 0
    for entry in entries:
        if not batches or batch_bytes + sum(entry.size_bytes.values()) > MAX_FILE_BYTES:
            batches.append(_Batch())
            batch_bytes = 0
        batches[-1].entries.append(entry)
        for name, size_bytes in entry.size_bytes.items():
            if not files or files[-1][0] is not batches[-1] or file_bytes + size_bytes > MAX_FILE_BYTES:
                files.append((batches[-1], []))
                file_bytes = 0
            files[-1][1].append(name)
            file_bytes += size_bytes
            batch_bytes += size_bytes
    for number, (batch, names) in enumerate(files, start=1):
        file = SINGLE_FILE if len(files) == 1 else f"model-{number:05d}-of-{len(files):05d}.safetensors"
        batch.files[file] = names
    return batches


def _prepare_folder(folder: Folder, description: Description, provenance: dict[str, object]) -> tuple[set[str], str]:
    """Write the small files. Return the weight files that can stay, and a random value that identifies the folder."""
    previous = _read_provenance(folder)
    previous.pop("nonce", None)
    kept = remove_model(folder, keep_weights="digest" in provenance and previous == provenance)
    nonce = uuid.uuid4().hex
    write_file(folder, EXPORT_PROVENANCE, encode_json(provenance | {"nonce": nonce}))
    for name, content in description.files.items():
        if name != EXPORT_PROVENANCE:
            write_file(folder, name, content)
    return kept, nonce


def remove_model(folder: Folder, *, keep_weights: bool) -> set[str]:
    """Make an earlier export unloadable, and then remove its weights. Return the weight files that are kept."""
    existing = folder.list_files()
    weights = {name for name in existing if name.endswith(".safetensors") and "/" not in name}
    for name in (ADAPTER_CONFIG, CONFIG, INDEX):
        if name in existing:
            folder.delete(name)
    if keep_weights:
        return weights
    for name in sorted(weights):
        folder.delete(name)
    return set()


def _write_batches(folder: Folder, batches: Sequence[_Batch], writers: Sequence[int], rank: int) -> None:
    with ThreadPoolExecutor(1, "export") as pool:
        writing: Future[None] | None = None
        for number, batch in enumerate(batches):
            if writers[number % len(writers)] != rank:
                for entry in batch.entries:
                    entry.skip()
                continue
            if writing is not None:
                writing.result()
            tensors = {name: tensor for entry in batch.entries for name, tensor in entry.load().items()}
            writing = pool.submit(_save_files, folder, batch.files, tensors)
        if writing is not None:
            writing.result()


def _save_files(folder: Folder, files: Mapping[str, list[str]], tensors: Tensors) -> None:
    for file, names in files.items():
        folder.write(file, partial(save_file, {name: tensors.pop(name) for name in names}, metadata={"format": "pt"}))


def write_file(folder: Folder, name: str, content: bytes) -> None:
    folder.write(name, partial(Path.write_bytes, data=content))


def read_exporting_job(folder: Folder) -> object:
    """Return the job that the provenance file in a folder names, or None if the file is malformed."""
    return _read_provenance(folder).get("job")


def _read_provenance(folder: Folder) -> dict[str, Any]:
    with suppress(ValueError, TypeError):
        if EXPORT_PROVENANCE in folder.list_files():
            return dict(json.loads(folder.read([EXPORT_PROVENANCE])[0]))
    return {}
