"""The command-line options that locate a run and select a checkpoint. S3 credentials come from the environment."""

import argparse
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta

from ciuic_api.wire.agent_config import StoreConfig
from ciuic_api.wire.lineage import CheckpointId
from ciuic_store.backends.base import StoreError, StoreRejectedError
from ciuic_store.backends.factory import open_store, parse_url
from ciuic_store.errors import ExportError
from ciuic_store.manifest import Manifest
from ciuic_store.pins import PinRefusedError
from ciuic_store.repository import CheckpointRepository
from ciuic_store.selection import BEST, LATEST, CheckpointSelector, select_checkpoint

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


def parse_checkpoint(text: str) -> CheckpointSelector:
    if text in (BEST, LATEST):
        return text
    checkpoint = int(text) if text.isdecimal() else CheckpointId.parse(text)
    if checkpoint is None:
        raise argparse.ArgumentTypeError(
            f"{text!r} is not a checkpoint; use {LATEST}, {BEST}, a step such as 1000, or a name such as 1000.a2"
        )
    return checkpoint


@contextmanager
def hold_checkpoint(run: CheckpointRepository, requested: CheckpointSelector, reason: str) -> Iterator[Manifest]:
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
