"""Brings token data and weights from S3 before the ranks need them. One thread; used by `runtime`.

What is wanted stands in a folder of the attempt (shared/data_files.py). The ranks say it in the order in which they will read.
"""

import logging
import threading
import time
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

import msgspec

from ciuic_api.wire.agent_config import StoreConfig
from ciuic_trainer.checkpointing.manifest import DamagedCheckpointError
from ciuic_trainer.ipc import data_requests
from ciuic_trainer.ipc.data_requests import DataFile, DownloadProblem
from ciuic_trainer.storage.s3 import (
    PART_BYTES,
    ObjectNotFoundError,
    Store,
    StoreAuthenticationError,
    StoreError,
    StoreRejectedError,
)

from .cache import NoRoom, ShardCache

logger = logging.getLogger(__name__)

LOOK_SECONDS = 0.2
AGAIN_SECONDS = 2.0
"""After something could not be brought."""
RENEWAL_SECONDS = 300.0
"""New keys are waited for so long: pods have them two minutes after the Secret."""


class Preload:
    def __init__(self, config: StoreConfig, cache: ShardCache | None) -> None:
        """`config`: endpoint, region and credentials are those of the checkpoints."""
        self._config = config
        self._cache = cache
        self._folder: Path | None = None
        self._told: tuple[Path | None, dict[str, DownloadProblem]] = (None, {})
        """Problems, and in which folder they stand."""
        self._stores: dict[str, Store] = {}
        self._denied_since: float | None = None

    def follow(self, folder: Path) -> None:
        """Of the attempt that starts."""
        first, self._folder = self._folder is None, folder
        if first:
            threading.Thread(target=self._work, name="preload", daemon=True).start()

    def _work(self) -> None:
        while True:
            try:
                moved = self._next()
            except Exception:
                logger.exception("data prefetch failed with an unexpected error")
                moved = False
            if not moved:
                time.sleep(AGAIN_SECONDS if self._told[1] else LOOK_SECONDS)

    def _next(self) -> bool:
        """Brings the first file that is missing. False: there is none, or it can not be had now."""
        folder = self._folder
        assert folder is not None
        files = data_requests.read_requests(folder)
        names = {file.name for file in files}
        for found in data_requests.list_downloaded(folder):
            if found.name not in names:
                found.unlink()  # first: what a rank finds here is kept
        if self._cache is not None:
            self._cache.keep(files)
        problems: dict[str, DownloadProblem] = {}
        moved = False
        for file in files:
            try:
                moved = self._bring(folder, file)
            except (StoreError, DamagedCheckpointError, NoRoom, OSError) as error:
                problems[file.name] = DownloadProblem(str(error), self._lasts(file, error))
            if moved:
                break
        if not problems:
            self._denied_since = None
        self._tell(folder, problems)
        return moved

    def _bring(self, folder: Path, file: DataFile) -> bool:
        """False: it is there already, or another pod is bringing it to this disk."""
        found = folder / file.name
        bucket, _, key = file.url.removeprefix("s3://").partition("/")
        if file.crc32 is None or file.size_bytes is None:
            if found.exists():
                return False
            draft = found.with_name(f".{file.name}")
            with draft.open("wb") as opened:
                size_bytes = sum(opened.write(piece) for piece in self._content(bucket, key, file))
            if file.pieces and size_bytes != sum(piece.size_bytes for piece in file.pieces):
                raise DamagedCheckpointError(f"a file of {file.url} is shorter than it says; copy it again")
            draft.rename(found)
            return True
        if self._cache is None:
            raise StoreRejectedError("token data in S3 is kept on a disk of the node: set spec.cache")
        if not self._cache.take(file):
            starts = range(0, file.size_bytes, PART_BYTES)
            parts = [(key, range(start, min(start + PART_BYTES, file.size_bytes))) for start in starts]
            with closing(self._store(bucket).read_ranges(parts, lambda: True)) as pieces:
                return self._cache.put(file, pieces)
        if not found.is_symlink():
            found.symlink_to(self._cache.place(file))
            return True
        return False

    def _content(self, bucket: str, key: str, file: DataFile) -> Iterable[bytes]:
        if file.pieces:
            parts = [(f"{key}/{piece.file}", range(piece.start, piece.end)) for piece in file.pieces]
            return self._store(bucket).read_ranges(parts, lambda: True)
        try:
            return [self._store(bucket).get(key)[0]]
        except StoreAuthenticationError:
            raise
        except (
            ObjectNotFoundError,
            StoreRejectedError,
        ):  # S3 says 403 of what is not there to keys that may not list the bucket
            if file.optional:
                return []
            raise

    def _store(self, bucket: str) -> Store:
        if bucket not in self._stores:
            self._stores[bucket] = Store(
                msgspec.structs.replace(self._config, bucket=bucket, prefix=""), "path in training"
            )
        return self._stores[bucket]

    def _lasts(self, file: DataFile, error: Exception) -> bool:
        """What came damaged is fetched once more."""
        if isinstance(error, StoreAuthenticationError):
            now = time.monotonic()
            self._denied_since = self._denied_since or now
            return now - self._denied_since > RENEWAL_SECONDS
        return isinstance(error, (ObjectNotFoundError, StoreRejectedError, PermissionError)) or (
            isinstance(error, DamagedCheckpointError) and file.name in self._told[1]
        )

    def _tell(self, folder: Path, problems: dict[str, DownloadProblem]) -> None:
        for name, problem in problems.items():
            if self._told[1].get(name) != problem:
                logger.warning("%s can not be brought: %s", name, problem.message)
        if (folder, problems) != self._told and (problems or self._told[1]):
            data_requests.write_problems(folder, problems)
        self._told = folder, problems
