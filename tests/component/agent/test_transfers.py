"""Tests of parallel transfers and of checkpoints in a directory."""

import errno
import os
import random
import threading
import zlib
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic.system import cgroup_memory, priority
from ciuic_agent.checkpoints.snapshots import SnapshotSource, fetch_checkpoint
from ciuic_api.wire.agent_config import StoreConfig
from ciuic_store.backends import transfers
from ciuic_store.backends.base import PART_BYTES, CopySource, Store, StoreRejectedError, StoreUnreachableError
from ciuic_store.backends.factory import open_store
from ciuic_store.backends.transfers import MemoryReader, RangeReader, RequestBody, TransferCanceledError, TransferPool
from ciuic_store.buffer_tier import BufferTier
from ciuic_store.manifest import BLOCK_BYTES, ShardRecord
from ciuic_store.repository import CheckpointRepository
from ciuic_store.shards import ChecksumReader
from ciuic_store.snapshots.memory_tier import ShardCorrupt
from tests.component.agent.uploaders import (
    CHECKPOINT,
    DATA,
    make_filled_tier,
    start_source_uploader,
    start_uploader,
    upload_other_shard,
)
from tests.support.processes.runs import FIRST, PREFIX, WORLD, content, read, save
from tests.support.processes.volumes import small_volume
from tools.processes.s3_server import S3Server
from tools.processes.waiting import GUARD_SECONDS, eventually


def open_directory(path: Path) -> Store:
    return open_store(StoreConfig(bucket="shared", prefix=PREFIX, directory=str(path)))


def open_run(path: Path) -> CheckpointRepository:
    return CheckpointRepository(open_directory(path), PREFIX, compatibility_key="", job_uid="job")


def test_transfers_share_one_budget_and_a_stalled_one_blocks_no_other() -> None:
    pool = TransferPool(4)
    started = list[int]()
    together = threading.Barrier(4, timeout=GUARD_SECONDS)
    stalled = pool.map(lambda _: together.wait(), range(4))
    next(stalled)
    for index, _ in enumerate(pool.map(started.append, range(20))):
        assert len(started) == index + 1
    stalled.close()
    assert len(list(pool.map(lambda _: together.wait(), range(4)))) == 4


def test_parts_run_at_the_priority_of_their_transfer() -> None:
    pool = TransferPool(4)

    def list_priorities() -> set[int]:
        return set(pool.map(lambda _: priority.get_niceness(), range(20)))

    normal = priority.get_niceness()
    assert list_priorities() == {normal}
    with ThreadPoolExecutor(1, initializer=priority.yield_to_ranks) as background:
        assert background.submit(list_priorities).result() == {min(19, normal + priority.BACKGROUND_NICENESS)}
    assert list_priorities() == {normal}


def test_request_body_can_be_read_as_awscrt_does() -> None:
    body = RequestBody(memoryview(b"abc"))
    buffer = memoryview(bytearray(2))
    assert [bytes(buffer[: body.readinto(buffer)]) for _ in range(3)] == [b"ab", b"c", b""]


@pytest.mark.parametrize(("limit_mib", "parts"), [(800, 1), (1024, 3), (8192, 64), (None, 64)])
def test_transfers_leave_most_free_memory_to_the_script(
    limit_mib: int | None, parts: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    stats = cgroup_memory.MemoryStats(limit_bytes=limit_mib and limit_mib * 2**20, used_bytes=830 * 2**20)
    monkeypatch.setattr(cgroup_memory, "read_memory_stats", lambda: stats)
    monkeypatch.setattr(transfers, "_sample_free_bytes", transfers._sample_free_bytes.__wrapped__)
    pool = TransferPool(64)
    threads = pool._threads_by_niceness[priority.get_niceness()]
    with patch.object(threads, "submit", wraps=threads.submit) as submit:
        next(pool.map(str, range(100)))
    assert submit.call_count == parts


@pytest.mark.parametrize("backend", ["s3", "directory"])
def test_corrupt_or_canceled_upload_keeps_the_stored_object(
    backend: str, s3: S3Server, credentials: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("ciuic_store.backends.base.MAX_PARTS", 2)
    store = open_store(s3.config()) if backend == "s3" else open_directory(tmp_path)
    data = memoryview(random.Random(0).randbytes(2 * PART_BYTES + 17))
    reader = ChecksumReader(MemoryReader(data, crc32=zlib.crc32(data)))
    store.upload("run/shard", reader)
    checksums = tuple(zlib.crc32(data[start : start + BLOCK_BYTES]) for start in range(0, len(data), BLOCK_BYTES))
    assert (store.parts_uploaded, reader.finish()) == (2, checksums)
    with pytest.raises(ShardCorrupt):
        store.upload("run/shard", ChecksumReader(MemoryReader(data[1:], crc32=zlib.crc32(data))))
    answers = iter([True] * 3)
    with pytest.raises(TransferCanceledError):
        store.upload("run/shard", MemoryReader(data[1:], lambda: next(answers, False)))
    assert zlib.crc32(store.get("run/shard")[0]) == zlib.crc32(data)
    assert backend == "s3" or not store.list_incomplete_uploads("run/")


@pytest.mark.parametrize("backend", ["s3", "directory"])
@pytest.mark.parametrize("size_bytes", [10, PART_BYTES + 1], ids=["one part", "two parts"])
def test_read_error_of_the_source_is_not_blamed_on_the_store(
    backend: str, size_bytes: int, s3: S3Server, credentials: None, tmp_path: Path
) -> None:
    def read_stale_file(part: range) -> bytes:
        raise OSError(errno.ESTALE, "Stale file handle")

    store = open_store(s3.config()) if backend == "s3" else open_directory(tmp_path)
    with pytest.raises(OSError, match="Stale file handle"):
        store.upload("run/shard", RangeReader(size_bytes, read_stale_file))
    assert not store.list("run/")


class Outage:
    """Counts the large parts that a store moves, and fails once `limit` of them have passed."""

    def __init__(self, store: Store, monkeypatch: pytest.MonkeyPatch) -> None:
        self.parts = 0
        self.limit = 100
        write_parts = store._write_parts
        read_range = store._read_range

        def count(call: Any, *arguments: Any) -> Any:
            if self.parts >= self.limit:
                raise StoreUnreachableError("the store is down")
            self.parts += 1
            return call(*arguments)

        monkeypatch.setattr(store, "_pool", TransferPool(1))
        monkeypatch.setattr(store, "_write_parts", lambda body, write: write_parts(body, partial(count, write)))
        monkeypatch.setattr(store, "_read_range", partial(count, read_range))

    def interrupt(self, transfer: Callable[[], object], parts: int) -> None:
        self.parts = 0
        self.limit = parts
        with pytest.raises(StoreUnreachableError):
            transfer()
        self.limit = 100


@pytest.mark.parametrize("backend", ["s3", "directory"])
def test_interrupted_upload_sends_only_missing_changed_and_lost_parts(
    backend: str, s3: S3Server, credentials: None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = open_store(s3.config()) if backend == "s3" else open_directory(tmp_path)
    outage = Outage(store, monkeypatch)
    run = CheckpointRepository(store, PREFIX, compatibility_key="", job_uid="job")
    data = bytearray(os.urandom(2 * PART_BYTES + 17))

    def upload(step: int) -> None:
        record = ShardRecord(rank=0, world_size=1, checkpoint=CheckpointId(step, 1), size_bytes=len(data), crc32s=())
        run.writer.put_shard(record, MemoryReader(memoryview(data)))
        assert not run.writer.commit(record.checkpoint, (FIRST,), 1)
        parts = outage.parts
        assert b"".join(run.reader.read_shard(record.checkpoint, 0, 1).read(0)) == data
        assert not store.list_incomplete_uploads(PREFIX)
        outage.parts = parts

    outage.interrupt(partial(upload, 10), parts=2)
    upload(10)
    assert outage.parts == 3

    outage.interrupt(partial(upload, 20), parts=2)
    data[0] ^= 1
    upload(20)
    assert outage.parts == 4

    outage.interrupt(partial(upload, 30), parts=2)
    upload(40)  # This frees the parts of the superseded shard.

    outage.interrupt(partial(upload, 50), parts=2)
    (incomplete,) = store.list_incomplete_uploads(PREFIX)
    store.abort(incomplete)
    if backend == "s3":
        with pytest.raises(StoreUnreachableError, match="NoSuchUpload"):
            upload(50)
    upload(50)


def test_copy_of_a_log_reads_only_its_last_pieces(
    s3: S3Server, credentials: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = open_store(s3.config())
    pieces = {f"run/{number}": os.urandom(size_bytes) for number, size_bytes in enumerate((PART_BYTES, 50, 7))}
    for key, data in pieces.items():
        store.put(key, data)
    outage = Outage(store, monkeypatch)
    assert store.copy(
        "run/log", [CopySource(key, range(len(data)), True) for key, data in pieces.items()], lambda: None
    )
    assert outage.parts == 2 and store.get("run/log")[0] == b"".join(pieces.values())


def test_interrupted_download_of_a_shard_continues_in_its_buffer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = open_directory(tmp_path)
    run = CheckpointRepository(store, PREFIX, compatibility_key="", job_uid="job")
    data = os.urandom(2 * BLOCK_BYTES + 17)
    record = ShardRecord(rank=0, world_size=1, checkpoint=CHECKPOINT, size_bytes=len(data), crc32s=())
    run.writer.put_shard(record, MemoryReader(memoryview(data)))
    run.writer.commit(CHECKPOINT, (FIRST,), 1)
    outage = Outage(store, monkeypatch)

    def fetch() -> BufferTier:
        tier = BufferTier(tmp_path / "tier", 0, 1)
        fetch_checkpoint({0: tier}, CHECKPOINT, run, lambda: True)
        return tier

    outage.interrupt(fetch, parts=2)
    tier = fetch()
    tier.verify(CHECKPOINT, 1)
    with tier.pin(CHECKPOINT)[0] as pinned:
        assert outage.parts == 3 and pinned.payload() == data
        pinned.record_verdict(2, is_intact=False)
    fetch()
    assert outage.parts == 6, "nothing of a corrupt snapshot is kept"


async def test_shards_move_concurrently_even_if_one_rank_is_late(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = open_run(tmp_path)
    together = threading.Barrier(WORLD, timeout=GUARD_SECONDS)
    for part, name in ((run.writer, "put_shard"), (run.reader, "read_shard")):
        method = getattr(part, name)

        def meet(*arguments: Any, original: Any = method) -> Any:
            together.wait()
            return original(*arguments)

        monkeypatch.setattr(part, name, meet)
    tiers, fetched = (
        {rank: BufferTier(tmp_path / f"{name}{rank}", rank, WORLD) for rank in range(WORLD)} for name in "ab"
    )
    worker = start_source_uploader(run, SnapshotSource(lambda: tiers))
    for rank, tier in tiers.items():
        if rank:
            await eventually("the first upload starts", lambda: together.n_waiting)
        tier.prepare(len(DATA), WORLD)
        tier.write(CHECKPOINT, persist=True, chunks=[memoryview(DATA)], size_bytes=len(DATA))
    await eventually("the commit", lambda: worker.get_state().committed)
    assert worker.get_state().size_bytes == WORLD * len(DATA) and worker.get_state().bytes_per_second > 0
    fetch_checkpoint(fetched, CHECKPOINT, run, lambda: True)
    for tier in fetched.values():
        tier.verify(CHECKPOINT, attempt=2)


async def test_full_volume_is_reported_and_loses_no_checkpoint(tmp_path: Path) -> None:
    with small_volume(tmp_path / "volume", 1024**2) as volume:
        run = open_run(volume)
        first = save(run, 10, FIRST)
        upload_other_shard(run)
        (volume / "other").write_bytes(bytes(600_000))
        worker = start_uploader(run, make_filled_tier(tmp_path, bytes(600_000)))
        await eventually("the error", lambda: "volume shared is full" in worker.get_state().message)
        assert run.catalog.list_checkpoints() == [first] and read(run, first, 0) == content(first, 0)
        (volume / "other").unlink()
        await eventually("the commit", lambda: worker.get_state().committed == CHECKPOINT)


def test_file_is_synced_before_its_rename_and_the_directory_after(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced: dict[int, bool] = {}
    monkeypatch.setattr(os, "fsync", lambda file: synced.update({os.fstat(file).st_ino: (tmp_path / "a").exists()}))
    open_directory(tmp_path).put("a", b"1")
    assert (synced[(tmp_path / "a").stat().st_ino], synced[tmp_path.stat().st_ino]) == (False, True)


def test_keys_cannot_leave_the_volume(tmp_path: Path) -> None:
    with pytest.raises(StoreRejectedError, match="is not a valid path"):
        open_directory(tmp_path).put("runs/../../a", b"1")


def test_missing_volume_does_not_look_empty(tmp_path: Path) -> None:
    with pytest.raises(StoreUnreachableError):
        open_directory(tmp_path / "missing").list("runs/")
