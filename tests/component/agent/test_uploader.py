"""Tests of the checkpoint uploader against a directory, and against a real S3 server for outages."""

import itertools
import shutil
import threading
import time
import tracemalloc
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest

from ciuic.protocol.records import CheckpointId, Skip
from ciuic_agent.checkpoints import uploader
from ciuic_agent.checkpoints.snapshots import SnapshotSource
from ciuic_agent.checkpoints.source import UploadContext
from ciuic_agent.checkpoints.uploader import Uploader
from ciuic_agent.threads import Worker
from ciuic_api.wire.agent_config import StoreConfig
from ciuic_api.wire.lineage import Attempt
from ciuic_api.wire.messages import RetentionPolicy, StoredCheckpoints
from ciuic_store.backends.base import (
    PART_ATTEMPTS,
    PART_BACKOFF_SECONDS,
    PART_BYTES,
    StoreFullError,
    StoreUnreachableError,
    compute_backoff_seconds,
)
from ciuic_store.backends.factory import open_store
from ciuic_store.backends.s3 import S3Store
from ciuic_store.backends.transfers import MemoryReader
from ciuic_store.buffer_tier import BufferTier
from ciuic_store.manifest import ShardRecord
from ciuic_store.repository import CheckpointRepository
from ciuic_store.volume_watch import DEADLINE_SECONDS
from tests.component.agent.uploaders import (
    CHECKPOINT,
    DATA,
    WORLD,
    make_filled_tier,
    start_source_uploader,
    start_uploader,
    upload_other_shard,
)
from tests.support.processes.agents import JOB_UID, attempt_link
from tests.support.processes.runs import PREFIX, file, new_run, save
from tools.processes.s3_server import S3Server
from tools.processes.waiting import eventually


@pytest.fixture
def run(request: pytest.FixtureRequest, tmp_path: Path) -> CheckpointRepository:
    """Return a run on the S3 server if the test has one, and otherwise in a directory."""
    if "s3" in request.fixturenames:
        request.getfixturevalue("credentials")
        return new_run(request.getfixturevalue("s3"))
    directory = tmp_path / "store"
    directory.mkdir()
    store = open_store(StoreConfig(bucket="claim", prefix=PREFIX, directory=str(directory)))
    return CheckpointRepository(store, PREFIX, compatibility_key="contract", job_uid=JOB_UID)


def uploaded(tier: BufferTier) -> Callable[[], bool]:
    return lambda: all(snapshot.upload_finished for snapshot in tier.list_snapshots())


async def test_peer_uploads_and_commits_the_replica_of_slot_0(run: CheckpointRepository, tmp_path: Path) -> None:
    replica, own = (BufferTier(tmp_path / str(rank), rank, WORLD) for rank in range(WORLD))
    for tier in (replica, own):
        tier.prepare(len(DATA), 1)
        assert tier.write(CHECKPOINT, persist=False, chunks=[memoryview(DATA)], size_bytes=len(DATA))
    source = SnapshotSource(lambda: {1: own}, get_replica_tiers=lambda: {0: replica})
    worker = start_source_uploader(run, source, slot=1)
    worker.add_replicas(CHECKPOINT)
    worker.request_upload(CHECKPOINT)
    await eventually("the commit", lambda: worker.get_state().committed == CHECKPOINT)
    assert run.catalog.list_checkpoints() == [CHECKPOINT]


@pytest.mark.suite("slow")
async def test_upload_retries_back_off(
    s3: S3Server, run: CheckpointRepository, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    delays: list[float] = []

    def sleep(_: Worker, seconds: float) -> None:
        if seconds != uploader.IDLE_SECONDS:  # the uploader idles until it has a context
            delays.append(seconds)
        time.sleep(0.01)

    monkeypatch.setattr(Worker, "sleep", sleep)
    monkeypatch.setattr("ciuic_store.backends.base.PART_BACKOFF_SECONDS", (0.0, 0.0))  # disables the per-part backoff
    s3.stop()
    start_uploader(run, make_filled_tier(tmp_path))
    tries = await eventually("9 tries", lambda: delays[8:] and delays[:9])
    s3.start()
    longest = uploader.BACKOFF_SECONDS[1]
    assert tries[0] <= 1.0 and longest / 2 <= tries[-1] <= longest
    assert all(entry <= other for entry, other in itertools.pairwise(tries[:4]))


def test_part_retries_back_off_and_are_limited() -> None:
    delays = [delay for attempts in range(1, PART_ATTEMPTS) if (delay := compute_backoff_seconds(attempts)) is not None]
    longest = PART_BACKOFF_SECONDS[1]
    assert compute_backoff_seconds(PART_ATTEMPTS) is None and len(delays) == PART_ATTEMPTS - 1
    assert delays[0] <= PART_BACKOFF_SECONDS[0] and longest / 2 <= delays[-1] <= longest


def record_commits(run: CheckpointRepository, monkeypatch: pytest.MonkeyPatch) -> list[CheckpointId]:
    """Return a list that records every try to commit a checkpoint."""
    commit = run.writer.commit
    commits = list[CheckpointId]()

    def recording_commit(checkpoint: CheckpointId, lineage: tuple[Attempt, ...], world_size: int) -> list[int]:
        commits.append(checkpoint)
        return commit(checkpoint, lineage, world_size)

    monkeypatch.setattr(run.writer, "commit", recording_commit)
    return commits


@pytest.mark.suite("slow")
async def test_outage_does_not_count_toward_the_shard_timeout(
    s3: S3Server,
    run: CheckpointRepository,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """Otherwise an outage could cost a job its final checkpoint."""
    monkeypatch.setattr(uploader, "BACKOFF_SECONDS", (0.05, 0.1))
    commits = record_commits(run, monkeypatch)
    tier = make_filled_tier(tmp_path)
    now = [0.0]
    worker = start_uploader(run, tier, lambda: now[0])
    await eventually("the upload of slot 0", uploaded(tier))
    s3.stop()
    await eventually("the outage", lambda: "upload failed and will be retried" in " ".join(caplog.messages))
    now[0] = 2 * uploader.SHARD_TIMEOUT_SECONDS
    assert worker.get_state().failing_seconds == now[0]
    s3.start()
    await eventually("uploads recover", lambda: worker.get_state().failing_seconds == 0.0)
    before = len(commits)
    await eventually("a commit finds the other shard missing", lambda: len(commits) > before + 1)
    upload_other_shard(run)
    await eventually("the manifest", worker.is_done)
    assert worker.get_state().committed == CHECKPOINT, caplog.messages


@pytest.mark.suite("slow")
@pytest.mark.usefixtures("s3")
async def test_upload_fails_only_while_it_stands_still_on_a_blocked_volume(
    run: CheckpointRepository, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise an evicted job would keep its quota for an hour, or give up a large upload because of another
    volume."""
    put_shard = run.writer.put_shard
    has_recovered = threading.Event()
    now = [0.0]
    monkeypatch.setattr(run.writer, "put_shard", lambda *arguments: has_recovered.wait(60) and put_shard(*arguments))
    tier = make_filled_tier(tmp_path)
    worker = start_uploader(run, tier, lambda: now[0])
    await eventually("the pending upload", lambda: worker.get_state().pending)
    now[0] += 2 * DEADLINE_SECONDS
    assert worker.get_state().failing_seconds == 0.0
    blocked = worker.get_state("/output")
    assert (blocked.failing_seconds, blocked.progressing) == (now[0], False) and "/output" in blocked.message
    run.files.put_file("logs/part", bytes(2 * PART_BYTES))
    assert worker.get_state("/output").failing_seconds == 0.0, "the store has accepted more parts"
    has_recovered.set()
    await eventually("the upload of slot 0", uploaded(tier))
    now[0] += 2 * DEADLINE_SECONDS
    assert worker.get_state("/output").failing_seconds == 0.0, "only the shard of another pod is missing"


async def test_commit_is_abandoned_after_the_shard_timeout(
    run: CheckpointRepository, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(uploader, "SHARD_TIMEOUT_SECONDS", 0.5)
    worker = start_uploader(run, make_filled_tier(tmp_path))
    await eventually("the commit is abandoned", worker.is_done)
    assert "timed out waiting for the shards" in " ".join(caplog.messages) and worker.get_state().committed is None


async def test_slow_uploads_extend_the_shard_timeout(
    run: CheckpointRepository, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise one pod with a slow connection could prevent every commit."""
    monkeypatch.setattr(uploader, "SHARD_TIMEOUT_SECONDS", 0.0)
    put = run.writer.put_shard
    now = [0.0]

    def slow_put(record: ShardRecord, body: MemoryReader) -> None:
        put(record, body)
        now[0] += 1.0

    monkeypatch.setattr(run.writer, "put_shard", slow_put)
    commits = record_commits(run, monkeypatch)
    tier = make_filled_tier(tmp_path)
    worker = start_uploader(run, tier, lambda: now[0])
    await eventually("the upload of slot 0", uploaded(tier))
    now[0] += 1.0
    before = len(commits)
    await eventually("the commit is retried", lambda: len(commits) > before + 1)
    upload_other_shard(run)
    await eventually("the manifest", worker.is_done)
    assert worker.get_state().committed == CHECKPOINT


async def test_restarted_agent_commits_previously_uploaded_shards(run: CheckpointRepository, tmp_path: Path) -> None:
    tier = make_filled_tier(tmp_path)
    start_uploader(run, tier)
    await eventually("the upload of slot 0", uploaded(tier))
    restarted = start_uploader(run, tier)
    assert not restarted.is_done(), "the manifest is not there yet"
    upload_other_shard(run)
    await eventually("the manifest", restarted.is_done)
    assert restarted.get_state().committed == CHECKPOINT
    assert run.catalog.list_checkpoints() == [CHECKPOINT]


async def test_all_complete_checkpoints_are_committed(run: CheckpointRepository, tmp_path: Path) -> None:
    """The newer checkpoint is uploaded first, but the older one may have the best evaluation loss."""
    tier = make_filled_tier(tmp_path)
    newer = CheckpointId(30, 1)
    assert tier.write(newer, persist=True, chunks=[memoryview(DATA)], size_bytes=len(DATA))
    for checkpoint in (CHECKPOINT, newer):
        upload_other_shard(run, checkpoint)
    await eventually("both manifests", start_uploader(run, tier).is_done)
    assert set(run.catalog.list_checkpoints()) == {CHECKPOINT, newer}


@pytest.mark.suite("slow")
async def test_corrupt_shard_record_does_not_block_other_commits(
    s3: S3Server, run: CheckpointRepository, tmp_path: Path
) -> None:
    tier = make_filled_tier(tmp_path)
    newer = CheckpointId(30, 1)
    assert tier.write(newer, persist=True, chunks=[memoryview(DATA)], size_bytes=len(DATA))
    for checkpoint in (CHECKPOINT, newer):
        upload_other_shard(run, checkpoint)
    file(s3, "steps/20.a1/rank-00001.json").write_text("{")
    await eventually("the newer commit", start_uploader(run, tier).is_done)
    assert [key for key in s3.objects() if key.startswith("manifests/")] == ["manifests/30.a1.json"]


@pytest.mark.suite("slow")
async def test_uploads_older_than_the_restored_checkpoint_are_canceled(
    s3: S3Server, run: CheckpointRepository, tmp_path: Path
) -> None:
    """During an outage, two pending uploads would leave no buffer for a third snapshot."""
    s3.stop()
    tier = make_filled_tier(tmp_path)
    newer = CheckpointId(30, 1)
    assert tier.write(newer, persist=True, chunks=[memoryview(DATA)], size_bytes=len(DATA))
    worker = start_uploader(run, tier)
    assert {snapshot.checkpoint for snapshot in tier.list_snapshots() if snapshot.pending} == {CHECKPOINT, newer}
    lineage = (attempt_link(1), attempt_link(2, parent=1, restored=newer))
    worker.set_context(UploadContext(attempt=2, slot=0, lineage=lineage, shard_count=WORLD))
    assert [snapshot.checkpoint for snapshot in tier.list_snapshots() if snapshot.pending] == [newer]
    s3.start()


@pytest.mark.parametrize(
    ("confirmed_seconds_ago", "is_owner", "stays"), [(0.0, True, False), (4000.0, True, True), (0.0, False, True)]
)
async def test_only_a_confirmed_attempt_that_owns_the_run_deletes(
    confirmed_seconds_ago: float, is_owner: bool, stays: bool, run: CheckpointRepository, tmp_path: Path
) -> None:
    """An attempt without a recent directive may have been superseded, and another job may have taken over the run."""
    tier = make_filled_tier(tmp_path)
    lineage = (attempt_link(1),)
    worker = start_source_uploader(run, SnapshotSource(lambda: {0: tier}), is_owner=is_owner)
    context = UploadContext(attempt=1, lineage=lineage, shard_count=WORLD, keep=RetentionPolicy(last=2))
    worker.set_context(replace(context, confirmed_at=time.monotonic() - confirmed_seconds_ago))
    upload_other_shard(run)
    await eventually("the first commit", worker.is_done)
    for step in (30, 40, 50):  # step 40 expires step 20, which is deleted before step 50 is uploaded
        assert tier.write(CheckpointId(step, 1), persist=True, chunks=[memoryview(DATA)], size_bytes=len(DATA))
        upload_other_shard(run, CheckpointId(step, 1))
        worker.wake()
        await eventually("the next commit", worker.is_done)
    assert (CHECKPOINT in run.catalog.list_checkpoints()) == stays


@pytest.mark.suite("slow")
@pytest.mark.usefixtures("s3")
async def test_a_full_store_is_freed_as_far_as_retention_allows(
    run: CheckpointRepository, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    link = attempt_link(1)
    _, *retained = (save(run, step, link) for step in (1, 2, 3))
    upload_other_shard(run, CheckpointId(10, 1))  # This pod has skipped that checkpoint.
    upload_other_shard(run)

    def refuse(*arguments: object) -> None:
        raise StoreFullError("the bucket is full")

    monkeypatch.setattr(S3Store, "upload", refuse)
    worker = start_uploader(run, make_filled_tier(tmp_path))
    worker.confirm_attempt(1, RetentionPolicy(last=2), time.monotonic())
    await eventually("the report", lambda: "has been deleted. Checkpoints left: 2" in worker.get_state().message)
    assert run.retention.take_inventory(1, (), datetime.now(UTC)).uploaded == {*retained, CHECKPOINT}
    assert worker.get_state().stored == StoredCheckpoints(count=2, size_bytes=4000)


async def test_a_lower_limit_applies_without_another_commit(run: CheckpointRepository, tmp_path: Path) -> None:
    now = [time.monotonic()]
    _, newer = (save(run, step, attempt_link(1)) for step in (1, 2))
    worker = start_uploader(run, make_filled_tier(tmp_path), lambda: now[0])
    worker.confirm_attempt(1, RetentionPolicy(last=3), now[0])
    upload_other_shard(run)
    await eventually("retention", lambda: worker.get_state().stored is not None)
    worker.confirm_attempt(1, RetentionPolicy(last=2), now[0])
    now[0] += 60
    worker.wake()
    await eventually("the deletion", lambda: set(run.catalog.list_checkpoints()) == {newer, CHECKPOINT})


@pytest.mark.suite("slow")
@pytest.mark.usefixtures("s3")
async def test_uploads_have_priority_over_deletions(
    run: CheckpointRepository, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Lowering `keep` can expire hundreds of checkpoints, each with one shard per rank."""
    tier = make_filled_tier(tmp_path)
    delete = S3Store.delete
    link = attempt_link(1)
    newer = CheckpointId(30, 1)
    for step in (1, 2, 3, 4):
        save(run, step, link)

    def delete_and_snapshot(self: S3Store, key: str) -> None:
        if newer not in {snapshot.checkpoint for snapshot in tier.list_snapshots()}:
            assert tier.write(newer, persist=True, chunks=[memoryview(DATA)], size_bytes=len(DATA))
            upload_other_shard(run, newer)
        delete(self, key)

    monkeypatch.setattr(S3Store, "delete", delete_and_snapshot)
    worker = start_uploader(run, tier)
    context = UploadContext(
        attempt=1, lineage=(link,), shard_count=WORLD, keep=RetentionPolicy(last=2), confirmed_at=time.monotonic()
    )
    worker.set_context(context)
    upload_other_shard(run)
    await eventually(
        "the expired checkpoints are deleted", lambda: run.catalog.list_checkpoints() == [CHECKPOINT, newer]
    )
    assert [line.split()[0] for line in caplog.messages[:3]] == ["checkpoint", "deleted", "checkpoint"], caplog.messages


@pytest.mark.suite("slow")
async def test_the_memory_of_an_upload_does_not_grow_with_the_shard(
    s3: S3Server, run: CheckpointRepository, tmp_path: Path
) -> None:
    size_bytes = 4 * PART_BYTES
    tier = make_filled_tier(tmp_path, bytes(size_bytes))
    tracemalloc.start()
    try:
        start_uploader(run, tier)
        await eventually("the upload of slot 0", uploaded(tier))
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert file(s3, "steps/20.a1/rank-00000").stat().st_size == size_bytes
    assert 0 < peak_bytes < PART_BYTES, "no part is copied"
    shutil.rmtree(tmp_path)  # pytest would keep it


async def test_memory_only_snapshot_is_uploaded_on_request(
    run: CheckpointRepository, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    tier = BufferTier(tmp_path / "rank-0", 0, WORLD)
    tier.prepare(len(DATA), 1)
    assert tier.write(CHECKPOINT, persist=False, chunks=[memoryview(DATA)], size_bytes=len(DATA))
    worker = start_uploader(run, tier)
    assert worker.is_done() and not tier.upload_pending()
    worker.request_upload(CheckpointId(10, 1))
    worker.request_upload(CHECKPOINT)
    assert not worker.is_done()
    upload_other_shard(run)
    await eventually("the manifest", worker.is_done)
    assert worker.get_state().committed == CHECKPOINT and [
        snapshot.upload_finished for snapshot in tier.list_snapshots()
    ] == [True]
    worker.request_upload(CHECKPOINT)
    assert worker.is_done() and sum("is terminating" in entry for entry in caplog.messages) == 1
    newer = CheckpointId(30, 1)
    assert all(tier.write(newer, persist=False, chunks=[memoryview(DATA)], size_bytes=len(DATA)) for _ in range(3))
    assert not tier.upload_pending(), "a reused buffer does not inherit the upload request"


ROLLBACK_ATTEMPT = Attempt(attempt=2, parent=1, restored=CheckpointId(10, 1), skipped_samples=(Skip(start=1, end=9),))


async def test_rollback_is_recorded_before_the_first_commit(run: CheckpointRepository, tmp_path: Path) -> None:
    """Otherwise a recreated job would resume from a checkpoint that was rolled back."""
    worker = start_uploader(run, make_filled_tier(tmp_path))
    upload_other_shard(run)
    await eventually("the manifest", worker.is_done)
    worker.set_context(UploadContext(attempt=2, slot=0, lineage=(attempt_link(1), ROLLBACK_ATTEMPT), shard_count=WORLD))
    await eventually(
        "the rollback is recorded", lambda: run.attempts.list_attempts() == [attempt_link(1), ROLLBACK_ATTEMPT]
    )


async def test_rollback_is_not_recorded_without_checkpoints(
    run: CheckpointRepository, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The record would suggest that checkpoints were lost, and a recreated job would refuse to start."""
    passes: list[bool] = []
    work_once = Uploader.work_once

    def counted(worker: Uploader) -> bool:
        passes.append(True)
        return work_once(worker)

    monkeypatch.setattr(Uploader, "work_once", counted)
    worker = start_uploader(run, BufferTier(tmp_path / "rank-0", 0, WORLD))
    worker.set_context(UploadContext(attempt=2, slot=0, lineage=(attempt_link(1), ROLLBACK_ATTEMPT), shard_count=WORLD))
    seen = len(passes)
    await eventually("a full iteration of the uploader", lambda: len(passes) > seen + 1)
    assert run.attempts.list_attempts() == []


async def test_off_lineage_snapshot_is_discarded_after_a_failed_upload(
    run: CheckpointRepository, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise it would remain the newest snapshot, and no other would be offered to the peer."""
    started = threading.Event()
    unblocked = threading.Event()

    def fails(*_: object) -> None:
        started.set()
        unblocked.wait()
        raise StoreUnreachableError("no answer")

    monkeypatch.setattr(run.writer, "put_shard", fails)
    tier = make_filled_tier(tmp_path)
    worker = start_uploader(run, tier)
    await eventually("the upload starts", started.is_set)
    lineage = (attempt_link(1), attempt_link(2, parent=1, restored=CheckpointId(10, 1)))
    worker.set_context(UploadContext(attempt=2, slot=0, lineage=lineage, shard_count=WORLD))
    assert not tier.discard(CHECKPOINT), "the upload pins the snapshot"
    unblocked.set()
    await eventually("the snapshot is discarded", lambda: tier.list_snapshots() == [])


@pytest.mark.parametrize("interrupted", ["put_shard", "record_lineage"])
async def test_resize_during_an_upload_or_commit_never_mixes_two_sizes(
    run: CheckpointRepository, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, interrupted: str
) -> None:
    """A manifest is written only once, so one with the wrong number of shards would damage the checkpoint forever."""
    upload_other_shard(run)
    tier = make_filled_tier(tmp_path)
    worker = Uploader(
        source=SnapshotSource(lambda: {0: tier}),
        repository=run,
        claim=lambda: True,
        owns=bool,
        on_commit=lambda: None,
        deletion_seconds=0.0,
    )
    part = run.writer if interrupted == "put_shard" else run.attempts
    original = getattr(part, interrupted)

    def resize_afterward(*arguments: object) -> None:
        original(*arguments)
        lineage = (attempt_link(1), attempt_link(2, parent=1, restored=CheckpointId(30, 1)))
        worker.set_context(UploadContext())
        shutil.rmtree(tmp_path / "rank-0")
        worker.set_context(UploadContext(attempt=2, shard_count=1, lineage=lineage))

    monkeypatch.setattr(part, interrupted, resize_afterward)
    worker.set_context(UploadContext(attempt=1, shard_count=WORLD, lineage=(attempt_link(1),)))
    while worker.work_once():
        pass
    sizes = [run.catalog.get_manifest(checkpoint).world_size for checkpoint in run.catalog.list_checkpoints()]
    assert worker.is_done() and sizes == ([] if interrupted == "put_shard" else [WORLD])
