"""The upload thread against a real S3 server that goes away, and an agent that is restarted before the manifest."""

import itertools
import shutil
import threading
import time
import tracemalloc
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from ciuic_api.wire.lineage import Attempt, CheckpointId, Skip
from ciuic_api.wire.messages import RetentionPolicy
from ciuic_trainer.agent.checkpoints import uploader
from ciuic_trainer.agent.checkpoints.upload_context import UploadContext
from ciuic_trainer.agent.checkpoints.uploader import Uploader
from ciuic_trainer.checkpointing.manifest import ShardRecord, compute_checksums
from ciuic_trainer.checkpointing.memory_tier import MemoryTier
from ciuic_trainer.checkpointing.repository import CheckpointRepository
from ciuic_trainer.storage.memory_reader import MemoryReader
from ciuic_trainer.storage.s3 import (
    MAX_CONCURRENT_PARTS,
    PART_ATTEMPTS,
    PART_BACKOFF_SECONDS,
    PART_BYTES,
    Store,
    StoreUnreachableError,
    compute_backoff_seconds,
)
from tests.support.processes.agents import attempt_link
from tests.support.processes.runs import save
from tests.support.processes.s3_server import Gateway
from tests.support.waiting import eventually

WORLD = 2
CHECKPOINT = CheckpointId(20, 1)
DATA = b"a shard" * 1000


@pytest.fixture
def run(s3: Gateway, monkeypatch: pytest.MonkeyPatch) -> Iterator[CheckpointRepository]:
    for name, value in s3.environment().items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    yield CheckpointRepository(Store(s3.config()), "runs/team/tiny", world_size=WORLD, compatibility_key="contract")


def slot_0(run: CheckpointRepository, tier: MemoryTier, clock: Callable[[], float] = time.monotonic) -> Uploader:
    made = Uploader(
        repository=run,
        world_size=WORLD,
        claim=lambda: True,
        owns=lambda attempt: True,
        on_commit=lambda: None,
        deletion_seconds=3600.0,
        clock=clock,
    )
    made.start()
    made.set_context(UploadContext(attempt=1, slot=0, lineage=(attempt_link(1),), tiers={0: tier}))
    return made


def filled(folder: Path, data: bytes = DATA) -> MemoryTier:
    tier = MemoryTier(folder / "rank-0", 0, WORLD)
    tier.prepare(len(data), 1)
    assert tier.write(CHECKPOINT, persist=True, chunks=[memoryview(data)], size_bytes=len(data))
    return tier


def put_other(run: CheckpointRepository, checkpoint: CheckpointId = CHECKPOINT) -> None:
    """What slot 1 uploads."""
    payload = memoryview(DATA)
    record = ShardRecord(
        rank=1, world_size=WORLD, checkpoint=checkpoint, size_bytes=len(DATA), crc32s=compute_checksums(payload)
    )
    run.put_shard(record, MemoryReader(payload))


def uploaded(tier: MemoryTier) -> Callable[[], bool]:
    return lambda: all(held.upload_finished for held in tier.list_snapshots())


async def test_the_pauses_between_tries_grow(
    s3: Gateway, run: CheckpointRepository, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses: list[float] = []

    def wait(_: Uploader, seconds: float) -> None:
        if seconds != uploader.IDLE_SECONDS:  # there is nothing to do before it is told of the copy
            pauses.append(seconds)
        time.sleep(0.01)

    monkeypatch.setattr(Uploader, "_wait", wait)
    monkeypatch.setattr("ciuic_trainer.storage.s3.PART_BACKOFF_SECONDS", (0.0, 0.0))  # within each of these tries
    s3.stop()
    slot_0(run, filled(tmp_path))
    tries = await eventually("9 tries", lambda: pauses[8:] and pauses[:9])
    s3.start()
    longest = uploader.BACKOFF_SECONDS[1]
    assert tries[0] <= 1.0 and longest / 2 <= tries[-1] <= longest
    assert all(one <= other for one, other in itertools.pairwise(tries[:4]))


def test_a_part_is_tried_again_after_longer_and_longer_and_then_given_up() -> None:
    pauses = [pause for attempts in range(1, PART_ATTEMPTS) if (pause := compute_backoff_seconds(attempts)) is not None]
    longest = PART_BACKOFF_SECONDS[1]
    assert compute_backoff_seconds(PART_ATTEMPTS) is None and len(pauses) == PART_ATTEMPTS - 1
    assert pauses[0] <= PART_BACKOFF_SECONDS[0] and longest / 2 <= pauses[-1] <= longest


def looks_of(run: CheckpointRepository, monkeypatch: pytest.MonkeyPatch) -> list[CheckpointId]:
    """For the shards of a checkpoint: grows with each."""
    commit, looks = run.commit, list[CheckpointId]()

    def look(checkpoint: CheckpointId, lineage: tuple[Attempt, ...]) -> list[int]:
        looks.append(checkpoint)
        return commit(checkpoint, lineage)

    monkeypatch.setattr(run, "commit", look)
    return looks


async def test_an_outage_does_not_count_as_waiting(
    s3: Gateway,
    run: CheckpointRepository,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The last checkpoint of a job would be given up for it."""
    monkeypatch.setattr(uploader, "BACKOFF_SECONDS", (0.05, 0.1))
    looks = looks_of(run, monkeypatch)
    tier, now = filled(tmp_path), [0.0]
    mine = slot_0(run, tier, lambda: now[0])
    await eventually("the upload of slot 0", uploaded(tier))
    s3.stop()
    await eventually("the outage", lambda: "uploads fail" in " ".join(caplog.messages))
    now[0] = 2 * uploader.SHARD_TIMEOUT_SECONDS
    assert mine.get_state().failing_seconds == now[0]
    s3.start()
    await eventually("uploads work", lambda: mine.get_state().failing_seconds == 0.0)
    before = len(looks)
    await eventually("it has found the other shard missing", lambda: len(looks) > before + 1)
    put_other(run)
    await eventually("the manifest", mine.is_done)
    assert mine.get_state().committed == CHECKPOINT, caplog.messages


async def test_shards_that_never_come_are_given_up(
    s3: Gateway,
    run: CheckpointRepository,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(uploader, "SHARD_TIMEOUT_SECONDS", 0.5)
    mine = slot_0(run, filled(tmp_path))
    await eventually("that it is given up", mine.is_done)
    assert "never came" in " ".join(caplog.messages) and mine.get_state().committed is None


async def test_where_uploads_are_slow_other_shards_are_waited_for(
    run: CheckpointRepository, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else no checkpoint at all would be committed while one pod has the slowest way to the store."""
    monkeypatch.setattr(uploader, "SHARD_TIMEOUT_SECONDS", 0.0)
    put, now = run.put_shard, [0.0]

    def slowly(record: ShardRecord, body: MemoryReader) -> None:
        put(record, body)
        now[0] += 1.0

    monkeypatch.setattr(run, "put_shard", slowly)
    looks = looks_of(run, monkeypatch)
    tier = filled(tmp_path)
    mine = slot_0(run, tier, lambda: now[0])
    await eventually("the upload of slot 0", uploaded(tier))
    now[0] += 1.0
    before = len(looks)
    await eventually("it has looked again", lambda: len(looks) > before + 1)
    put_other(run)
    await eventually("the manifest", mine.is_done)
    assert mine.get_state().committed == CHECKPOINT


async def test_a_restarted_agent_commits_what_the_one_before_had_uploaded(
    s3: Gateway, run: CheckpointRepository, tmp_path: Path
) -> None:
    tier = filled(tmp_path)
    slot_0(run, tier)
    await eventually("the upload of slot 0", uploaded(tier))
    again = slot_0(run, tier)
    assert not again.is_done(), "the manifest is not there yet"
    put_other(run)
    await eventually("the manifest", again.is_done)
    assert again.get_state().committed == CHECKPOINT
    assert "manifests/20.a1.json" in s3.objects()


async def test_of_two_that_are_whole_none_is_left_out(s3: Gateway, run: CheckpointRepository, tmp_path: Path) -> None:
    """The newer one is uploaded first, and the older one may be the best."""
    tier, newer = filled(tmp_path), CheckpointId(30, 1)
    assert tier.write(newer, persist=True, chunks=[memoryview(DATA)], size_bytes=len(DATA))
    for checkpoint in (CHECKPOINT, newer):
        put_other(run, checkpoint)
    await eventually("both manifests", slot_0(run, tier).is_done)
    assert {"manifests/20.a1.json", "manifests/30.a1.json"} <= {*s3.objects()}


async def test_a_record_that_can_not_be_read_holds_no_other_checkpoint_up(
    s3: Gateway, run: CheckpointRepository, tmp_path: Path
) -> None:
    tier, newer = filled(tmp_path), CheckpointId(30, 1)
    assert tier.write(newer, persist=True, chunks=[memoryview(DATA)], size_bytes=len(DATA))
    for checkpoint in (CHECKPOINT, newer):
        put_other(run, checkpoint)
    (s3.bucket_path / "runs/team/tiny/steps/20.a1/rank-00001.json").write_text("{")
    await eventually("the newer one", slot_0(run, tier).is_done)
    assert [key for key in s3.objects() if key.startswith("manifests/")] == ["manifests/30.a1.json"]


async def test_older_copies_give_way_to_the_one_that_all_went_on_from(
    s3: Gateway, run: CheckpointRepository, tmp_path: Path
) -> None:
    """S3 is away: two copies wait for it, and the third would find no buffer until both had been uploaded."""
    s3.stop()
    tier = filled(tmp_path)
    newer = CheckpointId(30, 1)
    assert tier.write(newer, persist=True, chunks=[memoryview(DATA)], size_bytes=len(DATA))
    mine = slot_0(run, tier)
    assert {held.checkpoint for held in tier.list_snapshots() if held.pending} == {CHECKPOINT, newer}
    lineage = (attempt_link(1), attempt_link(2, parent=1, restored=newer))
    mine.set_context(UploadContext(attempt=2, slot=0, lineage=lineage, tiers={0: tier}))
    assert [held.checkpoint for held in tier.list_snapshots() if held.pending] == [newer]
    s3.start()


@pytest.mark.parametrize(("confirmed_seconds_ago", "stays"), [(0.0, False), (4000.0, True)])
async def test_only_a_confirmed_attempt_deletes(
    confirmed_seconds_ago: float, stays: bool, s3: Gateway, run: CheckpointRepository, tmp_path: Path
) -> None:
    """One that the operator has not spoken to for a while may have been replaced."""
    tier, lineage = filled(tmp_path), (attempt_link(1),)
    mine = slot_0(run, tier)
    orders = UploadContext(attempt=1, lineage=lineage, tiers={0: tier}, keep=RetentionPolicy(last=2))
    mine.set_context(replace(orders, confirmed_at=time.monotonic() - confirmed_seconds_ago))
    put_other(run)
    await eventually("the first", mine.is_done)
    for step in (30, 40, 50):  # the third makes the first superfluous; it is gone before the fourth is uploaded
        assert tier.write(CheckpointId(step, 1), persist=True, chunks=[memoryview(DATA)], size_bytes=len(DATA))
        put_other(run, CheckpointId(step, 1))
        mine.wake()
        await eventually("the next one", mine.is_done)
    assert ("manifests/20.a1.json" in s3.objects()) == stays


async def test_what_waits_for_its_upload_goes_before_what_is_deleted(
    run: CheckpointRepository, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """After `keep` was lowered there may be hundreds of checkpoints, with a shard of each rank."""
    tier, delete = filled(tmp_path), Store.delete
    link, next_one = attempt_link(1), CheckpointId(30, 1)
    for step in (1, 2, 3, 4):
        save(run, step, link)

    def meanwhile(self: Store, key: str) -> None:
        if next_one not in {held.checkpoint for held in tier.list_snapshots()}:
            assert tier.write(next_one, persist=True, chunks=[memoryview(DATA)], size_bytes=len(DATA))
            put_other(run, next_one)
        delete(self, key)

    monkeypatch.setattr(Store, "delete", meanwhile)
    mine = slot_0(run, tier)
    orders = UploadContext(
        attempt=1, lineage=(link,), tiers={0: tier}, keep=RetentionPolicy(last=2), confirmed_at=time.monotonic()
    )
    mine.set_context(orders)
    put_other(run)
    await eventually("all that is old is gone", lambda: run.list_checkpoints() == [CHECKPOINT, next_one])
    assert [line.split()[0] for line in caplog.messages[:3]] == ["checkpoint", "deleted", "checkpoint"], caplog.messages


async def test_the_memory_of_an_upload_does_not_grow_with_the_shard(
    s3: Gateway, run: CheckpointRepository, tmp_path: Path
) -> None:
    """It has the parts that are on their way, and a little for the next one and their checksums."""
    at_once_bytes = MAX_CONCURRENT_PARTS * PART_BYTES
    tier = filled(tmp_path, bytes(2 * at_once_bytes))
    tracemalloc.start()
    try:
        slot_0(run, tier)
        await eventually("the upload of slot 0", uploaded(tier))
        _, most_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert (s3.bucket_path / "runs/team/tiny/steps/20.a1/rank-00000").stat().st_size == 2 * at_once_bytes
    assert PART_BYTES < most_bytes < 1.5 * at_once_bytes
    shutil.rmtree(tmp_path)  # pytest would keep it


async def test_a_copy_made_for_restarts_alone_is_uploaded_when_it_is_asked_for(
    run: CheckpointRepository, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    tier = MemoryTier(tmp_path / "rank-0", 0, WORLD)
    tier.prepare(len(DATA), 1)
    assert tier.write(CHECKPOINT, persist=False, chunks=[memoryview(DATA)], size_bytes=len(DATA))
    mine = slot_0(run, tier)
    assert mine.is_done() and not tier.upload_pending()
    mine.request_upload(CheckpointId(10, 1))
    mine.request_upload(CHECKPOINT)
    assert not mine.is_done()
    put_other(run)
    await eventually("the manifest", mine.is_done)
    assert mine.get_state().committed == CHECKPOINT and [held.upload_finished for held in tier.list_snapshots()] == [
        True
    ]
    mine.request_upload(CHECKPOINT)
    assert mine.is_done() and sum("has to go" in one for one in caplog.messages) == 1
    newer = CheckpointId(30, 1)
    assert all(tier.write(newer, persist=False, chunks=[memoryview(DATA)], size_bytes=len(DATA)) for _ in range(3))
    assert not tier.upload_pending(), "what is written over it is not wanted"


WENT_BACK = Attempt(attempt=2, parent=1, restored=CheckpointId(10, 1), skips=(Skip(first=1, end=9),))


async def test_an_attempt_that_went_back_is_recorded_before_it_commits_anything(
    run: CheckpointRepository, tmp_path: Path
) -> None:
    """A job that is applied anew meanwhile would go on from what was given up."""
    mine = slot_0(run, filled(tmp_path))
    put_other(run)
    await eventually("the manifest", mine.is_done)
    mine.set_context(UploadContext(attempt=2, slot=0, lineage=(attempt_link(1), WENT_BACK)))
    await eventually("it is recorded", lambda: run.list_attempts() == [attempt_link(1), WENT_BACK])


async def test_where_no_checkpoint_was_given_up_nothing_is_recorded(
    run: CheckpointRepository, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Checkpoints would seem to be lost, and a job that is applied anew would not begin."""
    passes: list[bool] = []
    upload_next = Uploader._upload_next

    def counted(mine: Uploader) -> bool:
        passes.append(True)
        return upload_next(mine)

    monkeypatch.setattr(Uploader, "_upload_next", counted)
    mine = slot_0(run, MemoryTier(tmp_path / "rank-0", 0, WORLD))
    mine.set_context(UploadContext(attempt=2, slot=0, lineage=(attempt_link(1), WENT_BACK)))
    seen = len(passes)
    await eventually("it has looked", lambda: len(passes) > seen + 1)
    assert run.list_attempts() == []


async def test_a_copy_of_a_dead_branch_goes_however_its_upload_ends(
    run: CheckpointRepository, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Else it would stay the newest, and no neighbour would be offered another."""
    begun, ends = threading.Event(), threading.Event()

    def fails(*_: object) -> None:
        begun.set()
        ends.wait()
        raise StoreUnreachableError("no answer")

    monkeypatch.setattr(run, "put_shard", fails)
    tier = filled(tmp_path)
    mine = slot_0(run, tier)
    await eventually("its upload begins", begun.is_set)
    lineage = (attempt_link(1), attempt_link(2, parent=1, restored=CheckpointId(10, 1)))
    mine.set_context(UploadContext(attempt=2, slot=0, lineage=lineage, tiers={0: tier}))
    assert not tier.discard(CHECKPOINT), "it is being read"
    ends.set()
    await eventually("it is gone", lambda: tier.list_snapshots() == [])
