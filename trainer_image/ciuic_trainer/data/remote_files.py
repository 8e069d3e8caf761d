"""Waits for the S3 files that the pod's agent downloads on behalf of a rank."""

import time
import uuid
from collections.abc import Sequence
from pathlib import Path

from msgspec.structs import replace

from ciuic.errors import ConfigurationError
from ciuic.ipc.rank_env import RankEnv
from ciuic_store import data_requests
from ciuic_store.data_requests import DataFile

S3 = "s3://"
_POLL_SECONDS = 0.05


def require_download_dir(env: RankEnv, field: str, url: str) -> Path:
    """Return the directory into which the agent downloads S3 files. Raises ConfigurationError in a standalone run."""
    if env.data_dir is None:
        raise ConfigurationError(
            f"{field}: {url} cannot be downloaded in a standalone run, which has no agent; copy it to a local directory and"
            " use that path"
        )
    return env.data_dir


def run_requests(directory: Path, files: Sequence[DataFile], field: str) -> list[bytes]:
    """Let the agent perform S3 operations, and return their results. The names of `files` are replaced with unique ones.

    Raises ConfigurationError on a permanent failure.
    """
    requester = uuid.uuid4().hex
    files = [replace(file, name=f"{requester}-{number}") for number, file in enumerate(files)]
    data_requests.request_files(directory, requester, files)
    try:
        return [wait_for_download(directory, file.name, field).read_bytes() for file in files]
    finally:
        data_requests.request_files(directory, requester, ())


def wait_for_download(directory: Path, name: str, field: str) -> Path:
    """Wait until the agent has downloaded a file and return its path. Raises ConfigurationError on a permanent failure."""
    path = directory / name
    while not path.exists():
        problem = data_requests.read_problem(directory, name)
        if problem is not None and problem.permanent:
            raise ConfigurationError(f"{field}: {problem.message}")
        time.sleep(_POLL_SECONDS)
    return path
