"""Start a run from a DeepSpeed ZeRO checkpoint: `ciuic-import DIRECTORY JOB.yaml s3://BUCKET/PATH/NAMESPACE/JOB`.

DIRECTORY is the output of `engine.save_checkpoint`. JOB.yaml is the DeepSeekJob that will resume from it, at any world size.
Weights, optimizer moments, buffers and the step count are imported, one rank at a time. Training data restarts from its
beginning. The files are pickles, which can run code when loaded: only import checkpoints that you trust.
"""

import argparse
import mmap
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
import pydantic
import torch

from ciuic.engine.adapter import get_scaler_state
from ciuic.errors import TrainerError
from ciuic.snapshots.digest import Segment, compute_digest
from ciuic.snapshots.resharding import PARTITIONED, Layout, iter_partitions
from ciuic.snapshots.shard_format import ShardIdentity, build_layout
from ciuic.snapshots.snapshot import Snapshot
from ciuic_api import KIND
from ciuic_api.schema import describe_invalid_field, without_nulls
from ciuic_api.spec.loader import load_documents
from ciuic_api.training.compatibility import build_compatibility_key
from ciuic_api.training.spec import Training
from ciuic_api.wire.lineage import Attempt, CheckpointId
from ciuic_store.backends.base import StoreError
from ciuic_store.backends.transfers import MemoryReader
from ciuic_store.errors import ExportError
from ciuic_store.manifest import RunMetadata, ShardRecord
from ciuic_store.repository import CheckpointRepository
from ciuic_store.run_options import add_run_options, open_run
from ciuic_trainer.checkpoints.state import TrainState
from ciuic_trainer.data.dataset import FLAGGED_FORMAT, Manifest, read_manifest
from ciuic_trainer.model.build import build_model, build_transformers_config
from ciuic_trainer.model.moe_balance import choose_moe_version
from ciuic_trainer.model.parts import list_parameters_without_gradient

from .deepspeed_reader import DeepSpeedCheckpoint
from .inputs import fetch_pretrained

ATTEMPT = 1


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        prog="ciuic-import", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "directory", type=Path, metavar="DIRECTORY", help="contains `latest` and a subdirectory per tag"
    )
    parser.add_argument("job", type=Path, metavar="JOB.yaml")
    add_run_options(parser)
    parser.add_argument("--tag", help="checkpoint tag to import (default: the tag in the file `latest`)")
    parser.add_argument(
        "--data", type=Path, action="append", help="local directory of the job's data; repeat for each source"
    )
    options = parser.parse_args(arguments)
    try:
        checkpoint, world_size = import_checkpoint(options)
    except (ExportError, StoreError, TrainerError) as error:
        sys.exit(f"error: {error}")
    print(
        f"Imported checkpoint {checkpoint} of {world_size} ranks to {options.run}. Apply {options.job} to resume from it."
    )


def import_checkpoint(options: argparse.Namespace) -> tuple[CheckpointId, int]:
    training = _read_training(options.job)
    if training.sequence_length == "auto":
        raise ExportError("training.sequenceLength is auto, but the checkpoint does not record it; set it to a number")
    if training.lora or training.freeze:
        field = "lora" if training.lora else "freeze"
        raise ExportError(f"training.{field} is set, but an imported run trains all parameters; remove the field")
    paths = training.data.paths()
    remote_paths = [path for path in paths if path.startswith("s3://")]
    if remote_paths and not options.data:
        raise ExportError(
            f"the job's data is in {remote_paths[0]}; pass --data with a local directory that has its manifest.json"
        )
    sources = options.data or [Path(path) for path in paths]
    manifests = [read_manifest(source) for source in sources]
    saved = DeepSpeedCheckpoint(_resolve_tag(options.directory, options.tag))
    with tempfile.TemporaryDirectory() as scratch:
        pretrained, revision = fetch_pretrained(options, training.model, None, Path(scratch))
        with torch.device("meta"):
            model = build_model(build_transformers_config(training.model, training.get_sequence_length(), pretrained))
    _require_same_shapes(saved.layout, model)
    metadata = build_run_metadata(training, model, manifests, revision)
    run = open_run(options, compatibility_key=metadata.compatibility_key)
    if run.list_attempts() or run.list_checkpoints():
        raise ExportError(f"{options.run} has checkpoints already; choose another checkpoint.run")
    if (owner := run.read_owner()) is not None:
        raise ExportError(
            f"{options.run} was used by job {owner.namespace}/{owner.name}; choose another checkpoint.run"
        )
    checkpoint = CheckpointId(saved.steps, ATTEMPT)
    for rank in range(saved.world_size):
        identity = ShardIdentity(checkpoint=checkpoint, rank=rank, world_size=saved.world_size)
        _upload(run, _build_snapshot(saved, rank, metadata), identity)
    run.commit(checkpoint, [Attempt(attempt=ATTEMPT)], saved.world_size)
    return checkpoint, saved.world_size


def build_run_metadata(
    training: Training, model: Any, manifests: Sequence[Manifest], revision: str | None
) -> RunMetadata:
    """Describe an imported run as a new one. Omitted fields would select the behavior of an older trainer."""
    is_pretrained = training.model.pretrained is not None
    flagged = any(manifest.format == FLAGGED_FORMAT for manifest in manifests)
    # Version 2 would freeze published indexers, and then reject the checkpoint because it has their state.
    has_published_indexers = is_pretrained and bool(list_parameters_without_gradient(model))
    return RunMetadata(
        compatibility_key=build_compatibility_key(training),
        data_digest=" ".join(manifest.digest() for manifest in manifests),
        sequence_length=training.get_sequence_length(),
        data_paths=tuple(training.data.paths()),
        pretrained_revision=revision,
        moe_version=1 if has_published_indexers else choose_moe_version(model, training.model, flagged=flagged),
        saves_best=is_pretrained and training.eval.every_steps > 0 and training.saves_best(),
    )


def _read_training(job: Path) -> Training:
    try:
        document = next(
            candidate
            for candidate in load_documents(job.read_text(encoding="utf-8"))
            if candidate.get("kind", KIND) == KIND
        )
        return Training.model_validate(without_nulls(document["spec"]["training"]))
    except pydantic.ValidationError as error:
        raise ExportError(f"{job}: {describe_invalid_field(error.errors()[0], 'spec', 'training')}") from error
    except OSError as error:
        raise ExportError(f"{job} cannot be read: {error.strerror}") from error
    except (ValueError, LookupError, TypeError, AttributeError, StopIteration) as error:
        raise ExportError(f"{job} contains no DeepSeekJob with a spec.training") from error


def _resolve_tag(directory: Path, tag: str | None) -> Path:
    try:
        return directory / (tag or (directory / "latest").read_text().strip())
    except OSError as error:
        raise ExportError(f"{directory} has no file `latest`; select a subdirectory with --tag") from error


def _require_same_shapes(groups: Layout, model: Any) -> None:
    model_shapes = {name: list(parameter.shape) for name, parameter in model.named_parameters()}
    saved_shapes = {name: shape for group in groups for name, shape in group}
    if differing := sorted(
        name for name in {*model_shapes, *saved_shapes} if model_shapes.get(name) != saved_shapes.get(name)
    ):
        name = differing[0]
        raise ExportError(
            f"{name} has shape {model_shapes.get(name, 'none')} in training.model"
            f" but {saved_shapes.get(name, 'none')} in the checkpoint,"
            f" and there are {len(differing) - 1} more differences; correct training.model, or import a checkpoint"
            " that was saved without tensor or expert parallelism"
        )


def _build_snapshot(saved: DeepSpeedCheckpoint, rank: int, metadata: RunMetadata) -> Snapshot:
    """Convert one rank of a DeepSpeed checkpoint to a snapshot in the built-in trainer's format."""
    tensors, scaler = saved.read_tensors(rank), saved.loss_scaler()
    state = {
        "run": msgspec.to_builtins(metadata),
        "train": msgspec.to_builtins(TrainState(step=saved.steps, skipped_steps=saved.skipped_steps)),
        "engine": {
            "global_steps": saved.steps,
            "global_samples": saved.samples,
            "micro_steps": saved.steps,
            "skipped_steps": saved.skipped_steps,
        },
        "optimizer_step": saved.optimizer_step(),
        "loss_scale": get_scaler_state(scaler) if scaler else {},
        "layout": saved.layout,
        "rng": None,
        "digests": _compute_digests(tensors, saved.layout, rank, saved.world_size),
    }
    return Snapshot(tensors, state)


def _compute_digests(tensors: Mapping[str, torch.Tensor], groups: Layout, rank: int, world_size: int) -> dict[str, int]:
    pieces: list[list[Segment]] = [[] for _ in groups]
    for partition in iter_partitions(groups, world_size):
        elements = partition.element_range(rank)
        pieces[partition.group].append(Segment(partition.parameter, partition.offset, elements.start, len(elements)))
    return {
        kind: sum(compute_digest(tensors[f"{kind}.{number}"], group) for number, group in enumerate(pieces)) % 2**64
        for kind in PARTITIONED
    }


def _upload(run: CheckpointRepository, shard: Snapshot, identity: ShardIdentity) -> None:
    with tempfile.TemporaryFile() as file:
        for chunk in build_layout(identity, shard.specs(), shard.state).chunks(shard.data):
            file.write(chunk)
        file.flush()
        payload = memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))
        record = ShardRecord(
            rank=identity.rank,
            world_size=identity.world_size,
            checkpoint=identity.checkpoint,
            size_bytes=payload.nbytes,
            crc32s=(),
        )
        run.put_shard(record, MemoryReader(payload))


if __name__ == "__main__":
    main()
