"""A cache of token shards on the node's disk, shared by all pods that mount the directory.

Files being read or written are locked with flock, which the kernel releases when a process dies. A download is renamed
only after it is complete and synced, so an unlocked `.part` file is the remainder of a crash.
"""

import errno
import fcntl
import hashlib
import os
import zlib
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from ciuic_trainer.checkpointing.manifest import DamagedCheckpointError
from ciuic_trainer.ipc.data_requests import DataFile

KEPT_FREE = 0.1
"""The cache leaves this fraction of the disk free, because the kubelet evicts pods below it."""
PIECE_BYTES = 8 * 1024**2


class NoRoom(Exception):
    """A token shard does not fit into the cache, and no cached file can be evicted."""


class ShardCache:
    """A disk cache of token shards with least-recently-used eviction. It is not thread-safe."""

    def __init__(self, folder: Path, limit_bytes: int = 0, kept_free: float = KEPT_FREE) -> None:
        """Create the cache. If `limit_bytes` is 0, only the free disk space limits its size."""
        self._folder = folder
        self._limit_bytes = limit_bytes
        self._kept_free = kept_free
        self._held: dict[Path, BinaryIO] = {}

    def place(self, file: DataFile) -> Path:
        return self._folder / hashlib.sha256(f"{file.url} {file.size_bytes} {file.crc32}".encode()).hexdigest()[:32]

    def take(self, file: DataFile) -> bool:
        """Return whether a valid copy of the file is cached, and if so lock it against eviction."""
        place = self.place(file)
        if place in self._held:
            return True
        try:
            opened = place.open("rb")
        except FileNotFoundError:
            return False
        fcntl.flock(opened, fcntl.LOCK_SH)
        if not _still_there(opened, place):
            opened.close()
            return False
        if _crc32(opened) != file.crc32:
            place.unlink(missing_ok=True)
            opened.close()
            return False
        with suppress(PermissionError):  # another user's file keeps its timestamp and is evicted earlier
            os.utime(place)
        self._held[place] = opened
        return True

    def keep(self, files: Collection[DataFile]) -> None:
        """Unlock all cached files except the given ones, so that any pod may evict them."""
        kept = {self.place(file) for file in files}
        for place in self._held.keys() - kept:
            self._held.pop(place).close()

    def put(self, file: DataFile, pieces: Iterable[bytes]) -> bool:
        """Write a file to the cache. Returns False if another pod is already downloading it.

        Raises an error if the size or checksum is wrong, and CacheFullError if there is no space.
        """
        try:
            return self._write(file, pieces)
        except OSError as error:  # closing the file can fail too, because it flushes buffered data
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise NoRoom(f"the disk of the data cache is full: {error}") from error
            raise

    def _write(self, file: DataFile, pieces: Iterable[bytes]) -> bool:
        self._folder.mkdir(parents=True, exist_ok=True)
        place = self.place(file)
        part = place.with_suffix(".part")
        with part.open("ab") as opened:
            if not _locked(opened) or not _still_there(opened, part):
                return False
            try:
                opened.truncate(0)
                self._make_room(file.size_bytes or 0)
                size_bytes = crc32 = 0
                for piece in pieces:
                    crc32 = zlib.crc32(piece, crc32)
                    size_bytes += opened.write(piece)
                if (size_bytes, crc32) != (file.size_bytes, file.crc32):
                    raise DamagedCheckpointError(
                        f"{file.url} does not match the size or checksum in its manifest; prepare or upload the data again"
                    )
                opened.flush()
                os.fsync(opened.fileno())
                part.rename(place)
            except BaseException:
                part.unlink(missing_ok=True)
                raise
        return True

    def _make_room(self, size_bytes: int) -> None:
        """Evict unlocked files, least recently used first, until `size_bytes` fit into the cache."""
        found = []
        for path in self._folder.iterdir():
            with suppress(FileNotFoundError):
                status = path.stat()
                found.append((status.st_mtime, path, status.st_size))
        used = sum(size for _, _, size in found)
        oldest_first = iter(sorted(found))
        while size_bytes > self._room(used):
            victim = next(oldest_first, None)
            if victim is None:
                raise NoRoom(
                    f"the cache has no space for {size_bytes} more bytes of token data ({used} bytes are in use);"
                    " raise cache.size or free disk space"
                )
            _, path, size = victim
            if _delete_unused(path):
                used -= size

    def _room(self, used: int) -> int:
        disk = os.statvfs(self._folder)
        free = disk.f_bavail * disk.f_frsize - int(self._kept_free * disk.f_blocks * disk.f_frsize)
        return min(free, self._limit_bytes - used) if self._limit_bytes else free


def _delete_unused(path: Path) -> bool:
    try:
        with path.open("rb") as opened:
            if not _locked(opened):
                return False
            path.unlink()
    except FileNotFoundError:
        pass
    return True


def _locked(opened: BinaryIO) -> bool:
    try:
        fcntl.flock(opened, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def _still_there(opened: BinaryIO, path: Path) -> bool:
    """Return whether the path still refers to the open file, which may have been renamed or deleted before it was locked."""
    try:
        return os.path.samestat(os.fstat(opened.fileno()), path.stat())
    except FileNotFoundError:
        return False


def _crc32(opened: BinaryIO) -> int:
    crc32 = 0
    while piece := opened.read(PIECE_BYTES):
        crc32 = zlib.crc32(piece, crc32)
    return crc32
