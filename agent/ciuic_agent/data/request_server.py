"""Serves the requests with which ranks download, list, upload and delete objects, since they have no store credentials.

Ranks list their requests, most urgent first, in the attempt's data directory. See `ciuic_store.data_requests`.
"""

import logging
import time
from collections.abc import Collection, Iterable, Sequence, Set
from contextlib import closing
from pathlib import Path

import msgspec

from ciuic_agent.data.cache import CacheFullError, ShardCache
from ciuic_agent.threads import Worker
from ciuic_api.wire.agent_config import StoreConfig
from ciuic_store import data_requests
from ciuic_store.backends.base import (
    PART_BYTES,
    ObjectNotFoundError,
    Store,
    StoreAuthenticationError,
    StoreError,
    StoreRejectedError,
)
from ciuic_store.backends.factory import open_store
from ciuic_store.backends.s3 import S3Store
from ciuic_store.data_requests import RUN_SCHEME, DataFile, DownloadProblem, ObjectSummary, Operation
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.volume_watch import watch_volume

logger = logging.getLogger(__name__)

CONCURRENCY = 10
"""Inputs are downloaded during training, so they get fewer connections and less memory than checkpoints."""
POLL_SECONDS = 0.2
RETRY_SECONDS = 2.0
"""The delay before a failed download is retried."""
CREDENTIAL_RENEWAL_SECONDS = 300.0
"""Rejected S3 credentials are retried for this long, because an updated Secret takes up to two minutes to reach a pod."""


class DataRequestServer:
    """Performs the operations that ranks request, in one background thread."""

    def __init__(self, config: StoreConfig, cache: ShardCache | None) -> None:
        """Create a server that uses the endpoint, region and credentials of the checkpoint store."""
        self._config = config
        self._cache = cache
        self._directory: Path | None = None
        self._problems: dict[str, DownloadProblem] = {}
        """The download errors last published to the ranks, keyed by file name."""
        self._problems_dir: Path | None = None
        self._stores: dict[str, Store] = {}
        self._denied_since: float | None = None
        self._worker = Worker("data requests", self._fetch_until_stopped)

    def serve_directory(self, directory: Path) -> None:
        """Serve the download requests in the data directory of a new attempt. The first call starts the thread."""
        first, self._directory = self._directory is None, directory
        if first:
            self._worker.start()

    def _fetch_until_stopped(self) -> None:
        while not self._worker.stopping:
            with watch_volume(self._cache.directory if self._cache is not None else None):
                made_progress = self._fetch_next()
            if not made_progress:
                self._worker.sleep(RETRY_SECONDS if self._problems else POLL_SECONDS)

    def _fetch_next(self) -> bool:
        """Fetch the first requested file that is missing. Returns False if none is missing or none can be fetched now."""
        directory = self._directory
        assert directory is not None
        awaited = data_requests.list_awaited(directory)
        files = sorted(data_requests.read_requests(directory), key=lambda file: file.name not in awaited)
        self._release_except(directory, files)
        problems: dict[str, DownloadProblem] = {}
        made_progress = False
        for file in files:
            try:
                if file.name in awaited:
                    made_progress = self._fetch_awaited_file(directory, file, files, awaited)
                else:
                    made_progress = self._fetch_file(directory, file)
            except (StoreError, DamagedCheckpointError, CacheFullError, OSError) as error:
                problems[file.name] = DownloadProblem(str(error), self._is_permanent(file, error))
            if made_progress:
                break
        if not problems:
            self._denied_since = None
        self._publish_problems(directory, problems)
        return made_progress

    def _release_except(self, directory: Path, files: Collection[DataFile]) -> None:
        names = {file.name for file in files}
        for path in data_requests.list_downloaded(directory):
            if path.name not in names:
                path.unlink()  # before unlocking, so that a rank never sees a link to a file that can be evicted
        if self._cache is not None:
            self._cache.release_except(files)

    def _fetch_awaited_file(
        self, directory: Path, file: DataFile, files: Sequence[DataFile], awaited: Set[str]
    ) -> bool:
        """Fetch a file on which a rank is blocked. Prefetched shards make room for it, the least urgent one first."""
        kept = list(files)
        prefetched = [other for other in files if other.name not in awaited and (directory / other.name).is_symlink()]
        while True:
            try:
                return self._fetch_file(directory, file)
            except CacheFullError:
                if not prefetched:
                    raise
                kept.remove(prefetched.pop())
                self._release_except(directory, kept)

    def _fetch_file(self, directory: Path, file: DataFile) -> bool:
        """Download a file or link it from the cache. Returns False if it is present or another pod is downloading it."""
        path = directory / file.name
        store, key = self._locate(file.url)
        if file.crc32 is None or file.size_bytes is None:
            if path.exists():
                return False
            temporary = path.with_name(f".{file.name}")
            with watch_volume(None), temporary.open("wb") as stream:
                size_bytes = sum(stream.write(piece) for piece in _run_operation(store, key, file))
            if file.pieces and size_bytes != sum(piece.size_bytes for piece in file.pieces):
                raise DamagedCheckpointError(f"a file in {file.url} is truncated; upload it again")
            temporary.rename(path)
            return True
        if self._cache is None:
            raise StoreRejectedError("token data in S3 requires a cache on the node's disk; set spec.cache")
        if not self._cache.acquire(file):
            starts = range(0, file.size_bytes, PART_BYTES)
            parts = [(key, range(start, min(start + PART_BYTES, file.size_bytes))) for start in starts]
            with closing(store.read_ranges(parts, lambda: True)) as chunks:
                # Without the lock, a more urgent file that does not fit either would evict this one in every round.
                if not self._cache.put(file, chunks) or not self._cache.acquire(file):
                    return False
        if not path.is_symlink():
            path.symlink_to(self._cache.get_path(file))
            return True
        return False

    def _locate(self, url: str) -> tuple[Store, str]:
        """Return the store and the key of a URL."""
        if url.startswith(RUN_SCHEME):
            return self._get_store(RUN_SCHEME), f"{self._config.prefix}/{url.removeprefix(RUN_SCHEME)}"
        bucket, _, key = url.removeprefix("s3://").partition("/")
        return self._get_store(bucket), key

    def _get_store(self, bucket: str) -> Store:
        """Return the client for a bucket. The checkpoint store counts as a bucket named RUN_SCHEME."""
        if bucket not in self._stores:
            config = msgspec.structs.replace(self._config, concurrency=CONCURRENCY)
            if bucket == RUN_SCHEME:
                self._stores[bucket] = open_store(config)
            else:
                config = msgspec.structs.replace(config, bucket=bucket, prefix="")
                self._stores[bucket] = S3Store(config, "path in training")
        return self._stores[bucket]

    def _is_permanent(self, file: DataFile, error: Exception) -> bool:
        """Return whether a download error is permanent. A corrupt download is retried once."""
        if isinstance(error, StoreAuthenticationError):
            now = time.monotonic()
            self._denied_since = self._denied_since or now
            return now - self._denied_since > CREDENTIAL_RENEWAL_SECONDS
        if isinstance(error, CacheFullError):
            return self._cache is not None and 0 < self._cache.limit_bytes < (file.size_bytes or 0)
        if isinstance(error, DamagedCheckpointError):
            return file.name in self._problems
        return isinstance(error, (ObjectNotFoundError, StoreRejectedError, PermissionError))

    def _publish_problems(self, directory: Path, problems: dict[str, DownloadProblem]) -> None:
        for name, problem in problems.items():
            if self._problems.get(name) != problem:
                logger.warning("cannot transfer %s: %s", name, problem.message)
        if (directory, problems) != (self._problems_dir, self._problems) and (problems or self._problems):
            data_requests.write_problems(directory, problems)
        self._problems_dir, self._problems = directory, problems


def _run_operation(store: Store, key: str, file: DataFile) -> Iterable[bytes]:
    """Perform the requested operation and return the content of its result file."""
    match file.operation:
        case Operation.DOWNLOAD:
            return _read_content(store, key, file)
        case Operation.LIST:
            prefix = f"{key}/" if key else ""
            return [f"{entry.key.removeprefix(prefix)}\n".encode() for entry in store.list(prefix)]
        case Operation.DESCRIBE:
            summaries = [ObjectSummary(entry.key, entry.size_bytes, entry.etag) for entry in store.list(key)]
            return [msgspec.json.encode(summaries)]
        case Operation.UPLOAD:
            with Path(file.source).open("rb") as stream:
                store.upload(key, stream)
        case Operation.DELETE:
            store.delete(key)
    return []


def _read_content(store: Store, key: str, file: DataFile) -> Iterable[bytes]:
    if file.pieces:
        parts = [(f"{key}/{piece.file}", range(piece.start, piece.end)) for piece in file.pieces]
        return store.read_ranges(parts, lambda: True)
    try:
        return [store.get(key)[0]]
    except (ObjectNotFoundError, StoreRejectedError) as error:
        # Without permission to list the bucket, S3 returns 403 for a missing object.
        if file.optional and not isinstance(error, StoreAuthenticationError):
            return []
        raise
