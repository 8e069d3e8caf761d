"""Tests that a restart verifies a snapshot once, and loads it in few copies."""

import random
import zlib
from pathlib import Path
from unittest.mock import Mock

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_agent.checkpoints.snapshots import SnapshotSource
from ciuic_api.wire.messages import Directive, Restore, Tier
from ciuic_store.buffer_tier import BufferTier
from ciuic_store.shards import ShardStream
from ciuic_store.snapshots import checksum, memory_tier
from ciuic_store.snapshots.memory_tier import HEADER_BYTES, ShardCorrupt
from ciuic_store.snapshots.resharding import Copy, plan_copies

DATA = memoryview(random.Random(0).randbytes(1000))
OLDER = CheckpointId(1, 1)
NEWER = CheckpointId(2, 1)


@pytest.fixture
def tier(tmp_path: Path) -> BufferTier:
    tier = BufferTier(tmp_path, 0, 1, max_buffers=2)
    tier.prepare(len(DATA), 1)
    for checkpoint in (OLDER, NEWER):
        tier.write(checkpoint, persist=False, chunks=[DATA], size_bytes=len(DATA))
    return tier


@pytest.fixture
def passes(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The size of each payload that is verified."""
    sizes: list[int] = []

    def count(data: memoryview) -> int:
        sizes.append(len(data))
        return checksum.compute_crc32(data)

    monkeypatch.setattr(memory_tier, "compute_crc32", count)
    return sizes


def corrupt_newer(tier: BufferTier) -> None:
    with tier.list_buffer_files()[1].open("r+b") as file:
        file.seek(HEADER_BYTES + 500)
        file.write(bytes([DATA[500] ^ 1]))


@pytest.mark.parametrize("size_bytes", [0, 1, 64, 65, 128, 1000])
def test_checksum_of_chunks_equals_that_of_the_whole(monkeypatch: pytest.MonkeyPatch, size_bytes: int) -> None:
    monkeypatch.setattr(checksum, "CHUNK_BYTES", 64)
    assert checksum.compute_crc32(DATA[:size_bytes]) == zlib.crc32(DATA[:size_bytes])


def test_verdict_holds_for_one_attempt_and_is_shared(tier: BufferTier, passes: list[int]) -> None:
    for _ in ("agent", "rank"):
        tier.verify(NEWER, attempt=2)
    assert passes == [len(DATA)]
    corrupt_newer(tier)
    for _ in ("agent", "rank"):
        with pytest.raises(ShardCorrupt, match=r"snapshot 2\.a1 of rank 0"):
            tier.verify(NEWER, attempt=3)
    assert len(passes) == 2
    assert [header.checkpoint for header in tier.list_snapshots()] == [OLDER]
    tier.verify(OLDER, attempt=4)


def test_fetched_shard_replaces_the_corrupt_one_and_is_not_verified_again(tier: BufferTier, passes: list[int]) -> None:
    corrupt_newer(tier)
    store = Mock()
    store.reader.read_shard = lambda *_: ShardStream(len(DATA), lambda _: (chunk for chunk in [DATA]))
    source = SnapshotSource(lambda: {0: tier}, store)
    with pytest.raises(ShardCorrupt):
        source.complete_restore(NEWER, attempt=2)
    directive = Directive(attempt=3, run=True, slot=0, restore=Restore(checkpoint=NEWER, tier=Tier.STORE))
    assert source.verify(directive) == (OLDER,)
    source.prepare(directive, lambda: True)
    source.complete_restore(NEWER, attempt=3)
    assert len(passes) == 1 and source.list_local() == (NEWER, OLDER)


def test_adjacent_parameters_are_loaded_in_one_copy() -> None:
    a, b, c, d = ([name, [size]] for name, size in zip("abcd", (4, 5, 8, 2), strict=True))
    saved = [[a, b, c], [d]]
    assert plan_copies(saved, saved, world_size=2) == [Copy(0, 0, 0, 0, 9), Copy(1, 0, 1, 0, 1)]
    regrouped = [[c], [d, a, b]]
    assert plan_copies(saved, regrouped, world_size=2) == [
        Copy(0, 0, 1, 1, 5),
        Copy(0, 5, 0, 0, 4),
        Copy(1, 0, 1, 0, 1),
    ]
