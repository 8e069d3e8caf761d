"""The memory tier of one rank: a directory of two or three preallocated buffers in a memory-backed volume.

A rank writes a snapshot of its shard to a free buffer and continues. The agent uploads it from there. Training never
waits for a reader: if no buffer is free, the snapshot is skipped. A buffer's commit marker is written last, so a rank
that dies while writing leaves a buffer that is recognizably incomplete. The newest complete snapshot is never
overwritten. A reader pins a buffer with a shared flock, which is released if its process dies.

A checkpoint is only usable if every rank has it, so all ranks must make the same decision. Before writing, the trainer
all-reduces the results of `reserve` and `upload_pending`, and takes or uploads a snapshot only if every rank can.

A restart verifies a snapshot once. The agent and the rank both call `verify`: the first computes the checksum and
records the result in the buffer's header, and the second waits for that result. A corrupt snapshot is no longer listed.

If memory is short, the built-in trainer moves the buffers to the pod's disk. Each is then a symbolic link, so readers
and writers work as before. The links vanish with the memory volume, so a file that a reboot has left incomplete is
never read. If the disk is short too, the tier is bypassed: it has no buffers, and its rank reads and writes the store
itself.
"""

from __future__ import annotations

import enum
import errno
import fcntl
import mmap
import os
import shutil
import struct
import uuid
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from ciuic.ipc.atomic_files import link_atomically
from ciuic.protocol.records import CheckpointId
from ciuic.system.huge_pages import allocate_huge_pages
from ciuic_store.snapshots import checksum
from ciuic_store.snapshots.checksum import compute_crc32

BUFFERS = 3
HEADER_BYTES = 4096
GROWTH_BYTES = 64 * 1024
"""Buffers are allocated with this much extra space, because the length of a shard's JSON header varies between
steps."""
REPLICAS = "replicas"
"""This directory next to the tiers of a pod's ranks has the tiers for the snapshots of a peer."""
BYPASSED = "bypassed"

_COPY_BYTES = 16 * 1024**2
_MAGIC = b"CIUICMT1"
_FIELDS = struct.Struct("<8sQQIIQII")
"""A buffer header holds: magic, step, attempt, rank, world size, payload size, payload CRC-32 and the upload flag."""
_CRC = struct.Struct("<I")
_WORD = struct.Struct("<Q")
_COMMIT_OFFSET = 512
_UPLOAD_FINISHED_OFFSET = 1024
_UPLOAD_REQUESTED_OFFSET = 1536
_VERDICT_OFFSET = 2048
_VERDICT = struct.Struct("<Q?")
"""The attempt for which the payload was last verified, and whether it was intact."""
_PROGRESS_OFFSET = 2560
_PROGRESS = struct.Struct("<QQQQI")
"""The step, attempt and size of an unfinished download, and the number and CRC-32 of the bytes that it has written."""
_COMMITTED = 0x636F6D6D69747465
_UPLOAD_FINISHED = 0x736574746C656421
_UPLOAD_REQUESTED = 0x77616E7465642121


class Mark(enum.Enum):
    """A record in a bypassed tier that names a checkpoint. Each has one writer."""

    UPLOADED = "uploaded"
    """The rank has seen all shards of the checkpoint reach the store."""
    QUEUED = "queued"
    """The agent has queued its commit."""


class MemoryTierError(Exception):
    """The base class for errors in reading or writing in-memory snapshots."""


class MemoryTierFull(MemoryTierError):
    """The memory-backed volume is too small for the snapshot buffers."""


class SnapshotNotFoundError(MemoryTierError):
    """No complete buffer holds the requested checkpoint, or its buffer is being overwritten."""


class ShardCorrupt(MemoryTierError):
    """The payload does not match its checksum."""


@dataclass(frozen=True)
class SnapshotHeader:
    """Describes the snapshot in a complete buffer. The payload's checksum is only verified by `verify`."""

    checkpoint: CheckpointId
    rank: int
    world_size: int
    size_bytes: int
    crc32: int
    persist: bool
    """True if the snapshot has been marked for upload to the store."""
    upload_finished: bool
    """True if the snapshot's upload has finished or was canceled."""

    @property
    def pending(self) -> bool:
        return self.persist and not self.upload_finished


class Buffer:
    """One open buffer file, locked for as long as the object is open."""

    def __init__(self, path: Path, lock: int) -> None:
        """Open and lock the buffer file. Raises BlockingIOError if a conflicting lock is held."""
        self._descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC)
        try:
            fcntl.flock(self._descriptor, lock | fcntl.LOCK_NB)
        except OSError:
            os.close(self._descriptor)
            raise

    def read_header(self) -> SnapshotHeader | None:
        return _read_header(self._descriptor)

    def map_payload(self, size_bytes: int) -> memoryview:
        mapping = mmap.mmap(self._descriptor, HEADER_BYTES + size_bytes, access=mmap.ACCESS_READ)
        return memoryview(mapping)[HEADER_BYTES:]

    def close(self) -> None:
        if self._descriptor >= 0:
            fcntl.flock(self._descriptor, fcntl.LOCK_UN)  # An open mapping would keep the lock after close().
            os.close(self._descriptor)
            self._descriptor = -1

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Reservation(Buffer):
    """A buffer that is locked for writing. Its previous snapshot remains valid until `begin` is called."""

    def begin(self, size_bytes: int) -> None:
        """Invalidate the buffer until the next `commit`, and allocate space for a payload of `size_bytes`."""
        os.pwrite(self._descriptor, _WORD.pack(0), _COMMIT_OFFSET)
        os.pwrite(self._descriptor, bytes(HEADER_BYTES - _UPLOAD_FINISHED_OFFSET), _UPLOAD_FINISHED_OFFSET)
        _allocate(self._descriptor, HEADER_BYTES + size_bytes)

    def read_progress(self, checkpoint: CheckpointId, size_bytes: int) -> tuple[int, int]:
        """Return the number and CRC-32 of the bytes that an interrupted download of this shard has left here."""
        record = os.pread(self._descriptor, _PROGRESS.size, _PROGRESS_OFFSET).ljust(_PROGRESS.size, b"\0")
        *shard, written_bytes, crc32 = _PROGRESS.unpack(record)
        if shard != [checkpoint.step, checkpoint.attempt, size_bytes]:
            return 0, 0
        return written_bytes, crc32

    def record_progress(self, checkpoint: CheckpointId, size_bytes: int, written_bytes: int, crc32: int) -> None:
        record = _PROGRESS.pack(checkpoint.step, checkpoint.attempt, size_bytes, written_bytes, crc32)
        os.pwrite(self._descriptor, record, _PROGRESS_OFFSET)

    def write(self, chunk: memoryview, offset_bytes: int) -> None:
        """Write part of the payload with `pwrite`, which avoids page faults and a SIGBUS on a full volume."""
        while chunk.nbytes:
            written = os.pwrite(self._descriptor, chunk, HEADER_BYTES + offset_bytes)
            chunk = chunk[written:]
            offset_bytes = offset_bytes + written

    def commit(self, header: SnapshotHeader) -> None:
        """Write the header, mark the snapshot as complete and release the buffer."""
        fields = _FIELDS.pack(
            _MAGIC,
            header.checkpoint.step,
            header.checkpoint.attempt,
            header.rank,
            header.world_size,
            header.size_bytes,
            header.crc32,
            header.persist,
        )
        # If this snapshot is found corrupt, the next download must not build on it.
        os.pwrite(self._descriptor, bytes(_PROGRESS.size), _PROGRESS_OFFSET)
        os.pwrite(self._descriptor, fields + _CRC.pack(checksum.crc32(fields)), 0)
        os.pwrite(self._descriptor, _WORD.pack(_COMMITTED), _COMMIT_OFFSET)
        self.close()


class PinnedBuffer(Buffer):
    """A complete buffer that cannot be overwritten while this object is open."""

    def __init__(self, path: Path) -> None:
        super().__init__(path, fcntl.LOCK_SH)
        self.header = self.read_header()
        """The header at the time of pinning. It stays available if another reader finds the payload corrupt."""

    def payload(self) -> memoryview:
        """Return a read-only view of the snapshot. It is only valid while the buffer is pinned."""
        assert self.header is not None
        return self.map_payload(self.header.size_bytes)

    def record_verdict(self, attempt: int, *, is_intact: bool) -> None:
        """Record the result of the verification for an attempt. A corrupt snapshot also loses its commit marker."""
        os.pwrite(self._descriptor, _VERDICT.pack(attempt, is_intact), _VERDICT_OFFSET)
        if not is_intact:
            os.pwrite(self._descriptor, _WORD.pack(0), _COMMIT_OFFSET)

    def is_verified(self, attempt: int) -> bool:
        return _read_verdict(self._descriptor) == _VERDICT.pack(attempt, True)

    def request_upload(self) -> None:
        """Mark this in-memory snapshot for upload to the store."""
        os.pwrite(self._descriptor, _WORD.pack(_UPLOAD_REQUESTED), _UPLOAD_REQUESTED_OFFSET)

    def finish_upload(self) -> None:
        """Record that this snapshot's upload has finished or was canceled."""
        os.pwrite(self._descriptor, _WORD.pack(_UPLOAD_FINISHED), _UPLOAD_FINISHED_OFFSET)


class MemoryTier:
    def __init__(self, directory: Path, rank: int, world_size: int, max_buffers: int = BUFFERS) -> None:
        self._directory = directory
        self._rank = rank
        self.world_size = world_size
        self._max_buffers = max_buffers
        self._paths = tuple(directory / f"buffer-{number}" for number in range(BUFFERS))
        """The buffer paths are built once, because building them at every step makes CPython's interned string table
        grow."""

    def list_buffer_files(self) -> list[Path]:
        return [path for path in self._paths if path.exists()]

    def is_on_disk(self) -> bool:
        return self._paths[0].is_symlink()

    def is_bypassed(self) -> bool:
        return (self._directory / BYPASSED).exists()

    def bypass(self) -> None:
        """Delete the buffers, and record that the rank must read its shard from the store."""
        with self._lock_directory():
            (self._directory / BYPASSED).touch()
            for path in self._paths:
                path.resolve().unlink(missing_ok=True)
                path.unlink(missing_ok=True)

    def end_bypass(self) -> None:
        (self._directory / BYPASSED).unlink(missing_ok=True)

    def write_mark(self, mark: Mark, checkpoint: CheckpointId) -> None:
        """The mark is a symbolic link, which needs no page of a full volume."""
        link_atomically(self._directory / mark.value, f"{checkpoint.step}-{checkpoint.attempt}")

    def read_mark(self, mark: Mark) -> CheckpointId | None:
        try:
            step, attempt = os.readlink(f"{self._directory}/{mark.value}").split("-")  # noqa: PTH115 - see _paths
        except FileNotFoundError:
            return None
        return CheckpointId(int(step), int(attempt))

    def move_to_disk(self, disk_dir: Path, on_progress: Callable[[], None] = lambda: None) -> None:
        """Move the buffers to `disk_dir`, and create the missing ones there. Raises OSError if the disk is full.

        Every snapshot stays readable throughout, and also if the process dies.
        """
        disk_dir.mkdir(parents=True, exist_ok=True)
        with self._lock_directory():
            for number, path in enumerate(self._paths):
                if path.is_symlink() or (number >= self._max_buffers and not path.exists()):
                    continue
                link = path.with_suffix(".moving")
                if not link.is_symlink():  # The link comes first, so that `delete_tiers` finds every file.
                    link.symlink_to(disk_dir / uuid.uuid4().hex)
                path.touch(0o600)
                link.resolve().touch(0o600)
                with path.open("rb") as source, link.open("wb") as target:
                    fcntl.flock(source, fcntl.LOCK_SH)
                    while piece := source.read(_COPY_BYTES):
                        target.write(piece)
                        on_progress()
                    target.flush()
                    link.replace(path)

    def prepare(self, payload_bytes: int, ranks: int) -> int:
        """Allocate the snapshot buffers and return their number. Raises MemoryTierFull if fewer than two fit.

        A third buffer is only allocated if all `ranks` that share the volume can have one. Otherwise the first rank
        could leave too little space for the others.
        """
        self._directory.mkdir(parents=True, exist_ok=True)
        buffer_bytes = HEADER_BYTES + payload_bytes + GROWTH_BYTES
        volume = os.statvfs(self._directory)
        if self.is_on_disk():
            buffers = len(self.list_buffer_files())
        elif volume.f_blocks * volume.f_frsize >= BUFFERS * ranks * buffer_bytes:
            buffers = self._max_buffers
        else:
            buffers = BUFFERS - 1
        for number in range(buffers):
            descriptor = os.open(self._paths[number], os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            try:
                _allocate(descriptor, HEADER_BYTES + payload_bytes)
            except MemoryTierFull:
                if number < 2:
                    raise
                self._paths[number].resolve().unlink()
                self._paths[number].unlink(missing_ok=True)
                return number
            finally:
                os.close(descriptor)
        return buffers

    def list_snapshots(self) -> list[SnapshotHeader]:
        """Return the headers of this rank's complete snapshots, newest first."""
        headers = [
            header for path in self._paths if (header := _peek_header(path)) is not None and self._matches_rank(header)
        ]
        return sorted(headers, key=lambda header: header.checkpoint, reverse=True)

    def upload_pending(self) -> bool:
        """Return whether any snapshot is waiting to be uploaded."""
        return any(header.pending for header in self.list_snapshots())

    def reserve(self, *, persist: bool) -> Reservation | None:
        """Lock a buffer for writing.

        Returns None if every buffer is pinned, holds the newest snapshot or awaits upload. A snapshot that awaits
        upload is only replaced if `persist` is true, meaning that the new one will be uploaded too.
        """
        newest = next(iter(self.list_snapshots()), None)

        def must_keep(header: SnapshotHeader | None) -> bool:
            if header is None:
                return False
            return (newest is not None and header.checkpoint == newest.checkpoint) or (header.pending and not persist)

        locked: dict[Reservation, SnapshotHeader | None] = {}
        for path in self._paths:
            if must_keep(_peek_header(path)):
                continue
            try:
                buffer = Reservation(path, fcntl.LOCK_EX)
            except (BlockingIOError, FileNotFoundError):
                continue
            header = buffer.read_header()  # It may have changed before the lock was taken.
            if must_keep(header):
                buffer.close()
            else:
                locked[buffer] = header
        chosen = min(locked, key=lambda buffer: _rank_for_reuse(locked[buffer]), default=None)
        for buffer in locked.keys() - {chosen}:
            buffer.close()
        return chosen

    def write(self, checkpoint: CheckpointId, *, persist: bool, chunks: Iterable[memoryview], size_bytes: int) -> bool:
        """Write chunks that total `size_bytes` without coordinating with other ranks.

        Returns False if no buffer is free.
        """
        reservation = self.reserve(persist=persist)
        if reservation is None:
            return False
        with reservation:
            crc32 = self._fill(reservation, checkpoint, size_bytes, lambda _: chunks, may_continue=False)
            self.commit(reservation, checkpoint, persist=persist, size_bytes=size_bytes, crc32=crc32)
        return True

    def _fill(
        self,
        reservation: Reservation,
        checkpoint: CheckpointId,
        size_bytes: int,
        read: Callable[[int], Iterable[memoryview]],
        *,
        may_continue: bool,
    ) -> int:
        """Write a payload and return its CRC-32. `read` yields it from an offset.

        With `may_continue`, the buffer records how far it has got, and the next such call starts there.
        """
        offset = crc = 0
        if may_continue:
            offset, crc = reservation.read_progress(checkpoint, size_bytes)
        if not offset:
            reservation.begin(size_bytes)
        for chunk in read(offset):
            if offset + chunk.nbytes > size_bytes:
                raise MemoryTierError(f"the snapshot is larger than the expected {size_bytes} bytes")
            reservation.write(chunk, offset)
            crc = checksum.crc32(chunk, crc)  # Checksum the source, so that readers detect a faulty copy.
            offset += chunk.nbytes
            if may_continue:
                reservation.record_progress(checkpoint, size_bytes, offset, crc)
        if offset != size_bytes:
            raise MemoryTierError(f"the snapshot has {offset} bytes, expected {size_bytes}")
        return crc

    def commit(
        self, reservation: Reservation, checkpoint: CheckpointId, *, persist: bool, size_bytes: int, crc32: int
    ) -> None:
        """Mark the snapshot in a reserved buffer as complete and release the buffer."""
        reservation.commit(
            SnapshotHeader(
                checkpoint=checkpoint,
                rank=self._rank,
                world_size=self.world_size,
                size_bytes=size_bytes,
                crc32=crc32,
                persist=persist,
                upload_finished=False,
            )
        )

    def pin(self, checkpoint: CheckpointId) -> tuple[PinnedBuffer, SnapshotHeader]:
        """Protect a snapshot from being overwritten, without verifying it.

        Raises SnapshotNotFoundError if it is not in memory.
        """
        for path in self._find_buffers(checkpoint):
            try:
                buffer = PinnedBuffer(path)
            except (BlockingIOError, FileNotFoundError):
                continue
            header = buffer.header
            if header is not None and header.checkpoint == checkpoint and self._matches_rank(header):
                return buffer, header
            buffer.close()
        raise SnapshotNotFoundError(f"checkpoint {checkpoint} is not in memory")

    def read_range(self, checkpoint: CheckpointId, part: range) -> memoryview:
        """Read from a snapshot without blocking its writer, so the bytes may be torn. Raises SnapshotNotFoundError."""
        for path in self._paths:
            with suppress(FileNotFoundError), path.open("rb", buffering=0) as file:
                header = _read_header(file.fileno())
                if header is not None and header.checkpoint == checkpoint and self._matches_rank(header):
                    part = range(header.size_bytes)[part.start : part.stop]
                    return memoryview(os.pread(file.fileno(), len(part), HEADER_BYTES + part.start))
        raise SnapshotNotFoundError(f"checkpoint {checkpoint} is not in memory")

    def verify(self, checkpoint: CheckpointId, attempt: int) -> None:
        """Verify the snapshot that an attempt restores, unless another process has done so or is doing so for that
        attempt.

        Raises SnapshotNotFoundError if the snapshot is not in memory, or ShardCorrupt if its checksum is wrong.
        """
        with self._lock_directory():
            for path in self.list_buffer_files():
                with path.open("rb", buffering=0) as file:
                    if _read_verdict(file.fileno()) == _VERDICT.pack(attempt, False):
                        raise self._describe_corruption(checkpoint)
            pinned, header = self.pin(checkpoint)
            with pinned:
                if pinned.is_verified(attempt):
                    return
                is_intact = compute_crc32(pinned.payload()) == header.crc32
                pinned.record_verdict(attempt, is_intact=is_intact)
        if not is_intact:
            raise self._describe_corruption(checkpoint)

    @contextmanager
    def _lock_directory(self) -> Iterator[None]:
        """Wait until no other process verifies or moves these buffers. The lock is released if that process dies."""
        self._directory.mkdir(parents=True, exist_ok=True)
        descriptor = os.open(self._directory, os.O_RDONLY | os.O_CLOEXEC)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield
        finally:
            fcntl.flock(descriptor, fcntl.LOCK_UN)  # A forked child would keep the lock after close().
            os.close(descriptor)

    def _describe_corruption(self, checkpoint: CheckpointId) -> ShardCorrupt:
        return ShardCorrupt(f"the in-memory snapshot {checkpoint} of rank {self._rank} fails its checksum")

    def discard(self, checkpoint: CheckpointId) -> bool:
        """Remove a snapshot from memory. Returns False if a reader has pinned it."""
        for path in self._find_buffers(checkpoint):
            try:
                buffer = Reservation(path, fcntl.LOCK_EX)
            except (BlockingIOError, FileNotFoundError):
                continue
            with buffer:
                header = buffer.read_header()
                if header is not None and header.checkpoint == checkpoint:
                    buffer.begin(0)
        return all(header.checkpoint != checkpoint for header in self.list_snapshots())

    def _find_buffers(self, checkpoint: CheckpointId) -> list[Path]:
        """Find the buffers that hold a checkpoint without taking locks, which would make other snapshots appear
        missing."""
        return [
            path
            for path in self._paths
            if (header := _peek_header(path)) is not None and header.checkpoint == checkpoint
        ]

    def _matches_rank(self, header: SnapshotHeader) -> bool:
        """Return whether a snapshot was written for this rank and world size.

        Any other shard holds different partitions.
        """
        return (header.rank, header.world_size) == (self._rank, self.world_size)


def delete_tiers(directory: Path) -> None:
    """Delete all tiers in or below a directory, including their buffers on disk."""
    for path in directory.rglob("buffer-*"):
        if path.is_symlink():
            path.resolve().unlink(missing_ok=True)
    shutil.rmtree(directory)


def _rank_for_reuse(header: SnapshotHeader | None) -> tuple[object, ...]:
    """Return a sort key that puts empty buffers first, then those that await no upload, and older snapshots first."""
    if header is None:
        return ()
    return header.pending, header.checkpoint


def _peek_header(path: Path) -> SnapshotHeader | None:
    """Read a buffer's header without locking it. Returns None if the buffer is missing or incomplete."""
    try:
        with path.open("rb", buffering=0) as file:
            return _read_header(file.fileno())
    except FileNotFoundError:
        return None


def _read_header(descriptor: int) -> SnapshotHeader | None:
    """Read the header of an open buffer. Returns None if the buffer is incomplete."""
    raw = os.pread(descriptor, HEADER_BYTES, 0)
    if len(raw) < HEADER_BYTES or _WORD.unpack_from(raw, _COMMIT_OFFSET)[0] != _COMMITTED:
        return None
    fields = raw[: _FIELDS.size]
    if _CRC.unpack_from(raw, _FIELDS.size)[0] != checksum.crc32(fields):
        return None
    magic, step, attempt, rank, world_size, size_bytes, crc32, persist = _FIELDS.unpack(fields)
    if magic != _MAGIC:
        return None
    return SnapshotHeader(
        checkpoint=CheckpointId(step, attempt),
        rank=rank,
        world_size=world_size,
        size_bytes=size_bytes,
        crc32=crc32,
        persist=bool(persist) or _WORD.unpack_from(raw, _UPLOAD_REQUESTED_OFFSET)[0] == _UPLOAD_REQUESTED,
        upload_finished=_WORD.unpack_from(raw, _UPLOAD_FINISHED_OFFSET)[0] == _UPLOAD_FINISHED,
    )


def _read_verdict(descriptor: int) -> bytes:
    return os.pread(descriptor, _VERDICT.size, _VERDICT_OFFSET)


def _allocate(descriptor: int, size_bytes: int) -> None:
    """Allocate real pages for a buffer file. Writing to a sparse mapping on a full volume would cause a SIGBUS."""
    allocated_bytes = os.fstat(descriptor).st_size
    if allocated_bytes >= size_bytes:
        return
    allocate_huge_pages(descriptor, allocated_bytes, size_bytes - 1)  # Only the next call may give the file its size.
    size_bytes += GROWTH_BYTES
    try:
        os.posix_fallocate(descriptor, 0, size_bytes)
    except OSError as error:
        os.ftruncate(descriptor, allocated_bytes)
        if error.errno not in (errno.ENOSPC, errno.EFBIG):
            raise
        volume = os.fstatvfs(descriptor)
        free = volume.f_bavail * volume.f_frsize
        total = volume.f_blocks * volume.f_frsize
        raise MemoryTierFull(
            f"a memory-tier buffer needs {size_bytes} bytes, the volume has {free} of {total} free:"
            " raise spec.training.snapshots.sizeLimit, or free the node's disk if the snapshots are there"
        ) from error
