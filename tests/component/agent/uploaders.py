"""Builds uploaders and the snapshots that they upload."""

import time
from collections.abc import Callable
from pathlib import Path

from ciuic.protocol.records import CheckpointId
from ciuic_agent.checkpoints.snapshots import SnapshotSource
from ciuic_agent.checkpoints.source import CheckpointSource, UploadContext
from ciuic_agent.checkpoints.uploader import Uploader
from ciuic_store.backends.transfers import MemoryReader
from ciuic_store.buffer_tier import BufferTier
from ciuic_store.manifest import ShardRecord
from ciuic_store.repository import CheckpointRepository
from tests.support.processes.agents import attempt_link

WORLD = 2
CHECKPOINT = CheckpointId(20, 1)
DATA = b"a shard" * 1000


def start_uploader(
    run: CheckpointRepository, tier: BufferTier, clock: Callable[[], float] = time.monotonic
) -> Uploader:
    return start_source_uploader(run, SnapshotSource(lambda: {0: tier}), clock)


def start_source_uploader(
    run: CheckpointRepository,
    source: CheckpointSource,
    clock: Callable[[], float] = time.monotonic,
    slot: int = 0,
    *,
    is_owner: bool = True,
) -> Uploader:
    worker = Uploader(
        source=source,
        repository=run,
        claim=lambda: True,
        owns=lambda attempt: is_owner,
        on_commit=lambda: None,
        deletion_seconds=3600.0,
        clock=clock,
    )
    worker.start()
    worker.set_context(UploadContext(attempt=1, slot=slot, lineage=(attempt_link(1),), shard_count=WORLD))
    return worker


def make_filled_tier(directory: Path, data: bytes = DATA) -> BufferTier:
    tier = BufferTier(directory / "rank-0", 0, WORLD)
    tier.prepare(len(data), 1)
    assert tier.write(CHECKPOINT, persist=True, chunks=[memoryview(data)], size_bytes=len(data))
    return tier


def upload_other_shard(run: CheckpointRepository, checkpoint: CheckpointId = CHECKPOINT) -> None:
    """Upload the shard of slot 1."""
    payload = memoryview(DATA)
    record = ShardRecord(rank=1, world_size=WORLD, checkpoint=checkpoint, size_bytes=len(DATA), crc32s=())
    run.writer.put_shard(record, MemoryReader(payload))
