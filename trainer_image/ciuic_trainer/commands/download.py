"""Downloads the parameters of a checkpoint, without optimizer state, into one file."""

from collections.abc import Callable
from pathlib import Path

import msgspec
from tqdm import tqdm

from ciuic_store.backends.base import ObjectNotFoundError
from ciuic_store.errors import ExportError
from ciuic_store.manifest import DamagedCheckpointError, Manifest
from ciuic_store.repository import CheckpointRepository
from ciuic_store.stored_state import RunMetadata, convert_strictly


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
