"""Packs a pod's files of an automatic save into a buffer, and reads the archives of all pods wherever they are.

A buffer holds the archive of `ciuic_store.archive`, then the CRC-32 of each of its blocks, and then its size. A restore thus
verifies only the blocks that it needs, while it copies them. `tar` ignores these bytes, so the store gets the buffer as it is.
"""

import os
import struct
import time
import zlib
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import closing
from functools import cache, partial
from pathlib import Path

from ciuic_agent.checkpoints.snapshots import Tiers, list_snapshots
from ciuic_agent.directories.restore import Downloader
from ciuic_agent.peers import transfer
from ciuic_agent.threads import run_concurrently
from ciuic_api.wire.lineage import CheckpointId
from ciuic_api.wire.messages import Directive, Listener, Tier
from ciuic_store.archive import ArchiveReader, FileVersion, Part, read_version
from ciuic_store.backends.base import StoreUnreachableError
from ciuic_store.backends.transfers import TransferCanceledError, TransferPool
from ciuic_store.manifest import BLOCK_BYTES, DamagedCheckpointError, Manifest, ShardRecord
from ciuic_store.repository import CheckpointRepository
from ciuic_store.shards import ShardReader
from ciuic_store.snapshots.memory_tier import MemoryTier, MemoryTierFull, SnapshotNotFoundError

CONCURRENT_BLOCKS = 4
BUSY_PEER_SECONDS = 20.0
"""All pods may need the files of one, which refuses connections beyond a limit. A read is repeated for this long."""
_SIZE = struct.Struct("<Q")

ReadBytes = Callable[[int, int | None], bytes]
"""A function that returns a slice of a buffer's payload. A negative offset counts from the end."""


def list_files(directory: Path) -> dict[str, FileVersion]:
    """List the regular files and symbolic links below a directory by their relative names."""
    paths = (Path(parent, name) for parent, folders, files in os.walk(directory) for name in (*folders, *files))
    return {str(path.relative_to(directory)): version for path in sorted(paths) if (version := read_version(path))}


def pack(part: Part, tier: MemoryTier) -> None:
    """Write a part's files to the older buffer of a tier. Raises MemoryTierError, FileChangedError or OSError."""
    archive = ArchiveReader(part, lambda name: (Path(part.root, name), part.files[name]), lambda: True)
    starts = range(0, archive.size_bytes, BLOCK_BYTES)
    checksum_format = struct.Struct(f"<{len(starts)}I")

    def read_chunks() -> Iterator[memoryview]:
        checksums = []
        for start in starts:
            block = archive.read_range(range(start, min(start + BLOCK_BYTES, archive.size_bytes)))
            checksums.append(zlib.crc32(block))
            yield block
        yield memoryview(checksum_format.pack(*checksums) + _SIZE.pack(archive.size_bytes))

    size_bytes = archive.size_bytes + checksum_format.size + _SIZE.size
    tier.prepare(size_bytes, 1)
    # An older save that still waits for the store is no longer worth its buffer.
    reservation = tier.reserve(persist=True)
    if reservation is None:
        raise MemoryTierFull("its buffer is being uploaded")
    tier.write_reserved(reservation, part.checkpoint, persist=False, chunks=read_chunks(), size_bytes=size_bytes)


class AutomaticSaveDownloader(Downloader):
    """Reads the directive's automatic save from this pod's buffers and from peers, or from the store if a part is in no pod."""

    def __init__(
        self, repository: CheckpointRepository | None, is_needed: Callable[[], bool], directive: Directive, tiers: Tiers
    ) -> None:
        super().__init__(repository, is_needed)
        self._directive = directive
        self._tiers = tiers

    def _create_reader(self, checkpoint: CheckpointId) -> ShardReader:
        restore = self._directive.restore
        if restore is None or checkpoint != restore.checkpoint:
            return super()._create_reader(checkpoint)
        if any(holder.tier is Tier.STORE for holder in restore.holders):
            return super()._create_reader(checkpoint)
        if not restore.holders:  # The operator has not seen this pod's report yet.
            raise StoreUnreachableError("the pods that hold it are not known yet")
        buffers = [self._locate(checkpoint, slot, holder.listener) for slot, holder in enumerate(restore.holders)]
        records = run_concurrently(partial(_read_record, checkpoint, buffers), range(len(buffers)))
        manifest = Manifest(checkpoint=checkpoint, world_size=len(records), compatibility_key="", shards=tuple(records))
        return ShardReader(_Buffers(buffers), manifest, str, self._is_needed, place="the pods")

    def _locate(self, checkpoint: CheckpointId, slot: int, listener: Listener | None) -> ReadBytes:
        def read_locally(start: int, end: int | None) -> bytes:
            try:
                return transfer.slice_snapshot(self._tiers[slot], checkpoint, start, end)
            except SnapshotNotFoundError as error:
                raise DamagedCheckpointError(f"the part of pod {slot} is no longer in this pod") from error

        def read_from_peer(start: int, end: int | None) -> bytes:
            deadline = time.monotonic() + BUSY_PEER_SECONDS
            while self._is_needed():
                try:
                    return transfer.read_slice(listener, self._directive.token, checkpoint, slot, (start, end))
                except StoreUnreachableError:
                    if listener is None or time.monotonic() > deadline:
                        raise
                time.sleep(0.1)
            raise TransferCanceledError

        is_local = slot in self._tiers and checkpoint in list_snapshots({slot: self._tiers[slot]})
        return read_locally if is_local else read_from_peer


def _read_record(checkpoint: CheckpointId, buffers: Sequence[ReadBytes], slot: int) -> ShardRecord:
    try:
        (size_bytes,) = _SIZE.unpack(buffers[slot](-_SIZE.size, None))
        checksum_format = struct.Struct(f"<{-(-size_bytes // BLOCK_BYTES)}I")
        checksums = checksum_format.unpack(buffers[slot](size_bytes, size_bytes + checksum_format.size))
    except struct.error as error:
        raise DamagedCheckpointError(f"the checksums of pod {slot} cannot be read") from error
    return ShardRecord(
        rank=slot, world_size=len(buffers), checkpoint=checkpoint, size_bytes=size_bytes, crc32s=checksums
    )


@cache
def _get_pool() -> TransferPool:
    return TransferPool(CONCURRENT_BLOCKS)


class _Buffers:
    """Presents the buffers of all pods as objects whose key is the slot."""

    def __init__(self, buffers: Sequence[ReadBytes]) -> None:
        self._buffers = buffers

    def read_ranges(self, parts: Sequence[tuple[str, range]], is_needed: Callable[[], bool]) -> Generator[bytes]:
        def read(part: tuple[str, range]) -> bytes:
            if not is_needed():
                raise TransferCanceledError
            return self._buffers[int(part[0])](part[1].start, part[1].stop)

        with closing(_get_pool().map(read, parts)) as results:
            yield from results
