"""Puts the files of a code snapshot into the working directory. All methods block and may raise OSError.

Invariants:

- Nothing is extracted before the archive's digest has been verified.
- Nothing is written through a symbolic link.
"""

import gzip
import hashlib
import io
import os
import shutil
import stat
import tarfile
import time
import zlib
from collections.abc import Iterable, Iterator
from pathlib import Path, PurePosixPath

from ciuic.ipc.checkpoint_directory import STATE_PREFIX
from ciuic_agent.project.errors import PreparationError

MAX_ARCHIVE_BYTES = 16 * 1024**3
"""The limit applies before and after decompression."""
CHUNK_BYTES = 1024**2
OLD_TIMES = range(946_684_800, 1_577_836_800)
"""Extracted files date from 2000 to 2019, so that a restore replaces them and does not take them for newer saves."""
SOURCE_SUFFIXES = (".py", ".pyx", ".c", ".cc", ".cpp", ".cxx", ".h", ".hpp", ".cu", ".cuh", ".hip", ".rs")
"""These files keep the current time, because a build tool with a shared cache would take old ones for unchanged."""
UPLOAD_AGAIN = "Upload the code again with `kubectl deepseek run`."


class Snapshot:
    """The snapshot of one pod. `state_dir` must be on the same volume as `root`."""

    def __init__(self, digest: str, root: Path, state_dir: Path) -> None:
        self._digest = digest
        self._old_time = OLD_TIMES[zlib.crc32(digest.encode()) % len(OLD_TIMES)]
        """It differs between snapshots, because caches recognize a changed file by its time."""
        self._root = root
        self._archive = state_dir / "code.tar.gz"
        self._partial = state_dir / "partial"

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

    def extract(self) -> None:
        """Write all files. Raises PreparationError for an entry that is no file, directory or link below the root."""
        try:
            with tarfile.open(self._archive, "r:gz") as archive:
                for member in archive:
                    path = self._root / _check_member(member)
                    self._create_directories(path if member.isdir() else path.parent)
                    if not member.isdir():
                        self._write(archive, member, path)
        except tarfile.TarError as error:
            raise PreparationError(f"The code is not a valid tar archive: {error}.", UPLOAD_AGAIN) from error

    def hash_files(self) -> dict[str, str]:
        """Return a digest of each uploaded file and link by its absolute path, after `extract` has checked them."""
        digests: dict[str, str] = {}
        root = self._root.resolve()
        with tarfile.open(self._archive, "r:gz") as archive:
            for member in archive:
                content = archive.extractfile(member) if member.isreg() else io.BytesIO(os.fsencode(member.linkname))
                assert isinstance(content, io.BufferedIOBase)
                if not member.isdir():
                    digests[str(root / member.name)] = hashlib.file_digest(content, "sha256").hexdigest()[:32]
        return digests

    def _create_directories(self, directory: Path) -> None:
        path = self._root
        for part in directory.relative_to(self._root).parts:
            path /= part
            if path.is_symlink() or not path.is_dir():
                _move_aside(path)
                path.mkdir()

    def _write(self, archive: tarfile.TarFile, member: tarfile.TarInfo, path: Path) -> None:
        self._partial.unlink(missing_ok=True)
        if member.issym():
            self._partial.symlink_to(member.linkname)
        else:
            content = archive.extractfile(member)
            assert content is not None
            with self._partial.open("wb") as file:
                shutil.copyfileobj(content, file)
            self._partial.chmod(0o755 if member.mode & stat.S_IXUSR else 0o644)
            if path.suffix not in SOURCE_SUFFIXES:
                os.utime(self._partial, (self._old_time, self._old_time))
        if path.is_dir() and not path.is_symlink():
            _move_aside(path)
        self._partial.replace(path)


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
    """Rename whatever is in the way of the snapshot. It is not deleted, because it may be a result."""
    if os.path.lexists(path):
        path.rename(path.with_name(f"{path.name}.moved-{time.time_ns()}"))
