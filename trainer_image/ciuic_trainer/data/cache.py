"""A cache of token shards on the node's disk, which all ranks of all pods that mount the directory share.

Ranks do not coordinate, except through the files:

- One rank downloads a shard, under a lock on its `.part` file that the kernel releases if the rank dies. The file is
  renamed when it is complete and synced.
- A shard's modification time says until when it is needed. Ranks keep moving it into the future for the shards that
  they will read. Eviction starts with the earliest time, and only a shard that a rank is waiting for evicts a reserved
  one.
- Deleting a file does not disturb a rank that has opened it, so reading needs no lock.
"""

import errno
import fcntl
import hashlib
import os
import time
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple

from ciuic_store.backends.base import StoreError, StoreRejectedError

MIN_FREE_FRACTION = 0.1
"""The cache keeps no unused shard while less of the disk is free, because the kubelet evicts pods below this
fraction."""
RESERVATION_SECONDS = 60.0
CHUNK_BYTES = 8 * 1024**2


class CacheFullError(StoreError):
    """A token shard does not fit into the cache at the moment."""


class CorruptShardError(StoreRejectedError):
    """A downloaded shard does not match its manifest."""


class RemoteShard(NamedTuple):
    url: str
    size_bytes: int
    crc32: int
    download: Callable[[], Iterable[bytes]]


class ShardCache:
    def __init__(self, directory: Path, limit_bytes: int = 0) -> None:
        """If `limit_bytes` is 0, only the free disk space limits the size of the cache."""
        self._directory = directory
        self._limit_bytes = limit_bytes

    def get_path(self, shard: RemoteShard) -> Path:
        identity = f"{shard.url} {shard.size_bytes} {shard.crc32}"
        return self._directory / hashlib.sha256(identity.encode()).hexdigest()[:32]

    def open(self, shard: RemoteShard) -> BinaryIO:
        """Return a verified copy of a shard, and download it first if necessary. Raises StoreError or OSError."""
        path = self.get_path(shard)
        while True:
            with suppress(FileNotFoundError):
                stream = path.open("rb")
                if _compute_crc32(stream) == shard.crc32:
                    return stream
                stream.close()
                path.unlink()
            try:
                self._download(shard, is_awaited=True)
            except CorruptShardError:  # Rule out corruption in transit.
                self._download(shard, is_awaited=True)

    def reserve(self, shards: Sequence[RemoteShard]) -> None:
        """Keep these shards for RESERVATION_SECONDS. The first ones are the most urgent, and are evicted last."""
        deadline = time.time() + RESERVATION_SECONDS
        for position, shard in enumerate(shards):
            needed_until = deadline - position / 1000
            with suppress(OSError):  # It is not cached, or belongs to another user.
                os.utime(self.get_path(shard), (needed_until, needed_until))

    def prefetch_next(self, shards: Sequence[RemoteShard]) -> bool:
        """Download the first shard that is neither cached nor being downloaded, and return whether there was one."""
        for shard in shards:
            with suppress(BlockingIOError):
                if not self.get_path(shard).exists():
                    self._download(shard, is_awaited=False)
                    return True
        return False

    def _download(self, shard: RemoteShard, *, is_awaited: bool) -> None:
        """Add a shard.

        If another rank is doing so, wait for it if `is_awaited`, and otherwise raise BlockingIOError.
        """
        if 0 < self._limit_bytes < shard.size_bytes:
            raise StoreRejectedError(f"{shard.url} has {shard.size_bytes} bytes and does not fit; raise cache.size")
        self._directory.mkdir(parents=True, exist_ok=True)
        path = self.get_path(shard)
        part = path.with_suffix(".part")
        with _report_full_disk(), os.fdopen(os.open(part, os.O_WRONLY | os.O_CREAT, 0o644), "wb") as stream:
            fcntl.flock(stream, fcntl.LOCK_EX if is_awaited else fcntl.LOCK_EX | fcntl.LOCK_NB)
            if not _is_same_file(stream, part):
                return
            try:
                if not path.exists():
                    stream.truncate(shard.size_bytes)  # Other ranks then count the whole shard when they make room.
                    self._make_room(shard.size_bytes, is_awaited=is_awaited)
                    _write_verified(stream, shard)
                    part.rename(path)
                    self.reserve([shard])
            finally:
                if _is_same_file(stream, part):
                    part.unlink()

    def _make_room(self, size_bytes: int, *, is_awaited: bool) -> None:
        """Evict shards until the `.part` file of this size can be filled. Raises CacheFullError."""
        entries = []
        used_bytes = 0
        for path in self._directory.iterdir():
            with suppress(FileNotFoundError):
                status = path.stat()
                entries.append((status.st_mtime, path, status.st_size))
                used_bytes += status.st_size
        for needed_until, path, entry_bytes in sorted(entries):
            if self._has_room(size_bytes, used_bytes, MIN_FREE_FRACTION):
                return
            if (is_awaited or needed_until < time.time()) and _delete_unless_locked(path):
                used_bytes -= entry_bytes
        # Training cannot continue without an awaited shard, so it may use the margin.
        margin = 0.0 if is_awaited else MIN_FREE_FRACTION
        if not self._has_room(size_bytes, used_bytes, margin):
            raise CacheFullError(
                f"the cache has no space for {size_bytes} more bytes of token data; raise cache.size or free disk space"
            )

    def _has_room(self, size_bytes: int, used_bytes: int, min_free_fraction: float) -> bool:
        if 0 < self._limit_bytes < used_bytes:
            return False
        disk = os.statvfs(self._directory)
        return size_bytes <= (disk.f_bavail - min_free_fraction * disk.f_blocks) * disk.f_frsize


@contextmanager
def _report_full_disk() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise CacheFullError(f"the disk of the data cache is full: {error}") from error
        raise


def _write_verified(stream: BinaryIO, shard: RemoteShard) -> None:
    size_bytes = crc32 = 0
    for chunk in shard.download():
        crc32 = zlib.crc32(chunk, crc32)
        size_bytes += stream.write(chunk)
    if (size_bytes, crc32) != (shard.size_bytes, shard.crc32):
        raise CorruptShardError(
            f"{shard.url} does not match the size or checksum in its manifest; prepare or upload the data again"
        )
    stream.flush()
    os.fsync(stream.fileno())


def _delete_unless_locked(path: Path) -> bool:
    try:
        with path.open("rb") as stream:
            fcntl.flock(stream, fcntl.LOCK_EX | fcntl.LOCK_NB)
            path.unlink()
    except BlockingIOError:
        return False
    except FileNotFoundError:
        pass
    return True


def _is_same_file(stream: BinaryIO, path: Path) -> bool:
    """Return whether the path still refers to the open file, which may have been renamed or deleted before it was
    locked."""
    try:
        return os.path.samestat(os.fstat(stream.fileno()), path.stat())
    except FileNotFoundError:
        return False


def _compute_crc32(stream: BinaryIO) -> int:
    crc32 = 0
    while chunk := stream.read(CHUNK_BYTES):
        crc32 = zlib.crc32(chunk, crc32)
    return crc32
