"""A checkpoint store on a shared file system, such as NFS or Lustre.

Each object is written to a temporary file, synced and then renamed, so readers never see part of an object.

Other users of the volume may create symbolic links in it at any time. Each access therefore opens one directory after
the other, from the mount point and without following links, and then works relative to the last descriptor. The only
link that is honored is one from an object to another file of the same run, and only for reading.
"""

import errno
import os
import shutil
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from stat import S_IMODE, S_ISLNK, S_ISREG, S_ISVTX
from typing import IO

from ciuic_api.wire.agent_config import StoreConfig
from ciuic_store.backends.base import (
    CopySource,
    IncompleteUpload,
    ObjectInfo,
    ObjectNotFoundError,
    Store,
    StoreError,
    StoreFullError,
    StoreRejectedError,
    StoreUnreachableError,
    UploadBody,
    UploadProgress,
    WriteConflictError,
)
from ciuic_store.backends.transfers import RequestBody
from ciuic_store.snapshots import checksum
from ciuic_store.volume_watch import watch_volume

PARTIAL_PREFIX = ".ciuic-partial-"
HIDDEN_PREFIXES = (PARTIAL_PREFIX, ".nfs", ".fuse_hidden")
"""NFS and FUSE keep a deleted file under another name for as long as it is open."""
UNSUPPORTED = (errno.EPERM, errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP)
COPY_BYTES = 64 * 1024**2
CREATE_ATTEMPTS = 5
MAX_DEPTH = 64
"""Listings ignore deeper directories, which only an attacker creates. Each level holds descriptors."""


class _CopyUnsupportedError(Exception):
    """The file system cannot copy between two files."""


class DirectoryStore(Store):
    def __init__(self, config: StoreConfig) -> None:
        super().__init__(config.concurrency)
        assert config.directory is not None
        self._root = Path(config.directory)
        self._run = self._root / config.prefix
        self._claim = config.bucket
        self.location = f"volume {config.bucket}" if config.bucket else f"directory {self._run}"

    def create_private_run(self) -> None:
        """Create the run's directory for this user alone. One that exists keeps the access that its owner has given."""
        key = self._run.relative_to(self._root).as_posix()
        *parents, name = self._split(key)
        with self._translate_errors(key), self._enter(parents, create=True) as directory, suppress(FileExistsError):
            os.mkdir(name, 0o700, dir_fd=directory)
            _sync_directory(directory)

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
            entries = self._scan(prefix.rstrip("/"))
            names = sorted(entry.name for entry in entries if entry.is_dir(follow_symlinks=False))
            return tuple(name for name in names if any(map(_is_visible, self._walk(f"{prefix}{name}/"))))

    def delete(self, key: str) -> None:
        *parents, name = self._split(key)
        with self._translate_errors(key), suppress(FileNotFoundError), self._enter(parents) as directory:
            os.unlink(name, dir_fd=directory)
            _sync_directory(directory)  # After a power failure, a manifest must not reappear without its shards.
        with suppress(OSError, StoreError), watch_volume(self._run):
            while self._run in self._root.joinpath(*parents).parents:
                *parents, name = parents
                with self._enter(parents) as directory:
                    os.rmdir(name, dir_fd=directory)

    def list_incomplete_uploads(self, prefix: str) -> tuple[IncompleteUpload, ...]:
        with self._translate_errors(prefix):
            files = [entry for entry in self._walk(prefix) if Path(entry.key).name.startswith(PARTIAL_PREFIX)]
        return tuple(IncompleteUpload(entry.key, "", entry.modified) for entry in files)

    def abort(self, upload: IncompleteUpload) -> None:
        self.delete(upload.key)

    # --- Large objects ---

    def _upload(self, key: str, body: UploadBody) -> None:
        def write(_: int, offset: int, part: RequestBody) -> None:
            data = part.read()
            with watch_volume(self._run):
                while data:
                    written = os.pwrite(file.fileno(), data, offset)
                    data = data[written:]
                    offset = offset + written

        with self._create(key, progress=body.progress) as file:
            _forget_lost_parts(file, body.progress)
            self._write_parts(body, write)

    def write_file(self, key: str, create: Callable[[Path], object]) -> None:
        """Publish the file that `create` writes to the path that it receives. Some libraries accept only a path."""
        *parents, name = self._split(key)
        scratch = PARTIAL_PREFIX + uuid.uuid4().hex
        with self._translate_errors(key), self._enter(parents, create=True) as directory:
            os.mkdir(scratch, 0o755, dir_fd=directory)  # No other user can put a link there.
            try:
                with self._enter([*parents, scratch]) as own, watch_volume(None):
                    path = Path(f"/proc/self/fd/{own}/{scratch}")
                    path.touch()
                    mode = path.stat().st_mode
                    create(path)
                    with path.open("rb") as file:
                        with suppress(OSError):  # safetensors replaces it with a file that only the owner can read.
                            os.fchmod(file.fileno(), S_IMODE(mode))
                        os.fsync(file.fileno())
                    os.replace(scratch, name, src_dir_fd=own, dst_dir_fd=directory)
                _sync_directory(directory)
            finally:
                shutil.rmtree(scratch, ignore_errors=True, dir_fd=directory)

    def copy(self, key: str, sources: Sequence[CopySource], on_progress: Callable[[], None]) -> bool:
        """File systems such as NFS 4.2 and XFS do this without sending or even duplicating the bytes."""
        try:
            with self._create(key) as file, watch_volume(None):
                for source in sources:
                    for start in source.span[::COPY_BYTES]:
                        self._copy_range(source.key, range(start, min(start + COPY_BYTES, source.span.stop)), file)
                        on_progress()
        except _CopyUnsupportedError:
            return False
        return True

    def _copy_range(self, key: str, span: range, target: IO[bytes]) -> None:
        if not hasattr(os, "copy_file_range"):
            raise _CopyUnsupportedError
        with self._open(key) as source:
            while span:
                try:
                    copied = os.copy_file_range(source.fileno(), target.fileno(), len(span), span.start)
                except OSError as error:
                    if error.errno not in (*UNSUPPORTED, errno.EXDEV):
                        raise
                    copied = 0
                if not copied:
                    raise _CopyUnsupportedError
                span = span[copied:]

    def _read_range(self, key: str, part: range, is_needed: Callable[[], bool]) -> bytes:
        with self._open(key) as file:
            file.seek(part.start)
            return file.read(len(part))

    # --- Files ---

    def _split(self, key: str) -> Sequence[str]:
        names = key.split("/") if key else []
        if {"", ".", ".."} & set(names):
            raise StoreRejectedError(
                f"{key} is not a valid path in {self.location}; use a checkpoint.path and checkpoint.run without empty,"
                " '.' or '..' segments"
            )
        return names

    @contextmanager
    def _enter(self, names: Sequence[str], *, create: bool = False) -> Iterator[int]:
        """Yield a descriptor of a directory. Raises FileNotFoundError, or StoreRejectedError at a symbolic link.

        Opening the ancestors also makes NFS revalidate them. It would otherwise cache an absence for up to a minute.
        """
        try:
            directory = _open_directory(self._root, None)
        except FileNotFoundError as error:  # A missing volume must not look like an empty one.
            raise self._translate_error(error, "") from error
        open_child = _open_or_make_directory if create else _open_directory
        try:
            for depth, name in enumerate(names, 1):
                try:
                    child = open_child(name, directory)
                except OSError:
                    if _is_link(name, directory):
                        raise self._refuse_link("/".join(names[:depth])) from None
                    raise
                os.close(directory)
                directory = child
            yield directory
        finally:
            os.close(directory)

    def _follow_link(self, key: str) -> Sequence[str]:
        """Return the path of a link's target.

        It is opened like any other, so a change of the link cannot redirect it.
        """
        root = self._root.resolve()
        target = Path(os.path.realpath(self._root / key))
        if root / self._run.relative_to(self._root) not in target.parents:
            raise self._refuse_link(key)
        return target.relative_to(root).parts

    def _refuse_link(self, key: str) -> StoreError:
        return StoreRejectedError(
            f"{key} in {self.location} is a symbolic link, which could lead out of the run: replace it with the real"
            " file or directory, or use its target as checkpoint.path"
        )

    def _open_file(self, names: Sequence[str]) -> IO[bytes]:
        with self._enter(names[:-1]) as directory:
            return open(names[-1], "rb", opener=partial(_open_below, directory))

    @contextmanager
    def _open(self, key: str) -> Iterator[IO[bytes]]:
        with self._translate_errors(key):
            try:
                try:
                    file = self._open_file(self._split(key))
                except OSError as error:
                    if error.errno != errno.ELOOP:
                        raise
                    file = self._open_file(self._follow_link(key))
            except FileNotFoundError:
                raise ObjectNotFoundError(f"{key} is not in {self.location}") from None
            with file:
                yield file

    def _scan(self, key: str) -> Iterator[os.DirEntry[str]]:
        with suppress(FileNotFoundError), self._enter(self._split(key)) as directory:
            readable = os.open(".", os.O_RDONLY, dir_fd=directory)
            try:
                with os.scandir(readable) as entries:
                    yield from entries
            finally:
                os.close(readable)

    def _walk(self, prefix: str, depth: int = 0) -> Iterator[ObjectInfo]:
        """Yield the files below a prefix.

        A link counts as a file, so that it can be deleted and is not silently missing.
        """
        directory, slash, start = prefix.rpartition("/")
        for entry in self._scan(directory):
            if not entry.name.startswith(start):
                continue
            key = directory + slash + entry.name
            if entry.is_dir(follow_symlinks=False):
                if depth < MAX_DEPTH:
                    yield from self._walk(f"{key}/", depth + 1)
                continue
            with suppress(FileNotFoundError):
                stat = entry.stat(follow_symlinks=False)
                if entry.is_symlink():
                    with suppress(StoreError), self._open(key) as file:
                        stat = os.fstat(file.fileno())
                yield ObjectInfo(key, stat.st_size, _build_etag(stat), datetime.fromtimestamp(stat.st_mtime, UTC))

    @contextmanager
    def _create(self, key: str, *, new: bool = False, progress: UploadProgress | None = None) -> Iterator[IO[bytes]]:
        """Yield a temporary file, and publish it durably under `key` unless the caller raises an exception.

        If `progress` may be continued, it has the temporary file, which then stays after an exception.
        """
        *parents, name = self._split(key)
        temporary = PARTIAL_PREFIX + uuid.uuid4().hex
        is_kept = False
        if progress is not None and progress.may_continue:
            is_kept = True
            if progress.incomplete is None:
                progress.incomplete = IncompleteUpload("/".join((*parents, temporary)), "", datetime.now(UTC))
            temporary = progress.incomplete.key.rpartition("/")[2]
        with self._translate_errors(key):
            directory, file = self._open_temporary(parents, temporary)
            try:
                with file:
                    yield file
                    file.flush()
                    os.fsync(file.fileno())
                if not (new and self._link_if_absent(directory, temporary, key)):
                    os.replace(temporary, name, src_dir_fd=directory, dst_dir_fd=directory)
                _sync_directory(directory)
            finally:
                if not is_kept:
                    with suppress(OSError):
                        os.unlink(temporary, dir_fd=directory)
                os.close(directory)

    def _open_temporary(self, parents: Sequence[str], name: str) -> tuple[int, IO[bytes]]:
        """Return a descriptor of the directory and the new or existing file. The caller must close both."""

        def create() -> tuple[int, IO[bytes]]:
            with self._enter(parents, create=True) as directory:
                file = open(name, "r+b", opener=partial(_open_own_file, directory))  # noqa: SIM115
                return os.dup(directory), file

        for _ in range(CREATE_ATTEMPTS):
            with suppress(FileNotFoundError):  # A concurrent deletion can remove the directory while it is empty.
                return create()
        return create()

    def _link_if_absent(self, directory: int, temporary: str, key: str) -> bool:
        """Publish a file with a hard link.

        Without hard links, return False, like a store that ignores the condition.
        """
        name = key.rpartition("/")[2]
        try:
            os.link(temporary, name, src_dir_fd=directory, dst_dir_fd=directory, follow_symlinks=False)
        except FileExistsError:
            # NFS also reports this error after it has repeated a successful request.
            if not os.path.samestat(os.lstat(name, dir_fd=directory), os.lstat(temporary, dir_fd=directory)):
                raise WriteConflictError(f"{key} in {self.location} was written by another client") from None
        except OSError as error:
            if error.errno not in UNSUPPORTED:
                raise
            return False
        return True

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
                f"{self.location} denies user {os.getuid()} access to {key}: make the directory writable for this user,"
                " or set runAsUser or fsGroup in podTemplate.spec.securityContext"
            )
        if error.errno in (errno.EROFS, errno.ENOTDIR, errno.EISDIR, errno.ENAMETOOLONG, errno.EFBIG, errno.ELOOP):
            return StoreRejectedError(
                f"{self.location} cannot store {key} ({error.strerror}): use a writable directory as checkpoint.path"
            )
        return StoreUnreachableError(f"{self.location} is unavailable: {error}")


def _is_visible(entry: ObjectInfo) -> bool:
    return not entry.key.rpartition("/")[2].startswith(HIDDEN_PREFIXES)


def _build_etag(stat: os.stat_result) -> str:
    return f"{stat.st_ino:x}-{stat.st_mtime_ns:x}-{stat.st_size:x}"


def _open_below(directory: int, name: str, flags: int) -> int:
    return os.open(name, flags | os.O_NOFOLLOW, 0o666, dir_fd=directory)


def _open_own_file(directory: int, name: str, flags: int) -> int:
    """Open or create a temporary file. Whatever another user has put in its place is replaced, and never written."""
    with suppress(FileExistsError):
        return _open_below(directory, name, flags | os.O_CREAT | os.O_EXCL)
    status = os.lstat(name, dir_fd=directory)
    if S_ISREG(status.st_mode) and status.st_nlink == 1:
        descriptor = _open_below(directory, name, flags)
        if os.path.samestat(status, os.fstat(descriptor)):
            return descriptor
        os.close(descriptor)
    os.unlink(name, dir_fd=directory)
    return _open_below(directory, name, flags | os.O_CREAT | os.O_EXCL)


def _forget_lost_parts(file: IO[bytes], progress: UploadProgress) -> None:
    """Read the parts of an interrupted upload back from the volume, because a failing mount drops accepted writes."""
    if not progress.parts:
        return
    os.fsync(file.fileno())
    if hasattr(os, "posix_fadvise"):
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    for part, (crc32, _) in list(progress.parts.items()):
        if checksum.crc32(os.pread(file.fileno(), len(part), part.start)) != crc32:
            del progress.parts[part]
    if file.seek(0, os.SEEK_END) > progress.size_bytes:
        file.truncate(progress.size_bytes)


def _open_directory(name: str | Path, parent: int | None) -> int:
    """Open a directory. Without `parent`, it is the mount point, whose own path is trusted."""
    flags = os.O_DIRECTORY
    if parent is not None:
        flags |= os.O_NOFOLLOW
    try:
        return os.open(name, flags | os.O_RDONLY, dir_fd=parent)
    except PermissionError:  # An ancestor of the run may be searchable without being readable.
        return os.open(name, flags | getattr(os, "O_PATH", os.O_RDONLY), dir_fd=parent)


def _open_or_make_directory(name: str, parent: int) -> int:
    with suppress(FileNotFoundError):
        return _open_directory(name, parent)
    try:
        os.mkdir(name, dir_fd=parent)
        is_new = True
    except FileExistsError:
        is_new = False
    _sync_directory(parent)
    mode = os.fstat(parent).st_mode
    directory = _open_directory(name, parent)
    if is_new and not mode & S_ISVTX:  # The sticky bit asks to keep users apart.
        with suppress(OSError):  # Other users who may write to the parent must be able to resume the run.
            os.fchmod(directory, S_IMODE(mode) | 0o700)
    return directory


def _is_link(name: str, directory: int) -> bool:
    with suppress(OSError):
        return S_ISLNK(os.lstat(name, dir_fd=directory).st_mode)
    return False


def _sync_directory(directory: int) -> None:
    descriptor = os.open(".", os.O_RDONLY, dir_fd=directory)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in UNSUPPORTED:
            raise
    finally:
        os.close(descriptor)
