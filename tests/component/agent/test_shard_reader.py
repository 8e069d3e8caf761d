"""Tests of reading, verifying and resharding checkpoint shards from a real S3 server."""

from collections.abc import Callable

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_store.backends.base import PART_BYTES, ObjectNotFoundError
from ciuic_store.backends.s3 import S3Store
from ciuic_store.manifest import BLOCK_BYTES, DamagedCheckpointError
from ciuic_store.repository import CheckpointRepository
from ciuic_store.snapshots.shard_format import parse_shard
from tests.support.processes.runs import FIRST, WORLD, content, corrupt_file, file, new_run, put, put_data, read, save
from tests.support.shards import GATE_UP, SHAPES, shard
from tools.processes.s3_server import S3Server


@pytest.mark.parametrize("size_bytes", [0, 1, PART_BYTES, 2 * PART_BYTES + 17])
def test_shards_round_trip(run: CheckpointRepository, size_bytes: int) -> None:
    checkpoint = CheckpointId(10, 1)
    for rank in range(WORLD):
        put(run, checkpoint, rank, size_bytes)
    run.writer.commit(checkpoint, (FIRST,), WORLD)
    for rank in range(WORLD):
        assert read(run, checkpoint, rank) == content(checkpoint, rank, size_bytes)


def test_corrupt_shard_is_detected(s3: S3Server, run: CheckpointRepository) -> None:
    checkpoint = save(run, 10, FIRST)
    corrupt_file(file(s3, f"steps/{checkpoint}/rank-00001"))
    assert read(run, checkpoint, 0) == content(checkpoint, 0)
    with pytest.raises(DamagedCheckpointError, match="rank-00001 in the store fails its checksum"):
        read(run, checkpoint, 1)


def test_corruption_in_transit_is_retried(
    run: CheckpointRepository, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    checkpoint = save(run, 10, FIRST)
    original = S3Store._read_range
    requests = 0

    def damaged_once(self: S3Store, key: str, part: range, is_needed: Callable[[], bool]) -> bytes:
        nonlocal requests
        requests += 1
        data = original(self, key, part, is_needed)
        return b"\0" + data[1:] if requests == 1 else data

    monkeypatch.setattr(S3Store, "_read_range", damaged_once)
    assert read(run, checkpoint, 1) == content(checkpoint, 1)
    assert "rank-00001 in the store failed its checksum once" in caplog.text


def test_truncated_or_missing_shard_is_detected(s3: S3Server, run: CheckpointRepository) -> None:
    checkpoint = save(run, 10, FIRST)
    path = file(s3, f"steps/{checkpoint}/rank-00001")
    path.write_bytes(path.read_bytes()[:-1])
    with pytest.raises(DamagedCheckpointError):
        read(run, checkpoint, 1)
    path.unlink()
    with pytest.raises(ObjectNotFoundError):
        read(run, checkpoint, 1)


LARGE = SHAPES | {GATE_UP: (2, 1250, 1000)}
"""With these 2.5 million parameters, each of two shards spans two checksum blocks."""


@pytest.fixture
def large(run: CheckpointRepository) -> CheckpointId:
    checkpoint = CheckpointId(10, 1)
    for rank in range(WORLD):
        put_data(run, checkpoint, rank, shard(checkpoint, rank, WORLD, LARGE))
    assert run.writer.commit(checkpoint, (FIRST,), WORLD) == []
    return checkpoint


@pytest.mark.parametrize("world_size", [1, 3])
def test_resharding_reads_only_the_needed_ranges(
    s3: S3Server, run: CheckpointRepository, large: CheckpointId, world_size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests: list[int] = []
    original = S3Store._read_range

    def counted(self: S3Store, key: str, part: range, is_needed: Callable[[], bool]) -> bytes:
        requests.append(len(part))
        return original(self, key, part, is_needed)

    monkeypatch.setattr(S3Store, "_read_range", counted)
    for rank in range(world_size):
        requests.clear()
        actual = parse_shard(memoryview(read(new_run(s3), large, rank, world_size)))
        expected = parse_shard(memoryview(shard(large, rank, world_size, LARGE)))
        assert actual.identity == expected.identity
        for name in ("parameters.1", "exp_avg.1", "exp_avg_sq.1"):
            assert actual.data(name) == expected.data(name) or rank == world_size - 1 == 2  # the last one has padding
        assert sum(requests) <= sum(spec.size_bytes for spec in actual.specs.values()) + 4 * BLOCK_BYTES


@pytest.mark.parametrize("world_size", [1, WORLD, 3])
def test_shard_can_be_read_from_any_offset(s3: S3Server, large: CheckpointId, world_size: int) -> None:
    stream = new_run(s3).reader.read_shard(large, world_size - 1, world_size)
    whole = b"".join(stream.read(0))
    for start in (5, len(whole) * 2 // 3, len(whole)):
        assert b"".join(stream.read(start)) == whole[start:]


def test_resharding_detects_corruption(s3: S3Server, large: CheckpointId) -> None:
    corrupt_file(file(s3, f"steps/{large}/rank-00001"))
    with pytest.raises(DamagedCheckpointError, match="rank-00001 in the store fails its checksum"):
        read(new_run(s3), large, 0, 1)


def test_resharding_rejects_an_invalid_shard(s3: S3Server, run: CheckpointRepository) -> None:
    checkpoint = save(run, 10, FIRST)
    with pytest.raises(DamagedCheckpointError, match="is not a valid shard"):
        read(new_run(s3), checkpoint, 0, 3)


def test_incompatible_checkpoint_is_rejected(s3: S3Server, run: CheckpointRepository) -> None:
    checkpoint = save(run, 10, FIRST)
    with pytest.raises(DamagedCheckpointError, match="is incompatible with this job"):
        new_run(s3, compatibility_key="other").reader.read_shard(checkpoint, 0, WORLD)
