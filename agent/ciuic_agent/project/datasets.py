"""Downloads the entries of `spec.datasets`, once per pod. `ciuic_store.datasets` describes the format.

A dataset in a bucket is treated like an uploaded one, with its listing as the manifest. The first pod records that
listing in the run, so all pods of a job get the same files: later objects are ignored, and a changed object is an
error. The results of another job include the files that have no plain copy.

The number of finished chunks is kept on a volume of the pod. A download therefore continues after an error or a
container restart, and a finished one costs no request. Files are written in place, because no command runs before all
of them are complete.
"""

import errno
import hashlib
import os
import shutil
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

import msgspec
from msgspec.structs import replace

from ciuic.protocol.units import format_bytes
from ciuic_agent.project.errors import PreparationError
from ciuic_api.wire.agent_config import AgentConfig, Dataset, StoreConfig, get_code_key
from ciuic_store.backends.base import (
    PART_BYTES,
    ObjectInfo,
    ObjectNotFoundError,
    Store,
    StoreError,
    StoreRejectedError,
    WriteConflictError,
    call_with_retries,
)
from ciuic_store.backends.factory import open_store
from ciuic_store.datasets import Chunk, File, Manifest, get_chunk_key, get_manifest_key, list_bucket_objects
from ciuic_store.local_files import is_plain_path
from ciuic_store.result_inputs import IncompleteResultsError, InputStore

FIELD = "spec.datasets"
ANNOUNCE_SECONDS = 5.0
MAX_PENDING_BYTES = 128 * 1024**2
"""The chunks that are being downloaded take at most this much of the pod's memory, which may have a low limit."""
COMPLETE = "complete"
UPLOAD_AGAIN = "Repeat the command that has uploaded the data. It uploads what is missing."
RESTORE_OBJECT = "Restore the object, or start a new job."
COMPLETE_RESULTS = (
    f"Run the job that writes them again. If this job does not need those files, name a directory below in {FIELD}."
)
MORE_SPACE = (
    "Request enough ephemeral-storage in spec.resources, so that the pod gets a node with room, or keep the data on a"
    " volume that podTemplate mounts."
)


class _Uploaded:
    """A dataset that the plugin has uploaded to the job's store."""

    def __init__(self, config: AgentConfig, dataset: Dataset) -> None:
        assert config.store is not None
        self.store = open_store(_limit_concurrency(config.store, PART_BYTES))
        self._prefix = config.datasets_prefix
        self._digest = dataset.source

    def read_manifest(self) -> Manifest:
        key = get_manifest_key(self._prefix, self._digest)
        content = call_with_retries(lambda: self.store.get(key)[0])
        self._verify(key, content)
        return msgspec.json.decode(content, type=Manifest)

    def get_key(self, chunk: Chunk) -> str:
        return get_chunk_key(self._prefix, chunk.name)

    def verify_chunk(self, chunk: Chunk, content: bytes) -> None:
        self._verify(self.get_key(chunk), content)

    def verify_version(self) -> None:
        """Do nothing, because the hashes have proved the content."""

    def _verify(self, key: str, content: bytes) -> None:
        if hashlib.sha256(content).hexdigest() != key.rpartition("/")[2]:
            cause = f"The dataset's object {self.store.get_uri(key)} was changed after its upload."
            raise PreparationError(cause, f"Delete it, and check who can write to the store. {UPLOAD_AGAIN}")


class _InBucket:
    """An object or a prefix, which is read with the endpoint and the credentials of the job's store."""

    def __init__(self, config: AgentConfig, dataset: Dataset) -> None:
        assert config.store is not None
        self._run = config.store
        self._uri = dataset.source
        bucket, _, self._key = dataset.source.removeprefix("s3://").partition("/")
        self._bucket = replace(config.store, bucket=bucket, directory=None)
        self.store = InputStore(self._bucket, FIELD)
        self._record = get_code_key(self._run.prefix, _hash(f"{config.job_uid} {dataset.source}"), "listing.json")
        self._objects: list[ObjectInfo] = []

    def read_manifest(self) -> Manifest:
        content = call_with_retries(partial(self._pin_listing, open_store(self._run)))
        self._objects, is_file = msgspec.json.decode(content, type=tuple[list[ObjectInfo], bool])
        prefix = f"{self._key.rstrip('/')}/"
        if is_file:
            prefix = self._key[: self._key.rfind("/") + 1]
        files = [File(entry.key.removeprefix(prefix), entry.size_bytes) for entry in self._objects]
        chunks = [
            Chunk(entry.key, min(PART_BYTES, entry.size_bytes - offset), offset)
            for entry in self._objects
            for offset in range(0, entry.size_bytes, PART_BYTES)
        ]
        largest_bytes = max((chunk.size_bytes for chunk in chunks), default=1)
        self.store = InputStore(_limit_concurrency(self._bucket, largest_bytes), FIELD)
        return Manifest(files, chunks, is_file)

    def _pin_listing(self, run: Store) -> bytes:
        with suppress(ObjectNotFoundError):
            return run.get(self._record)[0]
        objects, is_file = list_bucket_objects(self.store, self._key)
        if not objects:
            raise PreparationError(
                f"The dataset {self._uri} does not exist or is empty.", f"Check the source in {FIELD}."
            )
        with suppress(WriteConflictError):
            run.put(self._record, msgspec.json.encode((objects, is_file)), new=True)
        return run.get(self._record)[0]

    def get_key(self, chunk: Chunk) -> str:
        return chunk.name

    def verify_chunk(self, chunk: Chunk, content: bytes) -> None:
        if len(content) != chunk.size_bytes:
            raise self._explain_change(chunk.name)

    def verify_version(self) -> None:
        current = {entry.key: (entry.size_bytes, entry.etag) for entry in list_bucket_objects(self.store, self._key)[0]}
        for entry in self._objects:
            if current.get(entry.key) != (entry.size_bytes, entry.etag):
                raise self._explain_change(entry.key)

    def _explain_change(self, key: str) -> PreparationError:
        return PreparationError(
            f"{self.store.get_uri(key)} has changed since the job started, so its pods would train on different data.",
            RESTORE_OBJECT,
        )


def fetch_datasets(config: AgentConfig, announce: Callable[[str, str | None], None], *, has_run: bool) -> None:
    """Download what this pod lacks. This blocks, and raises PreparationError.

    With `has_run`, the job has had its data before, so no error is permanent.
    """
    for dataset in config.datasets:
        if dataset.source.startswith("s3://"):
            subject = f"The dataset {dataset.source}"
            remedy_if_missing = RESTORE_OBJECT
            open_source: type[_Uploaded | _InBucket] = _InBucket
        else:
            subject = f"The dataset for {dataset.path}"
            remedy_if_missing = UPLOAD_AGAIN
            open_source = _Uploaded
        try:
            if _read_progress(config, dataset) != COMPLETE:
                _download(config, dataset, open_source(config, dataset), announce)
            continue
        except PreparationError as error:
            cause = error.cause
            remedy = error.remedy
        except IncompleteResultsError as error:
            cause = f"{subject} is incomplete: {error}."
            remedy = COMPLETE_RESULTS
        except (ObjectNotFoundError, msgspec.DecodeError) as error:
            cause = f"{subject} is incomplete: {error}."
            remedy = remedy_if_missing
        except StoreError as error:
            cause = f"{subject} cannot be read: {error}."
            if not isinstance(error, StoreRejectedError):
                raise PreparationError(cause, "Check the store. The pod keeps trying.", is_permanent=False) from error
            remedy = "It is read with the endpoint and the keys of the store."
        except OSError as error:
            cause = f"{subject} cannot be written: {error}."
            remedy = MORE_SPACE if error.errno in (errno.ENOSPC, errno.EDQUOT) else f"Choose another path in {FIELD}."
        raise PreparationError(cause, remedy, is_permanent=not has_run)


def _download(
    config: AgentConfig, dataset: Dataset, source: _Uploaded | _InBucket, announce: Callable[[str, str | None], None]
) -> None:
    activity = f"Downloading the dataset for {dataset.path}"
    record = _get_record(config, dataset)
    announce(activity, None)
    manifest = source.read_manifest()
    done_chunks = int(_read_progress(config, dataset) or 0)
    done_bytes = sum(chunk.size_bytes for chunk in manifest.chunks[:done_chunks])
    total_bytes = manifest.size_bytes
    directory = Path(dataset.path)
    files = manifest.files
    if manifest.is_file and not dataset.path.endswith("/"):
        directory, files = directory.parent, [File(directory.name, total_bytes)]
    for file in files:
        if not is_plain_path(file.name):
            raise PreparationError(
                f"The dataset has the name {file.name!r:.200}, which no file can have.", "Rename it."
            )
    directory.mkdir(parents=True, exist_ok=True)
    _check_space(config, directory, total_bytes, done_bytes)

    chunks = manifest.chunks[done_chunks:]
    announced_at = time.monotonic()
    parts = [(source.get_key(chunk), range(chunk.offset, chunk.offset + chunk.size_bytes)) for chunk in chunks]
    writer = _FileWriter(directory, files, done_bytes)
    with closing(source.store.read_ranges(parts, lambda: True)) as contents:
        for count, (chunk, content) in enumerate(zip(chunks, contents, strict=True), done_chunks + 1):
            source.verify_chunk(chunk, content)
            writer.write(content)
            done_bytes += len(content)
            _write_progress(record, str(count))
            if time.monotonic() - announced_at >= ANNOUNCE_SECONDS:
                announced_at = time.monotonic()
                announce(activity, f"{format_bytes(done_bytes)} of {format_bytes(total_bytes)}")
    writer.finish()
    try:
        source.verify_version()
    except PreparationError:
        record.unlink(missing_ok=True)  # The files may have the changed content.
        raise
    _write_progress(record, COMPLETE)
    record.with_suffix(".bytes").write_text(str(total_bytes))


def _limit_concurrency(store: StoreConfig, chunk_bytes: int) -> StoreConfig:
    return replace(store, concurrency=min(store.concurrency, MAX_PENDING_BYTES // chunk_bytes))


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


def _get_record(config: AgentConfig, dataset: Dataset) -> Path:
    return Path(config.datasets_directory, f".progress-{_hash(dataset.source + dataset.path)}")


def _read_progress(config: AgentConfig, dataset: Dataset) -> str:
    """Return the number of finished chunks, COMPLETE, or nothing."""
    with suppress(FileNotFoundError):
        return _get_record(config, dataset).read_text().strip()
    return ""


def _write_progress(record: Path, text: str) -> None:
    with os.fdopen(os.open(record, os.O_WRONLY | os.O_CREAT, 0o644), "w") as file:  # Truncating could lose the count.
        file.write(text.ljust(20))


def _check_space(config: AgentConfig, directory: Path, total_bytes: int, done_bytes: int) -> None:
    """Raise PreparationError if a dataset cannot fit.

    Above a limit, the kubelet would evict this pod and each replacement.
    """
    earlier_bytes = sum(
        int(path.read_text() or 0) for path in Path(config.datasets_directory).glob(".progress-*.bytes")
    )
    rooms = {"the node's disk has {} free": shutil.disk_usage(directory).free + done_bytes}
    if config.disk_limit_bytes:
        rooms["the pod's ephemeral-storage limit leaves {}"] = config.disk_limit_bytes - earlier_bytes
    if mount := max(filter(directory.is_relative_to, config.volume_limits), key=len, default=None):
        rooms["its volume is limited to {}"] = config.volume_limits[mount]
    for text, room_bytes in rooms.items():
        if total_bytes > room_bytes:
            cause = (
                f"The dataset for {directory} has {format_bytes(total_bytes)}, but"
                f" {text.format(format_bytes(room_bytes))}."
            )
            raise PreparationError(cause, MORE_SPACE)


class _FileWriter:
    """Splits a stream into files, beginning at a byte offset. It never writes through a link."""

    def __init__(self, directory: Path, files: list[File], start: int) -> None:
        self._directory = directory.resolve()
        self._last_parent = self._directory
        self._remaining = self._skip(files, start)
        self._file: File | None = None
        self._offset = 0

    @staticmethod
    def _skip(files: list[File], start: int) -> Iterator[tuple[File, int]]:
        for file in files:
            if start == 0 or start < file.size_bytes:
                yield file, start
            start = max(0, start - file.size_bytes)

    def write(self, content: bytes) -> None:
        rest = memoryview(content)
        while rest:
            if self._file is None or self._offset == self._file.size_bytes:
                self._file, self._offset = next(self._remaining, (None, 0))
            if self._file is None:
                raise PreparationError("The dataset has more data than its files.", UPLOAD_AGAIN)
            piece = rest[: self._file.size_bytes - self._offset]
            self._write_piece(self._file, self._offset, piece)
            self._offset = self._offset + len(piece)
            rest = rest[len(piece) :]

    def finish(self) -> None:
        """Create the empty files at the end."""
        for file, offset in self._remaining:
            self._write_piece(file, offset, memoryview(b""))

    def _write_piece(self, file: File, offset: int, piece: memoryview) -> None:
        path = self._directory / file.name
        if path.parent != self._last_parent:
            if path.parent.resolve() != path.parent:
                raise OSError(errno.ELOOP, "a directory is a link", str(path.parent))
            path.parent.mkdir(parents=True, exist_ok=True)
            self._last_parent = path.parent
        flags = os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW
        if not offset:
            flags |= os.O_TRUNC
        with os.fdopen(os.open(path, flags, 0o644), "wb") as output:
            output.seek(offset)
            output.write(piece)
