"""Tests of the memory tier on a real volume with limited space."""

import fcntl
import itertools
import multiprocessing
import os
import signal
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_store.buffer_tier import BufferTier
from ciuic_store.snapshots.memory_tier import (
    GROWTH_BYTES,
    HEADER_BYTES,
    MemoryTier,
    MemoryTierFull,
    SnapshotNotFoundError,
)
from ciuic_store.tiers import list_snapshots
from tests.support.processes.volumes import small_volume
from tests.support.shards import open_verified

SHARD_BYTES = 1024**2
PAGE_BYTES = 4096
BUFFER_BYTES = -(-(HEADER_BYTES + SHARD_BYTES + GROWTH_BYTES) // PAGE_BYTES) * PAGE_BYTES
RANKS = 2
CHUNKS = 4


@pytest.fixture
def volume(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Path]:
    with small_volume(tmp_path, request.param * BUFFER_BYTES + 16 * PAGE_BYTES) as path:
        yield path


def tier(volume: Path, rank: int) -> BufferTier:
    return BufferTier(volume / f"rank-{rank}", rank, RANKS)


@pytest.mark.parametrize(("volume", "buffers"), [(4, 2), (5, 2), (6, 3)], indirect=["volume"])
def test_buffers_are_divided_evenly_between_ranks(volume: Path, buffers: int) -> None:
    """Ranks allocate one after another, as during a restore from S3."""
    assert [tier(volume, rank).prepare(SHARD_BYTES, RANKS) for rank in range(RANKS)] == [buffers] * RANKS


@pytest.mark.parametrize("volume", [3], indirect=True)
def test_fewer_than_two_buffers_per_rank_is_an_error(volume: Path) -> None:
    tier(volume, 0).prepare(SHARD_BYTES, RANKS)
    with pytest.raises(MemoryTierFull, match=r"raise spec.training.snapshots.sizeLimit"):
        tier(volume, 1).prepare(SHARD_BYTES, RANKS)


def write(tier: MemoryTier, step: int) -> None:
    chunks = [memoryview(bytes([step]) * (SHARD_BYTES // CHUNKS))] * CHUNKS
    assert tier.write(CheckpointId(step, 1), persist=False, chunks=chunks, size_bytes=SHARD_BYTES)


def write_and_die(tier: MemoryTier, step: int, point: int) -> None:
    """Write a snapshot, but die after `point // 2` writes. If `point` is odd, half of the next write happens too."""
    writes_left, half = divmod(point, 2)
    real_pwrite = os.pwrite

    def pwrite(descriptor: int, data: Any, offset: int) -> int:
        nonlocal writes_left
        if writes_left:
            writes_left -= 1
            return real_pwrite(descriptor, data, offset)
        if half:
            real_pwrite(descriptor, data[: len(data) // 2], offset)
        os.kill(os.getpid(), signal.SIGKILL)
        raise AssertionError

    os.pwrite = pwrite
    write(tier, step)


@pytest.mark.parametrize("volume", [2], indirect=True)
def test_previous_snapshot_survives_a_kill_during_any_write(volume: Path) -> None:
    """The torn snapshot is never listed, all listed ones are valid, and the next write finds a buffer."""
    rank_tier = tier(volume, 0)
    assert rank_tier.prepare(SHARD_BYTES, 1) == 2
    for point in itertools.count():
        older, newer, torn = range(3 * point, 3 * point + 3)
        write(rank_tier, older)
        write(rank_tier, newer)
        writer = multiprocessing.get_context("fork").Process(target=write_and_die, args=(rank_tier, torn, point))
        writer.start()
        writer.join()
        if writer.exitcode == 0:
            break
        assert writer.exitcode == -signal.SIGKILL
        stored = list_snapshots({0: rank_tier})
        assert stored[0].step == newer, f"killed at point {point}"
        for checkpoint in stored:
            open_verified(rank_tier, checkpoint)[0].close()
    assert point == 2 * (2 + CHUNKS + 3), "each chunk is a write, with two before them and three after them"
    assert [checkpoint.step for checkpoint in list_snapshots({0: rank_tier})] == [torn, newer]


def test_snapshot_lookup_does_not_lock_other_buffers(tmp_path: Path) -> None:
    """A locked snapshot would briefly look missing, and a restart could resume from an older one."""
    rank_tier = MemoryTier(tmp_path, 0, 1)
    locked = []
    rank_tier.prepare(SHARD_BYTES, 1)
    write(rank_tier, 8)
    lock = fcntl.flock

    def flock(descriptor: int, operation: int) -> None:
        locked.append(Path(f"/proc/self/fd/{descriptor}").readlink().name)
        lock(descriptor, operation)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(fcntl, "flock", flock)
        assert rank_tier.discard(CheckpointId(9, 1))
        with pytest.raises(SnapshotNotFoundError):
            rank_tier.pin(CheckpointId(9, 1))
        assert locked == []
        reserved = rank_tier.reserve(persist=False)
    assert reserved is not None
    reserved.close()
    stored = next(path.name for path in sorted(tmp_path.iterdir()) if path.read_bytes()[HEADER_BYTES:][:1] == b"\x08")
    assert locked and stored not in locked
