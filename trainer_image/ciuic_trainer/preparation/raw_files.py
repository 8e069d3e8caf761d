"""Finds the raw data files that a path names, in the pod or in S3, and opens them as binary streams."""

import io
from collections.abc import Callable
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import IO, Any, NamedTuple

from ciuic.ipc.rank_env import RankEnv
from ciuic_api.data_files import DATA_SUFFIXES, WILDCARD, choose_directory_files, is_data_file, list_data_files
from ciuic_api.decoding import OnNote
from ciuic_trainer.errors import ConfigurationError, MissingInputError
from ciuic_trainer.storage import S3_SCHEME, ObjectRange, RemoteFolder, open_remote_folder, require_local_results

REMOTE_BLOCK_BYTES = 16 * 1024**2


class RawFile(NamedTuple):
    name: str
    size_bytes: int
    version: str
    """The modification time or ETag, which changes when the content does."""
    open: Callable[[], IO[bytes]]
    """Opens the stored bytes as a seekable stream, without decompressing them."""
    local_path: Path | None = None


def find_local_files(path: str, on_note: OnNote = lambda note: None) -> list[RawFile]:
    """List a file, the data files below a directory, or the files that match a pattern. Raises ConfigurationError."""
    require_local_results(WILDCARD.split(path)[0], partial(_is_selected, path.rstrip("/")))
    try:
        stats = {name: Path(name).stat() for name in list_data_files(path, on_note)}
    except OSError as error:
        raise ConfigurationError(f"{error.filename} cannot be read: {error.strerror}; correct the path") from error
    found = [
        RawFile(name, stat.st_size, str(stat.st_mtime_ns), partial(_open_local, name), Path(name))
        for name, stat in stats.items()
    ]
    return _require_files(path, found)


def find_remote_files(url: str, env: RankEnv, on_note: OnNote = lambda note: None) -> list[RawFile]:
    """List an S3 object, the data files below a prefix, or the objects that match a pattern.

    Raises ConfigurationError.
    """
    url = url.rstrip("/")
    bucket_name, _, pattern = url.removeprefix(S3_SCHEME).partition("/")
    bucket = open_remote_folder(S3_SCHEME + bucket_name, env, url)
    found = []
    for entry in bucket.list_objects(WILDCARD.split(pattern)[0]):
        name = f"{bucket.url}/{entry.key}"
        if _is_selected(url, name):
            opener = partial(_open_remote, bucket, entry.key, entry.size_bytes)
            found.append(RawFile(name, entry.size_bytes, entry.etag, opener))
    if any(file.name.startswith(f"{url}/") for file in found):  # A directory's name can look like a pattern.
        kept = set(choose_directory_files(url, [file.name for file in found], on_note))
        found = [file for file in found if file.name in kept]
    return _require_files(url, found)


def _is_selected(path: str, name: str) -> bool:
    matches = name == path or (fnmatchcase(name, path) and ("**" in path or name.count("/") == path.count("/")))
    return matches or (name.startswith(f"{path}/") and is_data_file(name.removeprefix(f"{path}/")))


def _require_files(path: str, files: list[RawFile]) -> list[RawFile]:
    if not files:
        raise MissingInputError(
            f"{path} has no manifest.json and no data files ({', '.join(DATA_SUFFIXES)}, .xlsx); check the path"
        )
    return files


def _open_local(path: str) -> IO[bytes]:
    return Path(path).open("rb")


def _open_remote(folder: RemoteFolder, name: str, size_bytes: int) -> IO[bytes]:
    return io.BufferedReader(_RemoteStream(folder, name, size_bytes), REMOTE_BLOCK_BYTES)


class _RemoteStream(io.RawIOBase):
    """Reads byte ranges of an S3 object, so that a large file needs no disk space."""

    def __init__(self, folder: RemoteFolder, name: str, size_bytes: int) -> None:
        self._folder = folder
        self._name = name
        self._size_bytes = size_bytes
        self._position = 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET, /) -> int:
        self._position = offset + {io.SEEK_SET: 0, io.SEEK_CUR: self._position, io.SEEK_END: self._size_bytes}[whence]
        return self._position

    def readall(self) -> bytes:
        return b"".join(iter(partial(self.read, REMOTE_BLOCK_BYTES), b""))

    def readinto(self, buffer: Any, /) -> int:
        end = min(self._position + min(len(buffer), REMOTE_BLOCK_BYTES), self._size_bytes)
        if end <= self._position:
            return 0
        (data,) = self._folder.read_ranges([ObjectRange(self._name, self._position, end)])
        buffer[: len(data)] = data
        self._position = end
        return len(data)
