"""Selects the checkpoint to export and downloads its parameters, without optimizer state, into one file."""

from collections.abc import Callable
from pathlib import Path

import msgspec
from tqdm import tqdm

from ciuic_api.wire.lineage import CheckpointId, filter_by_lineage
from ciuic_trainer.checkpointing.manifest import Damaged, Manifest
from ciuic_trainer.checkpointing.repository import RunStore
from ciuic_trainer.checkpointing.shard_format import RunMetadata, convert_strictly
from ciuic_trainer.storage.s3 import Missing

from .errors import ExportError


def chosen(run: RunStore, wanted: CheckpointId | None) -> Manifest:
    """Return the manifest of the requested checkpoint, or by default of the newest one on the current lineage."""
    found = run.checkpoints()
    if wanted is not None and wanted not in found:
        there = ", ".join(str(checkpoint) for checkpoint in sorted(found, reverse=True)) or "none"
        raise ExportError(f"checkpoint {wanted} does not exist; the run has {there}")
    if wanted is None:
        attempts = run.attempts()
        tip = max((attempt.attempt for attempt in attempts), default=0)
        wanted = next(iter(filter_by_lineage(found, tip, attempts)), None)
    if wanted is None:
        raise ExportError(
            "there is no checkpoint under this path; expected <checkpoint.path>/<namespace>/<job> or"
            " <checkpoint.path>/<checkpoint.run>"
        )
    try:
        return run.manifest(wanted)
    except (Damaged, Missing) as error:
        raise ExportError(f"checkpoint {wanted} cannot be used: {error}; choose another with --checkpoint") from error


def read_run_metadata(run: RunStore, manifest: Manifest) -> RunMetadata:
    """Read the run's metadata from the header of the first shard. Raises ExportError."""
    try:
        return convert_strictly(run.reader(manifest).read_header(0).state.get("run"), RunMetadata)
    except (Damaged, Missing, msgspec.ValidationError) as error:
        raise ExportError(
            f"checkpoint {manifest.checkpoint} cannot be used: {error}; choose another with --checkpoint"
        ) from error


def download(run: RunStore, manifest: Manifest, file: Path, bar: Callable[[int], "tqdm[None]"]) -> None:
    """Download all parameters and buffers into `file` as a shard of world size 1. Raises ExportError."""
    try:
        size_bytes, chunks = run.reader(manifest).resharded(rank=0, world_size=1, kinds=["parameters"])
        with file.open("wb") as out, bar(size_bytes) as told:
            for chunk in chunks:
                told.update(out.write(chunk))
    except (Damaged, Missing) as error:
        sentence = f"checkpoint {manifest.checkpoint} cannot be used: {error}; choose another with --checkpoint"
        raise ExportError(sentence) from error
