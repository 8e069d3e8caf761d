"""Opens the directories and URLs that the options of an offline command name."""

import argparse
from pathlib import Path

import msgspec

from ciuic_api.training.spec import RUN_SCHEME
from ciuic_store.run_options import locate_url
from ciuic_trainer.storage import S3_SCHEME, Folder, LocalFolder, RemoteFolder


def open_input(options: argparse.Namespace, path: str) -> Folder:
    if path.startswith((S3_SCHEME, RUN_SCHEME)):
        return open_remote_input(options, path)
    return LocalFolder(Path(path))


def open_remote_input(options: argparse.Namespace, url: str) -> RemoteFolder:
    """Open a URL. Unlike a rank, a command does not wait for a store that is down."""
    settings = {"endpoint": options.endpoint, "region": options.region, "path_style": options.path_style}
    run = msgspec.structs.replace(locate_url(options, options.run), **settings)
    return RemoteFolder(url, run, url, timeout_seconds=0)
