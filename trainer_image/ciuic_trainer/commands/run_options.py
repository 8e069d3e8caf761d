"""How a command names a run in S3. Used by the export and by `importing`. Credentials come from the environment."""

import argparse
from pathlib import Path

from ciuic_api.wire.agent_config import StoreConfig
from ciuic_trainer.checkpointing.repository import RunStore
from ciuic_trainer.storage.s3 import Store

from .errors import ExportError


def add_run_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("run", metavar="RUN", help="s3://BUCKET/PATH/NAMESPACE/JOB, or .../RUN with checkpoint.run")
    parser.add_argument("--endpoint", help="URL of a store that is not AWS")
    parser.add_argument("--region", help="of the bucket")
    parser.add_argument(
        "--path-style",
        action=argparse.BooleanOptionalAction,
        help="the bucket stands in the path of the URL, or before the host",
    )


def open_run(options: argparse.Namespace, *, world_size: int, contract: str) -> RunStore:
    bucket, _, prefix = options.run.removeprefix("s3://").strip("/").partition("/")
    if not options.run.startswith("s3://") or not bucket or not prefix:
        raise ExportError(f"{options.run} names no run; write s3://BUCKET/PATH/NAMESPACE/JOB")
    return RunStore(_store(options, bucket), prefix, world_size=world_size, contract=contract)


def config_of_weights(options: argparse.Namespace, pretrained: str | None, scratch: Path) -> Path | None:
    """Where the config.json lies that a model began with: beside the weights, or fetched from there into `scratch`."""
    if pretrained is None or not pretrained.startswith("s3://"):
        return Path(pretrained) if pretrained is not None else None
    bucket, _, folder = pretrained.removeprefix("s3://").strip("/").partition("/")
    file = scratch / "config.json"
    file.write_bytes(_store(options, bucket).get(f"{folder}/config.json")[0])
    return file


def _store(options: argparse.Namespace, bucket: str) -> Store:
    return Store(
        StoreConfig(
            bucket=bucket,
            prefix="",
            endpoint=options.endpoint,
            region=options.region,
            path_style=options.path_style,
        )
    )
