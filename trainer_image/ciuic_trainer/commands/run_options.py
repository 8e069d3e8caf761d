"""The command-line options that locate a run in S3. Credentials come from the environment."""

import argparse
from pathlib import Path

from ciuic_api.wire.agent_config import StoreConfig
from ciuic_trainer.checkpointing.repository import CheckpointRepository
from ciuic_trainer.storage.s3 import Store

from .errors import ExportError


def add_run_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("run", metavar="RUN", help="s3://BUCKET/PATH/NAMESPACE/JOB, or .../RUN with checkpoint.run")
    parser.add_argument("--endpoint", help="URL of an S3-compatible object store (default: AWS)")
    parser.add_argument("--region", help="region of the bucket")
    parser.add_argument(
        "--path-style",
        action=argparse.BooleanOptionalAction,
        help="use path-style instead of virtual-hosted-style S3 URLs",
    )


def open_run(options: argparse.Namespace, *, world_size: int, compatibility_key: str) -> CheckpointRepository:
    bucket, _, prefix = options.run.removeprefix("s3://").strip("/").partition("/")
    if not options.run.startswith("s3://") or not bucket or not prefix:
        raise ExportError(f"{options.run} is not the URI of a run; use s3://BUCKET/PATH/NAMESPACE/JOB")
    return CheckpointRepository(
        _open_store(options, bucket), prefix, world_size=world_size, compatibility_key=compatibility_key
    )


def fetch_pretrained_config(options: argparse.Namespace, pretrained: str | None, scratch: Path) -> Path | None:
    """Return a local path for the pretrained model's config.json, downloading it into `scratch` if it is in S3."""
    if pretrained is None:
        return None
    if not pretrained.startswith("s3://"):
        return Path(pretrained)
    bucket, _, prefix = pretrained.removeprefix("s3://").strip("/").partition("/")
    file = scratch / "config.json"
    file.write_bytes(_open_store(options, bucket).get(f"{prefix}/config.json")[0])
    return file


def _open_store(options: argparse.Namespace, bucket: str) -> Store:
    return Store(
        StoreConfig(
            bucket=bucket,
            prefix="",
            endpoint=options.endpoint,
            region=options.region,
            path_style=options.path_style,
        )
    )
