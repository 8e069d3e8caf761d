"""The snapshot buffers of one rank of the built-in trainer, as the `PartTier` that the agent uses."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress

from ciuic.protocol.records import CheckpointId
from ciuic_store.backends.transfers import MemoryReader
from ciuic_store.manifest import DamagedCheckpointError, ShardRecord, list_blocks, read_best_checkpoint
from ciuic_store.shards import ShardReader, ShardStream
from ciuic_store.snapshots.memory_tier import (
    MemoryTier,
    MemoryTierError,
    Reservation,
    SnapshotHeader,
    SnapshotNotFoundError,
)
from ciuic_store.tiers import PartSummary, ShardObject


class BuffersBusyError(MemoryTierError):
    """Every buffer is pinned or holds the newest snapshot."""


class BufferTier(MemoryTier):
    def summarize(self, checkpoint: CheckpointId) -> PartSummary:
        for header in self.list_snapshots():
            if header.checkpoint == checkpoint:
                return PartSummary(_describe(header), header.persist)
        raise SnapshotNotFoundError(f"checkpoint {checkpoint} is not in memory")

    def receive(self, reader: ShardReader, *, persist: bool) -> None:
        """A snapshot has only one checksum, so it is verified as a whole while it is written."""
        record = reader.manifest.shards[0]
        ranges = [(reader.key(0), block) for block in list_blocks(record.size_bytes)]
        with self._reserve_for_download(record.size_bytes) as buffer, closing(reader.download(ranges)) as blocks:
            crc32 = self._fill(
                buffer, record.checkpoint, record.size_bytes, lambda _: map(memoryview, blocks), may_continue=False
            )
            if crc32 != record.crc32:
                raise DamagedCheckpointError(f"the shard from {reader.place} was overwritten or is corrupt")
            self.commit(buffer, record.checkpoint, persist=persist, size_bytes=record.size_bytes, crc32=crc32)

    def write_stream(self, checkpoint: CheckpointId, content: ShardStream) -> None:
        """Write a shard from the store to a free buffer. After an error, another call continues where this one ended.

        Raises the errors of the stream, MemoryTierError or OSError.
        """
        with self._reserve_for_download(content.size_bytes) as buffer, ExitStack() as stack:

            def read(start: int) -> Iterator[memoryview]:
                return stack.enter_context(closing(content.read(start)))

            crc32 = self._fill(buffer, checkpoint, content.size_bytes, read, may_continue=True)
            self.commit(buffer, checkpoint, persist=False, size_bytes=content.size_bytes, crc32=crc32)

    def _reserve_for_download(self, size_bytes: int) -> Reservation:
        self.prepare(size_bytes, ranks=1)
        reservation = self.reserve(persist=True)  # A download may replace a snapshot that awaits its upload.
        if reservation is None:
            raise BuffersBusyError(f"all snapshot buffers of rank {self._rank} are in use")
        return reservation

    @contextmanager
    def open_shard(self, checkpoint: CheckpointId, is_needed: Callable[[], bool]) -> Iterator[ShardObject]:
        """Pin a snapshot for its upload. Reading raises ShardCorrupt unless it is intact."""
        pinned, header = self.pin(checkpoint)
        try:
            payload = pinned.payload()
            yield ShardObject(
                _describe(header, read_best_checkpoint(payload)), MemoryReader(payload, is_needed, header.crc32)
            )
        finally:
            pinned.close()
            if not is_needed():
                self.discard(checkpoint)  # It was pinned when the other off-lineage snapshots were discarded.

    def request_upload(self, checkpoint: CheckpointId) -> None:
        with suppress(SnapshotNotFoundError), self.pin(checkpoint)[0] as pinned:
            pinned.request_upload()

    def finish_upload(self, checkpoint: CheckpointId) -> None:
        with suppress(SnapshotNotFoundError), self.pin(checkpoint)[0] as pinned:
            pinned.finish_upload()


def _describe(header: SnapshotHeader, best: CheckpointId | None = None) -> ShardRecord:
    return ShardRecord(
        rank=header.rank,
        world_size=header.world_size,
        checkpoint=header.checkpoint,
        size_bytes=header.size_bytes,
        block_size_bytes=max(1, header.size_bytes),
        crc32s=(header.crc32,),
        best=best,
    )
