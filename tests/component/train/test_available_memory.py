"""Tests that the trainer places its snapshots in the memory that training leaves, or else on the disk."""

import shutil
from functools import partial
from multiprocessing.context import ForkServerContext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_api.training.memory_estimate import estimate_memory
from ciuic_store.backends.base import StoreUnreachableError
from ciuic_store.repository.writer import CheckpointWriter
from ciuic_store.snapshots.memory_tier import Mark
from tests.support.processes.ranks import job
from tests.support.shards import open_verified
from tools.processes.s3_server import S3Server


def with_free_disk(free_bytes: int) -> None:
    shutil.disk_usage = lambda _: SimpleNamespace(total=free_bytes, free=free_bytes)  # type: ignore[assignment, return-value]


def test_snapshots_move_to_the_disk_and_resume_exactly(context: ForkServerContext, data: Path, tmp_path: Path) -> None:
    training = {"steps": 4, "data": {"path": str(data)}, "eval": {"everySteps": 0}}
    with job(context, tmp_path, training, world_size=1, memory_every=2, checkpoint_every=0) as running:
        needed = estimate_memory(running.training, 1, cpu=True)
        tier = running.tier(0)
        first = running.start(1, memory_limit_bytes=needed.device + 2 * needed.shard)
        assert first.wait() == (0,), first.outputs()
        assert len(tier.list_buffer_files()) == 2 and not tier.is_on_disk()

        start = partial(
            running.start,
            restore=CheckpointId(2, 1),
            memory_limit_bytes=needed.device + needed.shard,
            snapshot_disk_dir=tmp_path / "disk",
        )
        later = start(3, patch=partial(with_free_disk, 2**30))
        assert later.wait() == (0,), later.outputs()
        assert "3 snapshot buffers on disk" in later.output(0) and not later.records("warning")
        assert [path.resolve().parent.name for path in tier.list_buffer_files()] == ["disk"] * 3
        assert later.losses() == {step: first.losses()[step] for step in (3, 4)}
        open_verified(tier, CheckpointId(4, 3))[0].close()


def test_job_trains_with_a_warning_if_only_the_estimate_is_too_high(
    context: ForkServerContext, data: Path, tmp_path: Path
) -> None:
    training = {"steps": 1, "data": {"path": str(data)}, "eval": {"everySteps": 0}}
    with job(context, tmp_path, training, world_size=1, memory_every=0, checkpoint_every=0) as running:
        needed = estimate_memory(running.training, 1, cpu=True)
        attempt = running.start(1, memory_limit_bytes=needed.weights + needed.optimizer)
        assert attempt.wait() == (0,), attempt.outputs()
        assert [warning["reason"] for warning in attempt.records("warning")] == ["MemoryLow"]


def fail_first_uploads() -> None:
    """Let the first upload of each checkpoint fail on rank 1, and let no rank repeat one that has succeeded."""
    put_shard = CheckpointWriter.put_shard
    failed = set()
    stored = set()

    def fail_once(writer: CheckpointWriter, record: Any, body: Any) -> None:
        if record.rank == 1 and record.checkpoint not in failed:
            failed.add(record.checkpoint)
            raise StoreUnreachableError("the store is down")
        assert record.checkpoint not in stored
        put_shard(writer, record, body)
        stored.add(record.checkpoint)

    pytest.MonkeyPatch().setattr(CheckpointWriter, "put_shard", fail_once)


def test_failed_upload_without_snapshots_is_skipped_unless_it_is_the_last(
    context: ForkServerContext, data: Path, tmp_path: Path, s3: S3Server
) -> None:
    training = {"steps": 3, "data": {"path": str(data)}, "eval": {"everySteps": 0}}
    with job(context, tmp_path, training, memory_every=1, checkpoint_every=2, patch=fail_first_uploads) as running:
        attempt = running.start(1, memory_tier_bytes=1024, store=s3.rank_store(), job_uid="uid")
        assert attempt.wait() == (0, 0), attempt.outputs()
        assert [record["step"] for record in attempt.records("checkpoint-skipped")] == [2]
        assert running.tier(0).read_mark(Mark.UPLOADED) == CheckpointId(3, 1)
        assert len(list(s3.bucket_path.rglob("*3.a1.uid/rank-*.json"))) == 2
