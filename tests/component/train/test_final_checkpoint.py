"""Tests the final checkpoint at the end of training and after a stop request, and the agreement on saves."""

import fcntl
import os
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from multiprocessing.context import ForkServerContext
from pathlib import Path

import pytest

from ciuic.ipc.progress import ProgressReader
from ciuic.protocol.records import STOPPED_EXIT_CODE, CheckpointId
from ciuic_trainer.checkpoints.schedule import SaveSchedule, SaveVote
from tests.support.processes.ranks import Job, job
from tests.support.workloads.injections import inject_at_steps

STEPS = 10
GRACE_SECONDS = 1
"""The grace period applies only to a stop request, not to normal completion."""


@contextmanager
def lock_buffers(running: Job, rank: int) -> Iterator[None]:
    """Lock all snapshot buffers of a rank, as running uploads would."""
    files = [os.open(path, os.O_RDWR) for path in sorted(running.tier_directory(rank).iterdir())]
    try:
        for file in files:
            fcntl.flock(file, fcntl.LOCK_SH)
        yield
    finally:
        for file in files:
            os.close(file)


def test_final_checkpoint_waits_for_a_buffer_beyond_the_grace_period(
    context: ForkServerContext, data: Path, tmp_path: Path
) -> None:
    training = {"steps": STEPS, "accumulation": {"steps": 1}, "data": {"path": str(data)}, "eval": {"everySteps": 0}}
    with job(context, tmp_path, training, checkpoint_every=STEPS) as running:
        attempt = running.start(1, grace_seconds=GRACE_SECONDS, patch=partial(inject_at_steps, {4: "stop"}))
        attempt.wait_stopped()
        with lock_buffers(running, rank=0):
            attempt.send(0, signal.SIGCONT)
            attempt.reach(STEPS)
            readers = [ProgressReader(env.progress_file) for env in attempt.envs]
            start_time = time.monotonic()
            progress_times = [start_time, start_time]
            while min(progress_times) < start_time + 2 * GRACE_SECONDS:  # Waiting ranks must keep reporting progress.
                assert all(process.is_alive() for process in attempt.processes), attempt.outputs()
                time.sleep(0.05)
                progress_times = [seen.updated_at_seconds for reader in readers if (seen := reader.read())]
        assert attempt.wait() == (0, 0), attempt.outputs()
        for rank in (0, 1):
            newest = running.list_snapshots(rank)[0]
            assert (newest.checkpoint, newest.persist) == (CheckpointId(STEPS, 1), True)


def vote_with_a_late_rank() -> None:
    """Let rank 0 always want both saves, and rank 1 a snapshot at step 2 and an upload from step 4."""
    votes = (SaveVote(step == 2, step >= 4) for step in range(1, STEPS))
    is_late = os.environ["RANK"] == "1"
    pytest.MonkeyPatch().setattr(SaveSchedule, "vote", lambda *_: next(votes) if is_late else SaveVote(True, True))
    pytest.MonkeyPatch().setattr("ciuic_trainer.checkpoints.async_writer.BackgroundTask.start", lambda _, work: work())


def test_save_needs_all_votes_and_no_pending_upload(context: ForkServerContext, data: Path, tmp_path: Path) -> None:
    training = {"steps": 6, "accumulation": {"steps": 1}, "data": {"path": str(data)}, "eval": {"everySteps": 0}}
    with job(context, tmp_path, training, checkpoint_every=None, memory_every=None) as running:
        attempt = running.start(1, patch=vote_with_a_late_rank)
        assert attempt.wait() == (0, 0), attempt.outputs()
    for rank in (0, 1):
        saves = {record["step"]: record["persist"] for record in attempt.records("checkpoint", rank)}
        assert saves == {2: False, 4: True, 6: True}


@pytest.mark.suite("components")
def test_stop_request_defers_evaluation_to_the_next_attempt(
    context: ForkServerContext, data: Path, tmp_path: Path
) -> None:
    """An evaluation can take longer than the grace period."""
    training = {"steps": 8, "accumulation": {"steps": 1}, "data": {"path": str(data)}, "eval": {"everySteps": 4}}
    with job(context, tmp_path, training, checkpoint_every=100) as running:
        stopped = running.start(1, patch=partial(inject_at_steps, {4: "stop"}))
        stopped.wait_stopped()
        stopped.send(0, signal.SIGTERM)
        stopped.send(0, signal.SIGCONT)
        assert stopped.wait() == (STOPPED_EXIT_CODE, STOPPED_EXIT_CODE), stopped.outputs()
        assert running.newest() == CheckpointId(4, 1) and set(stopped.evaluations()) == {0}
        resumed = running.start(2, restore=CheckpointId(4, 1))
        assert resumed.wait() == (0, 0), resumed.outputs()
        assert set(resumed.evaluations()) == {4, 8}
