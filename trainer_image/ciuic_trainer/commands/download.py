"""Which checkpoint is exported, and its parameters from S3 in one file, without the optimizer's moments. Used by __main__."""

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
    """Of the asked checkpoint, else of the newest that the newest attempt could go on from."""
    found = run.checkpoints()
    if wanted is not None and wanted not in found:
        there = ", ".join(str(checkpoint) for checkpoint in sorted(found, reverse=True)) or "none"
        raise ExportError(f"checkpoint {wanted} is not there; the run has {there}")
    if wanted is None:
        attempts = run.attempts()
        tip = max((attempt.attempt for attempt in attempts), default=0)
        wanted = next(iter(filter_by_lineage(found, tip, attempts)), None)
    if wanted is None:
        raise ExportError(
            "there is no checkpoint below this path, which is <checkpoint.path>/<namespace>/<job>, or"
            " <checkpoint.path>/<checkpoint.run>"
        )
    try:
        return run.manifest(wanted)
    except (Damaged, Missing) as error:
        raise ExportError(f"checkpoint {wanted} can not be used: {error}; choose another with --checkpoint") from error


def read_run_metadata(run: RunStore, manifest: Manifest) -> RunMetadata:
    """Read the run's metadata from the header of the first shard. Raises ExportError."""
    try:
        return convert_strictly(run.reader(manifest).read_header(0).state.get("run"), RunMetadata)
    except (Damaged, Missing, msgspec.ValidationError) as error:
        raise ExportError(
            f"checkpoint {manifest.checkpoint} can not be used: {error}; choose another with --checkpoint"
        ) from error


def download(run: RunStore, manifest: Manifest, file: Path, bar: Callable[[int], "tqdm[None]"]) -> None:
    """Parameters and buffers as a single rank's shard would have them. Raises ExportError."""
    try:
        size_bytes, chunks = run.reader(manifest).resharded(rank=0, world_size=1, kinds=["parameters"])
        with file.open("wb") as out, bar(size_bytes) as told:
            for chunk in chunks:
                told.update(out.write(chunk))
    except (Damaged, Missing) as error:
        sentence = f"checkpoint {manifest.checkpoint} can not be used: {error}; choose another with --checkpoint"
        raise ExportError(sentence) from error
