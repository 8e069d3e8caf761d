"""The command-line options that locate a run, select a checkpoint and name an export.

S3 credentials come from the environment.
"""

import argparse
import os
import tempfile
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

from ciuic_api.wire.agent_config import StoreConfig
from ciuic_store.backends.factory import open_store, parse_url
from ciuic_store.repository import CheckpointRepository
from ciuic_store.selection import ExportError, parse_checkpoint


def add_run_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "run",
        metavar="RUN",
        help=(
            "s3://BUCKET/PATH/NAMESPACE/JOB, pvc://CLAIM/PATH/NAMESPACE/JOB or an absolute path;"
            " .../RUN with checkpoint.run"
        ),
    )
    parser.add_argument("--endpoint", help="URL of an S3-compatible object store (default: AWS)")
    parser.add_argument("--region", help="region of the bucket")
    parser.add_argument(
        "--path-style",
        action=argparse.BooleanOptionalAction,
        help="force path-style or virtual-hosted-style S3 URLs (default: what the store accepts)",
    )


def add_checkpoint_option(parser: argparse._ActionsContainer) -> None:
    parser.add_argument(
        "--checkpoint",
        type=parse_checkpoint,
        metavar="STEP[.aATTEMPT]",
        help="checkpoint to use, or best (default: newest)",
    )


def add_destination_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("destination", metavar="DESTINATION", help="a path or a URI; it must not exist yet")


def open_export(options: argparse.Namespace) -> AbstractContextManager[Path]:
    """Provide an empty directory, whose files appear at `options.destination` if the block succeeds.

    Raises ExportError.
    """
    if "://" in options.destination:
        return _open_remote_export(options)
    return _open_local_export(Path(options.destination))


@contextmanager
def _open_remote_export(options: argparse.Namespace) -> Iterator[Path]:
    config = locate_url(options, options.destination)
    store = open_store(config)
    if store.list(f"{config.prefix}/"):
        raise ExportError(f"{options.destination} is not empty; specify a new location")
    with tempfile.TemporaryDirectory() as scratch:
        yield Path(scratch)
        files = filter(Path.is_file, Path(scratch).rglob("*"))
        # config.json comes last, so that an incomplete model cannot be loaded.
        for path in sorted(files, key=lambda path: path.name == "config.json"):
            with path.open("rb") as file:
                store.upload(f"{config.prefix}/{path.relative_to(scratch)}", file)


@contextmanager
def _open_local_export(directory: Path) -> Iterator[Path]:
    if directory.exists():
        raise ExportError(f"{directory} already exists; specify a new directory")
    try:
        directory.parent.mkdir(parents=True, exist_ok=True)
        temporary = tempfile.TemporaryDirectory(prefix=f".{directory.name}-", dir=directory.parent)
    except PermissionError as error:
        raise ExportError(
            f"user {os.getuid()} may not create {directory}; make its parent writable for this user"
        ) from error
    with temporary as scratch:
        unfinished = Path(scratch, "files")
        unfinished.mkdir()
        yield unfinished
        unfinished.rename(directory)


def open_run(options: argparse.Namespace) -> CheckpointRepository:
    config = locate_url(options, options.run)
    return CheckpointRepository(open_store(config), config.prefix, compatibility_key="")


def locate_url(options: argparse.Namespace, url: str) -> StoreConfig:
    try:
        return parse_url(url, endpoint=options.endpoint, region=options.region, path_style=options.path_style)
    except ValueError as error:
        raise ExportError(str(error)) from error
