"""Keeps the files of a code snapshot in the working directory, and tells them from the files that the command has
written.

The archive stays in the pod, so that a restart does not depend on the store. All methods block and may raise OSError.

Invariants:

- Nothing is extracted before the archive's digest has been verified.
- Nothing is written through a symbolic link, whether the archive or the command has created it.
- A file is replaced and never written in place, because a checkpoint may have a hard link to it.
- An uploaded file never takes the place of saved progress, although it may be a checkpoint from a test on the user's
  machine.
"""

import gzip
import hashlib
import os
import shutil
import stat
import tarfile
import time
import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from ciuic.ipc.checkpoint_directory import STATE_PREFIX
from ciuic_agent.project.errors import PreparationError

MAX_ARCHIVE_BYTES = 16 * 1024**3
"""The limit applies before and after decompression."""
CHUNK_BYTES = 1024**2
OLD_TIMES = range(946_684_800, 1_577_836_800)
"""Extracted files date from 2000 to 2019, so that a restore replaces them and does not take them for newer saves."""
SOURCE_SUFFIXES = (".py", ".pyx", ".c", ".cc", ".cpp", ".cxx", ".h", ".hpp", ".cu", ".cuh", ".hip", ".rs")
"""These files keep the current time, because a build tool with a shared cache would take old ones for unchanged."""
BINARY_PROBE_BYTES = 8192
UPLOAD_AGAIN = "Upload the code again with `kubectl deepseek run`."


class Version(NamedTuple):
    """The metadata that changes when a file is written or replaced."""

    inode: int
    mode: int
    size_bytes: int
    modified_ns: int


def read_version(path: Path) -> Version | None:
    try:
        status = path.lstat()
    except (FileNotFoundError, NotADirectoryError):
        return None
    return Version(status.st_ino, status.st_mode, status.st_size, status.st_mtime_ns)


class Snapshot:
    """The snapshot of one pod. `state_dir` must be on the same volume as `root`."""

    def __init__(self, digest: str, root: Path, state_dir: Path) -> None:
        self._digest = digest
        self._old_time = OLD_TIMES[zlib.crc32(digest.encode()) % len(OLD_TIMES)]
        """It differs between snapshots, because caches recognize a changed file by its time."""
        self._root = root
        self._archive = state_dir / "code.tar.gz"
        self._partial = state_dir / "partial"
        self._versions: dict[Path, Version | None] | None = None
        """The version of each file when it last had the snapshot's content, or None before the first extraction."""

    @property
    def is_downloaded(self) -> bool:
        return self._archive.exists()

    def receive(self, chunks: Iterable[bytes], uri: str) -> None:
        """Store the compressed archive. Raises PreparationError unless its content has the digest."""
        self._partial.unlink(missing_ok=True)
        with self._partial.open("wb") as file:
            file.writelines(_limit_size(chunks, uri))
        digest = hashlib.sha256()
        try:
            with gzip.open(self._partial) as content:
                for chunk in _limit_size(iter(lambda: content.read(CHUNK_BYTES), b""), uri):
                    digest.update(chunk)
        except (gzip.BadGzipFile, EOFError, zlib.error) as error:
            raise PreparationError(f"The code in {uri} is damaged: {error}.", f"Delete it. {UPLOAD_AGAIN}") from error
        if f"sha256:{digest.hexdigest()}" != self._digest:
            raise PreparationError(
                f"The code in {uri} was changed: its digest is sha256:{digest.hexdigest()} instead of {self._digest}.",
                f"Delete it, and check who can write to the store. {UPLOAD_AGAIN}",
            )
        self._partial.replace(self._archive)

    def is_unchanged(self, path: Path) -> bool:
        """Return whether a path is a file of the snapshot that the command has not changed."""
        version = (self._versions or {}).get(path)
        return version is not None and version == read_version(path)

    def keep_changes(self) -> None:
        """Treat the files as they are now as the snapshot's. A build rewrites some, such as the project's version."""
        self._versions = {path: read_version(path) for path in self._versions or ()}

    def extract(self, *, keeps_binary_files: bool = False) -> list[str]:
        """Write the files that are missing or differ from the snapshot, and return their names.

        Other files are kept. With `keeps_binary_files`, so are changed ones that are not text, which may be the
        command's checkpoints. Raises PreparationError for an entry that is not a file, a directory or a link below the
        root.
        """
        if self._versions is not None and all(map(self.is_unchanged, self._versions)):
            return []
        versions: dict[Path, Version | None] = {}
        written = []
        try:
            with tarfile.open(self._archive, "r:gz") as archive:
                for member in archive:
                    path = self._root / _check_member(member)
                    self._create_directories(path if member.isdir() else path.parent)
                    if member.isdir():
                        continue
                    is_changed = not self.is_unchanged(path)
                    if is_changed and keeps_binary_files and _is_binary(path):
                        versions[path] = None
                        continue
                    if is_changed and self._write(archive, member, path):
                        written.append(member.name)
                    versions[path] = read_version(path)
        except tarfile.TarError as error:
            raise PreparationError(f"The code is not a valid tar archive: {error}.", UPLOAD_AGAIN) from error
        self._versions = versions
        return written

    def _create_directories(self, directory: Path) -> None:
        path = self._root
        for part in directory.relative_to(self._root).parts:
            path /= part
            if path.is_symlink() or not path.is_dir():
                _move_aside(path)
                path.mkdir()

    def _write(self, archive: tarfile.TarFile, member: tarfile.TarInfo, path: Path) -> bool:
        """Put a member in place, and return False if it was already there."""
        self._partial.unlink(missing_ok=True)
        if member.issym():
            if path.is_symlink() and os.readlink(path) == member.linkname:  # noqa: PTH115 - Path would normalize it
                return False
            self._partial.symlink_to(member.linkname)
        else:
            content = archive.extractfile(member)
            assert content is not None
            with self._partial.open("wb") as file:
                shutil.copyfileobj(content, file)
            self._partial.chmod(0o755 if member.mode & stat.S_IXUSR else 0o644)
            if path.suffix not in SOURCE_SUFFIXES:
                os.utime(self._partial, (self._old_time, self._old_time))
            if _has_same_content(self._partial, path):
                return False
        if path.is_dir() and not path.is_symlink():
            _move_aside(path)
        self._partial.replace(path)
        return True


def _limit_size(chunks: Iterable[bytes], uri: str) -> Iterator[bytes]:
    size_bytes = 0
    for chunk in chunks:
        size_bytes += len(chunk)
        if size_bytes > MAX_ARCHIVE_BYTES:
            cause = f"The code in {uri} is larger than {MAX_ARCHIVE_BYTES // 1024**3} GiB."
            raise PreparationError(cause, "Keep data and model weights on a volume or in a bucket.")
        yield chunk


def _check_member(member: tarfile.TarInfo) -> PurePosixPath:
    name = PurePosixPath(member.name)
    if name.is_absolute() or ".." in name.parts or not (name.parts or member.isdir()):
        problem = "is outside the working directory"
    elif name.parts and name.parts[0].startswith(f"{STATE_PREFIX}."):
        problem = "has a name that is reserved for the agent"
    elif not (member.isreg() or member.isdir() or member.issym()):
        problem = "is not a file, a directory or a symbolic link"
    else:
        return name
    raise PreparationError(f"The entry {member.name!r:.200} of the code {problem}.", f"Remove it. {UPLOAD_AGAIN}")


def _move_aside(path: Path) -> None:
    """Rename whatever is in the way of the snapshot. It may be a result of the command, so it is not deleted."""
    if os.path.lexists(path):
        path.rename(path.with_name(f"{path.name}.moved-{time.time_ns()}"))


def _is_binary(path: Path) -> bool:
    if path.is_symlink() or not path.is_file():
        return False
    with path.open("rb") as file:
        return b"\0" in file.read(BINARY_PROBE_BYTES)


def _has_same_content(original: Path, other: Path) -> bool:
    expected = read_version(original)
    found = read_version(other)
    if expected is None or found is None or (expected.mode, expected.size_bytes) != (found.mode, found.size_bytes):
        return False
    return _hash_file(original) == _hash_file(other)


def _hash_file(path: Path) -> bytes:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").digest()
