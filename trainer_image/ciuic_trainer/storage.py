"""One interface for the files in a local directory, below an S3 prefix, or in the job's run.

Ranks reach the store themselves, with the endpoint and the credentials of `spec.checkpoint`. Each request asks for the
current keys, so they can be rotated while a job runs. A rank waits for a store that is down instead of failing, because
a restart would not help. The operator recognizes that wait by this module's name in the rank's stack, and limits it.
"""

import functools
import math
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple, Protocol, TypeVar

import msgspec

from ciuic.ipc.atomic_files import replace_atomically
from ciuic.ipc.rank_env import RankEnv
from ciuic_api.training.spec import RUN_SCHEME
from ciuic_api.wire.agent_config import StoreConfig
from ciuic_store.backends.base import (
    ObjectInfo,
    ObjectNotFoundError,
    Store,
    StoreAuthenticationError,
    StoreError,
    StoreRejectedError,
)
from ciuic_store.backends.directory import DirectoryStore
from ciuic_store.backends.factory import open_store
from ciuic_store.backends.transfers import FEW_THREADS
from ciuic_store.redaction import redact
from ciuic_store.result_inputs import IncompleteResultsError, InputStore, check_mounted_results
from ciuic_trainer.errors import ConfigurationError

S3_SCHEME = "s3://"
RETRY_SECONDS = 2.0
CREDENTIAL_RENEWAL_SECONDS = 300.0
"""Rejected credentials are retried for this long, because an updated Secret takes up to two minutes to reach a pod."""
Result = TypeVar("Result")


class ObjectRange(NamedTuple):
    file: str
    """The name of the file, relative to its folder."""
    start: int
    end: int

    @property
    def size_bytes(self) -> int:
        return self.end - self.start


class Folder(Protocol):
    def list_files(self) -> list[str]:
        """Return the relative paths of the files, or an empty list if the folder does not exist."""

    def read(self, names: Sequence[str]) -> list[bytes]: ...

    def read_optional(self, name: str) -> bytes:
        """Return the content of a file, or no bytes if there is no such file."""

    def write(self, name: str, create: Callable[[Path], object]) -> None:
        """Atomically add or replace a file. `create` writes its content to the path that it receives."""

    def delete(self, name: str) -> None: ...


class LocalFolder:
    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def list_files(self) -> list[str]:
        """List the files of the directory and its direct subdirectories. A model has no deeper files."""
        paths = [*self._directory.glob("*"), *self._directory.glob("*/*")]
        return sorted(str(path.relative_to(self._directory)) for path in paths if path.is_file())

    def read(self, names: Sequence[str]) -> list[bytes]:
        return [(self._directory / name).read_bytes() for name in names]

    def read_optional(self, name: str) -> bytes:
        path = self._directory / name
        return path.read_bytes() if path.is_file() else b""

    def write(self, name: str, create: Callable[[Path], object]) -> None:
        path = self._directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        with replace_atomically(path) as partial:
            create(partial)
            partial.chmod(0o644)  # safetensors creates files that only the owner can read.

    def delete(self, name: str) -> None:
        (self._directory / name).unlink(missing_ok=True)


class RemoteFolder:
    """A folder in a store. Its methods raise ConfigurationError if waiting cannot help."""

    def __init__(self, url: str, run: StoreConfig, field: str, *, timeout_seconds: float = math.inf) -> None:
        """`run` gives the S3 settings and the meaning of RUN_SCHEME. `field` names the setting in error messages."""
        self.url = url.rstrip("/")
        self._field = field
        self._timeout_seconds = timeout_seconds
        if url.startswith(RUN_SCHEME):
            bucket = None
            path = f"{run.prefix}/{url.removeprefix(RUN_SCHEME)}".strip("/")
        else:
            bucket, _, path = self.url.removeprefix(S3_SCHEME).partition("/")
        self.prefix = f"{path}/" if path else ""
        self.store = self.wait_for(lambda: _connect(run, bucket))

    def list_objects(self, start: str = "") -> list[ObjectInfo]:
        """Return the objects whose relative path begins with `start`."""
        return self.wait_for(lambda: self.store.list(self.prefix + start))

    def list_files(self) -> list[str]:
        return [entry.key.removeprefix(self.prefix) for entry in self.list_objects() if not entry.key.endswith("/")]

    def read(self, names: Sequence[str]) -> list[bytes]:
        return self.wait_for(lambda: list(self.store.get_all([self.prefix + name for name in names])))

    def read_optional(self, name: str) -> bytes:
        def read() -> bytes:
            try:
                return self.store.get(self.prefix + name)[0]
            except (StoreAuthenticationError, IncompleteResultsError):
                raise
            except (ObjectNotFoundError, StoreRejectedError):
                return b""  # Without permission to list the bucket, S3 returns 403 for a missing object.

        return self.wait_for(read)

    def read_ranges(self, pieces: Sequence[ObjectRange]) -> list[bytes]:
        parts = [(self.prefix + piece.file, range(piece.start, piece.end)) for piece in pieces]
        contents = self.wait_for(lambda: list(self.store.read_ranges(parts, lambda: True)))
        for piece, content in zip(pieces, contents, strict=True):
            if len(content) != piece.size_bytes:
                raise ConfigurationError(f"{self._field}: {self.url}/{piece.file} is truncated; upload it again")
        return contents

    def write(self, name: str, create: Callable[[Path], object]) -> None:
        if isinstance(store := self.store, DirectoryStore):  # The temporary directory is often on a small disk.
            self.wait_for(lambda: store.write_file(self.prefix + name, create))
            return
        with tempfile.TemporaryDirectory(prefix="ciuic-upload-") as scratch:
            create(Path(scratch, "file"))
            self.upload(name, Path(scratch, "file"))

    def upload(self, name: str, path: Path) -> None:
        with path.open("rb") as file:
            self.wait_for(lambda: self.store.upload(self.prefix + name, file, self.url))

    def delete(self, name: str) -> None:
        self.wait_for(lambda: self.store.delete(self.prefix + name))

    def wait_for(self, request: Callable[[], Result]) -> Result:
        """Repeat a request until it succeeds.

        Messages are redacted here, because the agent does not know the temporary keys that this process has fetched.
        """
        started = time.monotonic()
        reported = ""
        authenticated_at = started
        while True:
            try:
                # A stack trace has only the innermost frames, so this one would be hidden below those of boto3.
                with ThreadPoolExecutor(1, "store") as thread:
                    return thread.submit(request).result()
            except StoreError as error:
                message = f"{self._field}: {redact(str(error))}"
                now = time.monotonic()
                if isinstance(error, StoreAuthenticationError):
                    is_permanent = now - authenticated_at > CREDENTIAL_RENEWAL_SECONDS
                else:
                    is_permanent = isinstance(error, (ObjectNotFoundError, StoreRejectedError))
                    authenticated_at = now
                if is_permanent or now - started >= self._timeout_seconds:
                    raise ConfigurationError(message) from None
            if message != reported:
                print(f"waiting for {message}", file=sys.stderr, flush=True)
                reported = message
            time.sleep(RETRY_SECONDS)


def open_folder(path: str, env: RankEnv, field: str) -> Folder:
    """Open a directory or an S3 prefix from a rank. `field` names the setting in error messages."""
    if path.startswith((S3_SCHEME, RUN_SCHEME)):
        return open_remote_folder(path, env, field)
    return LocalFolder(Path(path))


def require_local_results(path: str, is_needed: Callable[[str], bool]) -> None:
    """Raise ConfigurationError if a path is in the results of a job, and these lack a file that `is_needed`."""
    try:
        check_mounted_results(path, is_needed)
    except IncompleteResultsError as error:
        raise ConfigurationError(f"{error}; download that job's files, and name their directory") from error


def find_run_directory(env: RankEnv) -> Path | None:
    """Return the directory of the job's run, if its store is on a file system."""
    run = msgspec.json.decode(env.store, type=StoreConfig) if env.store is not None else None
    return Path(run.directory, run.prefix) if run is not None and run.directory is not None else None


def open_remote_folder(url: str, env: RankEnv, field: str) -> RemoteFolder:
    """Open a URL from a rank. A standalone run has no store, and takes its S3 settings from the AWS variables."""
    run = StoreConfig(bucket="", prefix="")
    if env.store is not None:
        run = msgspec.json.decode(env.store, type=StoreConfig)
    return RemoteFolder(url, run, field)


@functools.cache
def _connect(run: StoreConfig, bucket: str | None) -> Store:
    """Return this process's client for a bucket, or with None for the store of the run."""
    config = msgspec.structs.replace(run, concurrency=FEW_THREADS)
    if bucket is None:
        return open_store(config)
    return InputStore(msgspec.structs.replace(config, bucket=bucket), "path in training")
