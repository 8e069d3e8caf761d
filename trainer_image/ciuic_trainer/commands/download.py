"""Selects the checkpoint to export and downloads its parameters, without optimizer state, into one file."""

from collections.abc import Callable
from pathlib import Path

import msgspec
from tqdm import tqdm

from ciuic_api.wire.lineage import CheckpointId, filter_by_lineage
from ciuic_trainer.checkpointing.manifest import DamagedCheckpointError, Manifest
from ciuic_trainer.checkpointing.repository import CheckpointRepository
from ciuic_trainer.checkpointing.stored_state import RunMetadata, convert_strictly
from ciuic_trainer.storage.base import ObjectNotFoundError

from .errors import ExportError


def select_checkpoint(run: CheckpointRepository, requested: CheckpointId | None) -> Manifest:
    """Return the manifest of the requested checkpoint, or by default of the newest one on the current lineage."""
    committed = run.list_checkpoints()
    if requested is not None and requested not in committed:
        available = ", ".join(str(checkpoint) for checkpoint in sorted(committed, reverse=True)) or "none"
        raise ExportError(f"checkpoint {requested} does not exist; the run has {available}")
    if requested is None:
        attempts = run.list_attempts()
        tip = max((attempt.attempt for attempt in attempts), default=0)
        requested = next(iter(filter_by_lineage(committed, tip, attempts)), None)
    if requested is None:
        raise ExportError(
            "there is no checkpoint under this path; expected <checkpoint.path>/<namespace>/<job> or"
            " <checkpoint.path>/<checkpoint.run>"
        )
    try:
        return run.get_manifest(requested)
    except (DamagedCheckpointError, ObjectNotFoundError) as error:
        raise ExportError(
            f"checkpoint {requested} cannot be used: {error}; choose another with --checkpoint"
        ) from error


def read_run_metadata(run: CheckpointRepository, manifest: Manifest) -> RunMetadata:
    """Read the run's metadata from the header of the first shard. Raises ExportError."""
    try:
        return convert_strictly(run.open_reader(manifest).read_header(0).state.get("run"), RunMetadata)
    except (DamagedCheckpointError, ObjectNotFoundError, msgspec.ValidationError) as error:
        raise ExportError(
            f"checkpoint {manifest.checkpoint} cannot be used: {error}; choose another with --checkpoint"
        ) from error


def download_parameters(
    run: CheckpointRepository, manifest: Manifest, file: Path, bar: Callable[[int], "tqdm[None]"]
) -> None:
    """Download all parameters and buffers into `file` as a shard of world size 1. Raises ExportError."""
    try:
        size_bytes, chunks = run.open_reader(manifest).read_resharded(rank=0, world_size=1, kinds=["parameters"])
        with file.open("wb") as out, bar(size_bytes) as progress:
            for chunk in chunks:
                progress.update(out.write(chunk))
    except (DamagedCheckpointError, ObjectNotFoundError) as error:
        message = f"checkpoint {manifest.checkpoint} cannot be used: {error}; choose another with --checkpoint"
        raise ExportError(message) from error
