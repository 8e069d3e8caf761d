"""The interface, errors and retry policy that all checkpoint stores share."""

import random
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from datetime import datetime
from typing import IO, Any, NamedTuple, TypeVar

from ciuic_api.backoff import backoff_seconds
from ciuic_store.backends.transfers import (
    RangeReader,
    RequestBody,
    TransferCanceledError,
    TransferPool,
    as_range_reader,
)
from ciuic_store.manifest import list_blocks
from ciuic_store.snapshots import checksum

Result = TypeVar("Result")
CONNECT_SECONDS = 3
PART_BYTES = 8 * 1024**2
MAX_PARTS = 10_000
"""S3 accepts at most this many parts, so larger objects use a multiple of PART_BYTES."""
PART_ATTEMPTS = 7
"""Each part is tried this many times. One failed part fails the whole shard, and a busy store may throttle 10% of
requests."""
PART_BACKOFF_SECONDS = (0.5, 4.0)
"""The initial and maximum delay of the exponential backoff between attempts to transfer a part."""


class StoreError(Exception):
    """The base class for errors from the object store."""


class StoreUnreachableError(StoreError):
    """The object store did not respond or returned a server error. The request can be retried."""


class StoreThrottledError(StoreUnreachableError):
    """The object store has asked for fewer requests, and has not executed this one."""


class StoreRejectedError(StoreError):
    """The request cannot succeed until the user fixes the credentials, the bucket or the object store's
    configuration."""


class StoreAuthenticationError(StoreRejectedError):
    """Authentication failed because of invalid credentials or clock skew. Both can be fixed while the job waits."""


class StoreFullError(StoreRejectedError):
    """The disk is full or the quota is used up."""


class ObjectNotFoundError(StoreError):
    """The requested object does not exist in the bucket."""


class WriteConflictError(StoreError):
    """A conditional write failed because the object already exists."""


@dataclass(frozen=True)
class ObjectInfo:
    key: str
    size_bytes: int
    etag: str
    modified: datetime


@dataclass(frozen=True)
class IncompleteUpload:
    """A multipart upload that was neither completed nor aborted.

    Its parts are billed but do not appear in object listings.
    """

    key: str
    upload_id: str
    initiated: datetime


class CopySource(NamedTuple):
    """Bytes of an object that become a piece of another one."""

    key: str
    span: range
    is_whole: bool
    """Whether these are all bytes of the object."""


@dataclass
class UploadProgress:
    """What the store has accepted of one object."""

    key: str
    size_bytes: int
    may_continue: bool
    incomplete: IncompleteUpload | None = None
    """The backend sets this as soon as there is anything to abort."""
    parts: dict[range, tuple[int, Any]] = field(default_factory=dict)
    """The CRC-32 of each written part, and the backend's receipt for it. The backend removes the parts that it has
    lost."""


class UploadBody(RangeReader):
    def __init__(self, source: RangeReader, progress: UploadProgress) -> None:
        def read(part: range) -> memoryview:
            try:
                return source.read_range(part)
            except OSError as error:
                raise _SourceReadError(error) from error

        super().__init__(source.size_bytes, read, source.is_needed)
        self.progress = progress


def compute_backoff_seconds(attempts: int) -> float | None:
    """Return the jittered backoff in seconds after `attempts` failed attempts, or None if no attempts remain."""
    if attempts >= PART_ATTEMPTS:
        return None
    return random.uniform(0.5, 1.0) * backoff_seconds(attempts, *PART_BACKOFF_SECONDS)


def call_with_retries(
    call: Callable[[], Result],
    is_needed: Callable[[], bool] = lambda: True,
    *,
    after: type[StoreUnreachableError] = StoreUnreachableError,
) -> Result:
    """Run `call`, retrying with backoff `after` the store was unreachable, while the result is still needed.

    Without retries, one throttled request would fail an operation that consists of thousands of requests.
    """
    attempts = 1
    while True:
        try:
            return call()
        except after:
            delay = compute_backoff_seconds(attempts)
            if delay is None or not is_needed():
                raise
        time.sleep(delay)
        attempts += 1


def call_despite_throttling(call: Callable[..., Result], *arguments: object) -> Result:
    """Send one request, and repeat it with backoff only if it was throttled. An outage is reported at once."""
    return call_with_retries(lambda: call(*arguments), after=StoreThrottledError)


class _SourceReadError(Exception):
    """Carries an OSError of an upload's source past a backend, which would take it for a failure of the store."""

    def __init__(self, error: OSError) -> None:
        self.error = error


class Store(ABC):
    """A flat set of objects that become visible atomically. All methods block, are thread-safe and raise StoreError."""

    location: str
    """Names the store in messages, for example `bucket models` or `volume shared`."""

    def __init__(self, concurrency: int) -> None:
        self._pool = TransferPool(concurrency)
        self.parts_uploaded = 0
        """Counts all successfully uploaded parts, which shows that a long upload is still making progress."""
        self._interrupted: dict[str, UploadProgress] = {}
        """The last interrupted upload of each series, unless it is running again."""

    # --- Small objects ---

    @abstractmethod
    def get_uri(self, key: str) -> str:
        """Return the URI under which users can find an object."""

    @abstractmethod
    def get(self, key: str) -> tuple[bytes, str]:
        """Return the content and ETag of an object. Raises ObjectNotFoundError if it does not exist."""

    @abstractmethod
    def put(self, key: str, data: bytes, *, new: bool = False) -> None:
        """Write an object. With `new`, raises WriteConflictError if it exists and the store has create-if-absent."""

    has_create_if_absent = False
    """Whether the store is known to honor `put(new=True)`."""

    def detect_create_if_absent(self, key: str) -> None:
        """Set `has_create_if_absent` by trying to overwrite and then to recreate an existing scratch object."""
        self.has_create_if_absent = self._try_create_if_absent(key, lambda: self.put(key, b"probe", new=True))

    def _try_create_if_absent(self, key: str, create: Callable[[], object]) -> bool:
        try:
            call_despite_throttling(create)
            return False
        except WriteConflictError:
            call_despite_throttling(self.delete, key)
        try:
            call_despite_throttling(create)
            return True
        except WriteConflictError:  # The store rejects every conditional write.
            call_despite_throttling(self.put, key, b"probe")
            return False

    @abstractmethod
    def list(self, prefix: str) -> list[ObjectInfo]:
        """Return all objects whose key starts with `prefix`, sorted by key.

        Some stores list a new object late, so only `has_object` or `get` can show that one is missing.
        """

    def has_object(self, key: str, min_bytes: int = 0) -> bool:
        """Ask the store for the key itself, and return whether the object exists with at least this size."""
        # The response to a HEAD request has no error code, so a proxy's 404 would look like the store's.
        last = max(min_bytes - 1, 0)
        try:
            return bool(self._read_range(key, range(last, last + 1), lambda: True)) or min_bytes == 0
        except ObjectNotFoundError:
            return False

    def list_files(self, prefix: str) -> Sequence[str]:
        """Return the keys of the objects directly below `prefix`, which must end with a slash."""
        return [entry.key for entry in self.list(prefix) if "/" not in entry.key.removeprefix(prefix)]

    def get_all(self, keys: Sequence[str]) -> Generator[bytes]:
        """Download small objects concurrently, with retries, and yield their contents in order."""
        return self._pool.map(lambda key: call_with_retries(lambda: self.get(key)[0]), keys)

    @abstractmethod
    def list_directories(self, prefix: str) -> tuple[str, ...]:
        """Return the names of the nonempty directories directly below `prefix`, which must end with a slash."""

    @abstractmethod
    def delete(self, key: str) -> None:
        """Delete an object if it exists."""

    @abstractmethod
    def list_incomplete_uploads(self, prefix: str) -> tuple[IncompleteUpload, ...]:
        """Return the uploads below `prefix` that are still running or were interrupted."""

    @abstractmethod
    def abort(self, upload: IncompleteUpload) -> None:
        """Free the space of an incomplete upload."""

    # --- Large objects ---

    def upload(self, key: str, body: RangeReader | IO[bytes], series: str = "") -> None:
        """Upload a whole seekable file.

        If reading it raises an exception, an existing object is left unchanged. That exception is passed on as it is,
        so an OSError always concerns the file and never the store.

        `series` names objects that are uploaded one after the other, such as the shards of one rank. The store keeps
        the parts of the last one that an outage has interrupted. Repeating that upload reads the whole file again, but
        sends only the parts that are missing or have changed.
        """
        source = as_range_reader(body)
        progress = UploadProgress(key, source.size_bytes, may_continue=bool(series) and source.size_bytes > PART_BYTES)
        earlier = self._interrupted.pop(series, None) if progress.may_continue else None
        if earlier is not None and (earlier.key, earlier.size_bytes) == (key, source.size_bytes):
            progress = earlier
            earlier = None
        kept = None
        try:
            self._upload(key, UploadBody(source, progress))
            progress.incomplete = None
        except _SourceReadError as failure:
            raise failure.error from None
        except (StoreUnreachableError, StoreAuthenticationError):
            kept = progress if progress.parts else earlier
            raise
        finally:
            unneeded = [item for item in (earlier, progress) if item is not kept]
            if kept is not None and self._interrupted.setdefault(series, kept) is not kept:
                unneeded.append(kept)
            for item in filter(None, unneeded):
                self._discard(item)

    def _discard(self, progress: UploadProgress) -> None:
        if progress.incomplete is not None:
            with suppress(StoreError):  # Retention aborts what an outage leaves behind.
                self.abort(progress.incomplete)

    @abstractmethod
    def _upload(self, key: str, body: UploadBody) -> None:
        """Write an object atomically, and continue `body.progress` if the backend can."""

    def copy(self, key: str, sources: Sequence[CopySource], on_progress: Callable[[], None]) -> bool:
        """Let the store join pieces of objects into a new one, which appears atomically.

        Returns False if the store cannot do that, so that the caller must read and write the bytes.
        """
        return False

    def _write_parts(self, body: UploadBody, write: Callable[[int, int, RequestBody], Result]) -> Sequence[Result]:
        """Concurrently call `write` with the index, byte offset and content of each part that the store lacks.

        Returns the results for all parts.
        """
        weight = max(1, -(-body.size_bytes // (MAX_PARTS * PART_BYTES)))
        part_bytes = weight * PART_BYTES
        progress = body.progress
        stop = threading.Event()

        def is_needed() -> bool:
            return not stop.is_set() and body.is_needed()

        def write_part(part: range) -> Result:
            if not is_needed():
                raise TransferCanceledError
            data = body.read_range(part)
            crc32 = checksum.crc32(data) if progress.may_continue else None
            written = progress.parts.pop(part, None)
            if written is not None and written[0] == crc32:
                result: Result = written[1]
            else:
                result = write(part.start // part_bytes, part.start, RequestBody(data, is_needed))
                self.parts_uploaded += 1
            if crc32 is not None:
                progress.parts[part] = crc32, result
            return result

        return tuple(self._pool.map(write_part, list_blocks(body.size_bytes, part_bytes), weight=weight, stop=stop))

    def read_ranges(self, parts: Sequence[tuple[str, range]], is_needed: Callable[[], bool]) -> Generator[bytes]:
        """Download byte ranges of objects concurrently and yield them in order.

        A range is cut short at the end of its object. Raises TransferCanceledError when the data is no longer needed.
        """
        with closing(self._pool.map(lambda part: self._read_range(*part, is_needed), parts)) as results:
            for _ in parts:
                if not is_needed():
                    raise TransferCanceledError
                yield next(results)

    @abstractmethod
    def _read_range(self, key: str, part: range, is_needed: Callable[[], bool]) -> bytes:
        """Read a byte range, which is cut short at the end of the object."""
