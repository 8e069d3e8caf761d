"""The command-line options that locate a run and select a checkpoint. S3 credentials come from the environment."""

import argparse

from ciuic_api.wire.agent_config import StoreConfig
from ciuic_api.wire.lineage import CheckpointId, filter_by_lineage
from ciuic_store.backends.base import ObjectNotFoundError
from ciuic_store.backends.factory import open_store, parse_url
from ciuic_store.errors import ExportError
from ciuic_store.manifest import DamagedCheckpointError, Manifest
from ciuic_store.repository import CheckpointRepository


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
        "--checkpoint", type=_parse_checkpoint, metavar="STEP[.aATTEMPT]", help="checkpoint to use (default: newest)"
    )


def add_export_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--dtype", choices=("bf16", "fp16", "fp32"), help="data type of the weights (default: as pretrained, or bf16)"
    )
    parser.add_argument(
        "--data",
        help="directory with the tokenizer.json to use (default: that of the pretrained model, or of the job's data)",
    )
    parser.add_argument("--pretrained", help="new location of the pretrained model's files, if they have moved")
    parser.add_argument("--no-tokenizer", action="store_true", help="export the model without a tokenizer")


def _parse_checkpoint(text: str) -> CheckpointId | int:
    checkpoint = int(text) if text.isdecimal() else CheckpointId.parse(text)
    if checkpoint is None:
        raise argparse.ArgumentTypeError(
            f"{text!r} is not a checkpoint ID; use STEP or STEP.aATTEMPT, for example 1000.a1"
        )
    return checkpoint


def list_current_checkpoints(run: CheckpointRepository) -> list[CheckpointId]:
    """Return the committed checkpoints on the lineage of the run's last attempt, newest first."""
    committed, attempts = run.list_checkpoints(), run.list_attempts()
    numbers = [*(link.attempt for link in attempts), *(checkpoint.attempt for checkpoint in committed)]
    return filter_by_lineage(committed, max(numbers, default=0), attempts)


def select_checkpoint(run: CheckpointRepository, requested: CheckpointId | int | None) -> Manifest:
    """Return the manifest of the requested checkpoint. A step, or None for the newest, refers to the current lineage."""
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


def open_run(options: argparse.Namespace, compatibility_key: str = "") -> CheckpointRepository:
    config = locate_url(options, options.run)
    return CheckpointRepository(open_store(config), config.prefix, compatibility_key=compatibility_key)


def locate_url(options: argparse.Namespace, url: str) -> StoreConfig:
    try:
        return parse_url(url, endpoint=options.endpoint, region=options.region, path_style=options.path_style)
    except ValueError as error:
        raise ExportError(str(error)) from error
