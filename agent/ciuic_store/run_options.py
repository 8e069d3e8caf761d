"""The command-line options that locate a run and select a checkpoint. S3 credentials come from the environment."""

import argparse
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta

from ciuic_api.wire.agent_config import StoreConfig
from ciuic_api.wire.lineage import CheckpointId, filter_by_lineage
from ciuic_store.backends.base import ObjectNotFoundError, StoreError, StoreRejectedError
from ciuic_store.backends.factory import open_store, parse_url
from ciuic_store.errors import ExportError
from ciuic_store.manifest import DamagedCheckpointError, Manifest
from ciuic_store.pins import PinRefusedError
from ciuic_store.repository import CheckpointRepository

BEST = "best"
"""Selects the checkpoint with the lowest evaluation loss."""
Selection = CheckpointId | int | str | None
READER_PIN_DURATION = timedelta(hours=24)
"""The pin of a fork or an export expires after this time, in case its process is killed."""


def add_run_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "run",
        metavar="RUN",
        help="s3://BUCKET/PATH/NAMESPACE/JOB, pvc://CLAIM/PATH/NAMESPACE/JOB or an absolute path; .../RUN with checkpoint.run",
    )
    parser.add_argument("--endpoint", help="URL of an S3-compatible object store (default: AWS)")
    parser.add_argument("--region", help="region of the bucket")
    parser.add_argument(
        "--path-style",
        action=argparse.BooleanOptionalAction,
        help="use path-style instead of virtual-hosted-style S3 URLs",
    )


def add_checkpoint_option(parser: argparse._ActionsContainer) -> None:
    parser.add_argument(
        "--checkpoint",
        type=parse_checkpoint,
        metavar="STEP[.aATTEMPT]",
        help="checkpoint to use, or best (default: newest)",
    )


def add_export_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--dtype",
        choices=("bf16", "fp16", "fp32", "fp8"),
        help="data type of the weights (default: as pretrained, or bf16)",
    )
    parser.add_argument(
        "--data",
        help="directory with the tokenizer.json to use (default: that of the pretrained model, or of the job's data)",
    )
    parser.add_argument("--pretrained", help="new location of the pretrained model's files, if they have moved")
    parser.add_argument("--adapter", action="store_true", help="export only the LoRA adapters, not the merged model")
    parser.add_argument("--no-tokenizer", action="store_true", help="export the model without a tokenizer")


def parse_checkpoint(text: str) -> Selection:
    if text == BEST:
        return BEST
    checkpoint = int(text) if text.isdecimal() else CheckpointId.parse(text)
    if checkpoint is None:
        raise argparse.ArgumentTypeError(
            f"{text!r} is not a checkpoint ID; use STEP or STEP.aATTEMPT, for example 1000.a1"
        )
    return checkpoint


def list_current_checkpoints(run: CheckpointRepository) -> list[CheckpointId]:
    """Return the committed checkpoints on the lineage of the run's last attempt, newest first."""
    return filter_by_lineage(run.list_checkpoints(), find_last_attempt(run), run.list_attempts())


def find_last_attempt(run: CheckpointRepository) -> int:
    """Return the last attempt that has recorded its lineage or committed a checkpoint, or 0 if none has."""
    writers = [checkpoint.attempt for checkpoint in run.list_checkpoints()]
    return max([*writers, *(link.attempt for link in run.list_attempts())], default=0)


def select_checkpoint(run: CheckpointRepository, requested: Selection) -> Manifest:
    """Return the manifest of the requested checkpoint. A step, or None for the newest, refers to the current lineage."""
    if requested == BEST:
        requested = _find_best(run)
    committed = sorted(run.list_checkpoints(), reverse=True)
    if isinstance(requested, CheckpointId):
        matches = [checkpoint for checkpoint in committed if checkpoint == requested]
    else:
        matches = [checkpoint for checkpoint in list_current_checkpoints(run) if requested in (None, checkpoint.step)]
    if requested is not None and not matches:
        scope = " on the current lineage" if isinstance(requested, int) else ""
        available = ", ".join(map(str, committed)) or "none"
        raise ExportError(f"checkpoint {requested} does not exist{scope}; the run has {available}")
    if not matches:
        raise ExportError(
            "there is no checkpoint under this path; expected <checkpoint.path>/<namespace>/<job> or"
            " <checkpoint.path>/<checkpoint.run>"
        )
    try:
        return run.get_manifest(matches[0])
    except (DamagedCheckpointError, ObjectNotFoundError) as error:
        raise ExportError(
            f"checkpoint {matches[0]} cannot be used: {error}; choose another with --checkpoint"
        ) from error


def _find_best(run: CheckpointRepository) -> CheckpointId:
    """Return the committed checkpoint that the newest manifests name as the best. Raises ExportError."""
    current = list_current_checkpoints(run)
    for checkpoint in current:
        with suppress(DamagedCheckpointError, ObjectNotFoundError):
            best = run.get_manifest(checkpoint).shards[0].best
            if best is not None and best in current:
                return best
    raise ExportError("the run has no checkpoint that the built-in trainer has evaluated; choose a step instead")


@contextmanager
def hold_checkpoint(run: CheckpointRepository, requested: Selection, reason: str) -> Iterator[Manifest]:
    """Select a checkpoint and pin it while it is read. A store that is full or read-only can still be read without a pin."""
    manifest, key = select_checkpoint(run, requested), None
    try:
        key = run.pin(manifest, user=None, reason=reason, expires=datetime.now(UTC) + READER_PIN_DURATION)
    except (PinRefusedError, StoreRejectedError) as error:
        message = f"checkpoint {manifest.checkpoint} is not pinned, so its job may delete it while it is read: {error}"
        print(f"warning: {message}", file=sys.stderr)
    try:
        yield manifest
    finally:
        if key is not None:
            with suppress(StoreError):  # The pin expires by itself.
                run.pins.remove(key)


def open_run(options: argparse.Namespace, compatibility_key: str = "") -> CheckpointRepository:
    config = locate_url(options, options.run)
    return CheckpointRepository(open_store(config), config.prefix, compatibility_key=compatibility_key)


def locate_url(options: argparse.Namespace, url: str) -> StoreConfig:
    try:
        return parse_url(url, endpoint=options.endpoint, region=options.region, path_style=options.path_style)
    except ValueError as error:
        raise ExportError(str(error)) from error
