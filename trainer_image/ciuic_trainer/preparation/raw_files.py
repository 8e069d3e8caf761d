"""Finds the raw data files that a path names, in the pod or in S3, and opens them as binary streams."""

import glob
import io
import re
from collections.abc import Callable
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path, PurePosixPath
from typing import IO, Any, NamedTuple

from ciuic.ipc.rank_env import RankEnv
from ciuic_trainer.errors import ConfigurationError, MissingInputError
from ciuic_trainer.storage import S3_SCHEME, ObjectRange, RemoteFolder, open_remote_folder

COMPRESSIONS = {".gz": "gzip", ".zst": "zstd", ".zstd": "zstd"}
JSON_SUFFIXES = (".jsonl", ".ndjson", ".json")
TOKEN_SUFFIXES = (".bin", ".npy")
SECONDARY_SUFFIXES = (".arrow", ".csv", ".tsv")
"""In a directory, these files count only if there are no others. They are often metadata."""
DATASET_METADATA = ("dataset_info.json", "dataset_dict.json", "state.json")
"""The datasets library writes these beside the data."""
TABLE_SUFFIXES = (".parquet", *SECONDARY_SUFFIXES)
DATA_SUFFIXES = (*JSON_SUFFIXES, *TABLE_SUFFIXES, ".txt", *TOKEN_SUFFIXES)
REMOTE_BLOCK_BYTES = 16 * 1024**2
_WILDCARD = re.compile(r"[*?\[]")


class RawFile(NamedTuple):
    name: str
    size_bytes: int
    version: str
    """The modification time or ETag, which changes when the content does."""
    open: Callable[[], IO[bytes]]
    """Opens the stored bytes as a seekable stream, without decompressing them."""
    local_path: Path | None = None


def split_suffixes(name: str) -> tuple[str, str | None]:
    """Return the suffix that gives a file's format, and the name of its compression codec if it has one."""
    path = PurePosixPath(name.lower())
    codec = COMPRESSIONS.get(path.suffix)
    if codec:
        path = path.with_suffix("")
    return path.suffix, codec


def find_local_files(path: str) -> list[RawFile]:
    """List a file, the data files below a directory, or the files that match a pattern. Raises ConfigurationError."""
    try:
        if Path(path).is_dir():
            files = [file for file in Path(path).rglob("*") if _is_data_file(str(file.relative_to(path)))]
        elif _WILDCARD.search(path) and not Path(path).exists():
            files = [Path(name) for name in glob.glob(path, recursive=True)]  # noqa: PTH207 - the pattern is absolute
        else:
            files = [Path(path)]
        stats = {name: Path(name).stat() for name in sorted(str(file) for file in files if not file.is_dir())}
    except OSError as error:
        raise ConfigurationError(
            f"{error.filename} cannot be read: {error.strerror}; correct the path, or mount the volume that has it"
        ) from error
    found = [
        RawFile(name, stat.st_size, str(stat.st_mtime_ns), partial(_open_local, name), Path(name))
        for name, stat in stats.items()
    ]
    if Path(path).is_dir():
        found = _drop_secondary_files(found)
    return _require_files(path, found)


def find_remote_files(url: str, env: RankEnv) -> list[RawFile]:
    """List an S3 object, the data files below a prefix, or the objects that match a pattern.

    Raises ConfigurationError.
    """
    url = url.rstrip("/")
    bucket_name, _, pattern = url.removeprefix(S3_SCHEME).partition("/")
    bucket = open_remote_folder(S3_SCHEME + bucket_name, env, url)
    found = []
    for entry in bucket.list_objects(_WILDCARD.split(pattern)[0]):
        name = f"{bucket.url}/{entry.key}"
        matches = name == url or (fnmatchcase(name, url) and ("**" in url or name.count("/") == url.count("/")))
        if matches or (name.startswith(f"{url}/") and _is_data_file(name.removeprefix(f"{url}/"))):
            opener = partial(_open_remote, bucket, entry.key, entry.size_bytes)
            found.append(RawFile(name, entry.size_bytes, entry.etag, opener))
    if not _WILDCARD.search(url):
        found = _drop_secondary_files(found)
    return _require_files(url, found)


def _is_data_file(relative_path: str) -> bool:
    is_hidden = any(part.startswith((".", "_")) for part in relative_path.split("/"))
    is_metadata = Path(relative_path).name in DATASET_METADATA
    return not is_hidden and not is_metadata and split_suffixes(relative_path)[0] in DATA_SUFFIXES


def _drop_secondary_files(files: list[RawFile]) -> list[RawFile]:
    return [file for file in files if split_suffixes(file.name)[0] not in SECONDARY_SUFFIXES] or files


def _require_files(path: str, files: list[RawFile]) -> list[RawFile]:
    if not files:
        raise MissingInputError(
            f"{path} has no manifest.json and no data files ({', '.join(DATA_SUFFIXES)}); check the path"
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
