"""A checkpoint store on a shared file system, such as NFS or Lustre.

Each object is written to a temporary file, synced and then renamed, so readers never see part of an object.
"""

import errno
import os
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from stat import S_ISVTX
from typing import IO

from ciuic_api.wire.agent_config import StoreConfig
from ciuic_store.backends.base import (
    IncompleteUpload,
    ObjectInfo,
    ObjectNotFoundError,
    Store,
    StoreError,
    StoreFullError,
    StoreRejectedError,
    StoreUnreachableError,
    WriteConflictError,
)
from ciuic_store.backends.transfers import RangeReader, RequestBody
from ciuic_store.volume_watch import watch_volume

PARTIAL_PREFIX = ".ciuic-partial-"
HIDDEN_PREFIXES = (PARTIAL_PREFIX, ".nfs", ".fuse_hidden")
"""NFS and FUSE keep a deleted file under another name for as long as it is open."""
UNSUPPORTED = (errno.EPERM, errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP)
CREATE_ATTEMPTS = 5


class DirectoryStore(Store):
    def __init__(self, config: StoreConfig) -> None:
        super().__init__(config.concurrency)
        assert config.directory is not None
        self._root = Path(config.directory)
        self._run = self._root / config.prefix
        self._claim = config.bucket
        self.location = f"volume {config.bucket}" if config.bucket else f"directory {self._run}"

    # --- Small objects ---

    def get_uri(self, key: str) -> str:
        return f"pvc://{self._claim}/{key}" if self._claim else str(self._root / key)

    def get(self, key: str) -> tuple[bytes, str]:
        with self._open(key) as file:
            return file.read(), _build_etag(os.fstat(file.fileno()))

    def put(self, key: str, data: bytes, *, new: bool = False) -> None:
        with self._create(key, new=new) as file:
            file.write(data)

    def list(self, prefix: str) -> list[ObjectInfo]:
        with self._translate_errors(prefix):
            return sorted(filter(_is_visible, self._walk(prefix)), key=lambda entry: entry.key)

    def list_directories(self, prefix: str) -> tuple[str, ...]:
        with self._translate_errors(prefix):
            names = sorted(entry.name for entry in self._scan(prefix.rstrip("/")) if entry.is_dir())
            return tuple(name for name in names if any(map(_is_visible, self._walk(f"{prefix}{name}/"))))

    def delete(self, key: str) -> None:
        directory = self._locate(key).parent
        with self._translate_errors(key), suppress(FileNotFoundError):
            self._locate(key).unlink()
            _sync_directory(directory)  # After a power failure, a manifest must not reappear without its shards.
        with suppress(OSError), watch_volume(self._run):
            while self._run in directory.parents:
                directory.rmdir()
                directory = directory.parent

    def list_incomplete_uploads(self, prefix: str) -> tuple[IncompleteUpload, ...]:
        with self._translate_errors(prefix):
            files = [entry for entry in self._walk(prefix) if Path(entry.key).name.startswith(PARTIAL_PREFIX)]
        return tuple(IncompleteUpload(entry.key, "", entry.modified) for entry in files)

    def abort(self, upload: IncompleteUpload) -> None:
        self.delete(upload.key)

    # --- Large objects ---

    def _upload(self, key: str, body: RangeReader) -> None:
        def write(_: int, offset: int, part: RequestBody) -> None:
            data = part.read()
            with watch_volume(self._run):
                while data:
                    written = os.pwrite(file.fileno(), data, offset)
                    data, offset = data[written:], offset + written

        with self._create(key) as file:
            self._write_parts(body, write)

    def _read_range(self, key: str, part: range, is_needed: Callable[[], bool]) -> bytes:
        with self._open(key) as file:
            file.seek(part.start)
            return file.read(len(part))

    # --- Files ---

    def _locate(self, key: str) -> Path:
        if key and {"", ".", ".."} & set(key.split("/")):
            raise StoreRejectedError(
                f"{key} is not a valid path in {self.location}; use a checkpoint.path and checkpoint.run without empty,"
                " '.' or '..' segments"
            )
        return self._root / key

    def _revalidate(self, key: str) -> None:
        """Open the ancestors of a missing path, because NFS otherwise caches its absence for up to a minute."""
        self._root.stat()  # A missing volume must not look like an empty one.
        for parent in reversed(Path(key).parents):
            with suppress(FileNotFoundError, PermissionError):
                os.close(os.open(self._root / parent, os.O_RDONLY))

    @contextmanager
    def _open(self, key: str) -> Iterator[IO[bytes]]:
        path = self._locate(key)
        with self._translate_errors(key):
            if not path.exists():
                self._revalidate(key)
            try:
                file = path.open("rb")
            except FileNotFoundError:
                raise ObjectNotFoundError(f"{key} is not in {self.location}") from None
            with file:
                yield file

    def _scan(self, key: str) -> Iterator[os.DirEntry[str]]:
        path = self._locate(key)
        if not path.exists():
            self._revalidate(key)
        with suppress(FileNotFoundError), os.scandir(path) as entries:
            yield from entries

    def _walk(self, prefix: str) -> Iterator[ObjectInfo]:
        directory, slash, start = prefix.rpartition("/")
        for entry in self._scan(directory):
            if not entry.name.startswith(start):
                continue
            key = directory + slash + entry.name
            if entry.is_dir(follow_symlinks=False):
                yield from self._walk(f"{key}/")
                continue
            with suppress(FileNotFoundError):
                stat = entry.stat()
                yield ObjectInfo(key, stat.st_size, _build_etag(stat), datetime.fromtimestamp(stat.st_mtime, UTC))

    @contextmanager
    def _create(self, key: str, *, new: bool = False) -> Iterator[IO[bytes]]:
        """Yield a temporary file, and publish it durably under `key` unless the caller raises an exception."""
        path = self._locate(key)
        temporary = path.with_name(PARTIAL_PREFIX + uuid.uuid4().hex)
        with self._translate_errors(key):
            try:
                with self._create_temporary(temporary) as file:
                    yield file
                    file.flush()
                    os.fsync(file.fileno())
                if new:
                    self._publish_if_absent(temporary, key)
                else:
                    temporary.replace(path)
                _sync_directory(path.parent)
            finally:
                with suppress(OSError):
                    temporary.unlink()

    def _create_temporary(self, path: Path) -> IO[bytes]:
        for _ in range(CREATE_ATTEMPTS):
            with suppress(FileNotFoundError):  # A concurrent deletion can remove the directory while it is empty.
                self._make_directory(path.parent)
                return path.open("xb")
        return path.open("xb")

    def _make_directory(self, path: Path) -> None:
        if path == self._root or path.is_dir():
            return
        self._make_directory(path.parent)
        with suppress(FileExistsError):
            path.mkdir()
            mode = path.parent.stat().st_mode
            if not mode & S_ISVTX:  # The sticky bit asks to keep users apart.
                with suppress(OSError):  # Other users who may write to the parent must be able to resume the run.
                    path.chmod(mode | 0o700)
        _sync_directory(path.parent)

    def _publish_if_absent(self, temporary: Path, key: str) -> None:
        path = self._locate(key)
        try:
            os.link(temporary, path)
        except FileExistsError:
            if not path.samefile(temporary):  # NFS also reports this error after it has repeated a successful request.
                raise WriteConflictError(f"{key} in {self.location} was written by another client") from None
        except OSError as error:
            if error.errno not in UNSUPPORTED:
                raise
            temporary.replace(path)  # Without hard links, this is a store that ignores the condition.

    # --- Errors ---

    @contextmanager
    def _translate_errors(self, key: str) -> Iterator[None]:
        try:
            with watch_volume(self._run):
                yield
        except OSError as error:
            raise self._translate_error(error, key) from error

    def _translate_error(self, error: OSError, key: str) -> StoreError:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            return StoreFullError(f"{self.location} is full ({error.strerror}): free up space or expand the volume")
        if isinstance(error, PermissionError):
            return StoreRejectedError(
                f"{self.location} denies user {os.getuid()} access to {key}: make the directory writable for this user, or"
                " set runAsUser or fsGroup in podTemplate.spec.securityContext"
            )
        if error.errno in (errno.EROFS, errno.ENOTDIR, errno.EISDIR, errno.ENAMETOOLONG, errno.EFBIG):
            return StoreRejectedError(
                f"{self.location} cannot store {key} ({error.strerror}): use a writable directory as checkpoint.path"
            )
        return StoreUnreachableError(f"{self.location} is unavailable: {error}")


def _is_visible(entry: ObjectInfo) -> bool:
    return not entry.key.rpartition("/")[2].startswith(HIDDEN_PREFIXES)


def _build_etag(stat: os.stat_result) -> str:
    return f"{stat.st_ino:x}-{stat.st_mtime_ns:x}-{stat.st_size:x}"


def _sync_directory(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in UNSUPPORTED:
            raise
    finally:
        os.close(descriptor)
