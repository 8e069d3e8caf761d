"""The command-line options that locate a run. S3 credentials come from the environment."""

import argparse
from pathlib import Path

from ciuic_api.wire.agent_config import StoreConfig
from ciuic_trainer.checkpointing.repository import CheckpointRepository
from ciuic_trainer.storage.factory import open_store, parse_url

from .errors import ExportError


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


def open_run(options: argparse.Namespace, *, world_size: int, compatibility_key: str) -> CheckpointRepository:
    config = _locate(options, options.run)
    return CheckpointRepository(
        open_store(config), config.prefix, world_size=world_size, compatibility_key=compatibility_key
    )


def fetch_pretrained_config(options: argparse.Namespace, pretrained: str | None, scratch: Path) -> Path | None:
    """Return a local path for the pretrained model's config.json, downloading it into `scratch` if it is in S3."""
    if pretrained is None:
        return None
    if not pretrained.startswith("s3://"):
        return Path(pretrained)
    config = _locate(options, f"{pretrained.rstrip('/')}/config.json")
    file = scratch / "config.json"
    file.write_bytes(open_store(config).get(config.prefix)[0])
    return file


def _locate(options: argparse.Namespace, url: str) -> StoreConfig:
    try:
        return parse_url(url, endpoint=options.endpoint, region=options.region, path_style=options.path_style)
    except ValueError as error:
        raise ExportError(str(error)) from error
