"""Tests resuming with a different world size, using real ranks, a real S3 server and the agent's transfer code."""

import random
import signal
from collections.abc import Iterator, Sequence
from multiprocessing.context import ForkServerContext
from pathlib import Path

import pytest

from ciuic.protocol.records import CheckpointId
from tests.component.train.resized_run import EVERY, STEPS, Run, training
from tests.support.processes.ranks import Attempt, Job, job
from tools.processes.s3_server import S3Server

TOLERANCE = 2e-4
SIZES = (1, 2, 3)


@pytest.fixture
def run(s3: S3Server, context: ForkServerContext, data: Path, tmp_path: Path) -> Run:
    return Run(s3, context, data, tmp_path)


def digest(attempt: Attempt, step: int) -> str:
    """Return the global parameter digest that the ranks logged for a checkpoint."""
    parts = [
        int(record["parameters_digest"], 16)
        for env in attempt.envs
        for record in attempt.records("checkpoint", env.rank)
        if record["step"] == step
    ]
    assert len(parts) == len(attempt.envs)
    return f"{sum(parts) % 2**64:016x}"


def resume_and_compare(
    run: Run, saved: CheckpointId, written: Attempt, size: int, baseline: dict[int, float]
) -> Iterator[Job]:
    """Resume `saved` on `size` ranks, train to the end and compare the losses with an uninterrupted baseline."""
    with run.job(size) as running:
        attempt = run.start(running, saved)
        assert attempt.wait() == (0,) * size, attempt.outputs()
        (start,) = attempt.records("start")
        assert start["parameters_digest"] == digest(written, saved.step)
        losses = attempt.losses()
        assert list(losses) == list(range(saved.step + 1, STEPS + 1))
        if size == len(written.envs):
            assert losses == {step: baseline[step] for step in losses}, "the same world size must be bitwise exact"
        assert losses == pytest.approx({step: baseline[step] for step in losses}, abs=TOLERANCE)
        yield running


def test_from_two_ranks_to_one_and_three_and_back(run: Run) -> None:
    with run.job(2) as running:
        clean = run.start(running)
        assert clean.wait() == (0, 0), clean.outputs()
        saved = run.upload(running, CheckpointId(EVERY, run.attempts))
    baseline = clean.losses()
    assert min(abs(baseline[step] - baseline[step + 1]) for step in range(1, STEPS)) > 10 * TOLERANCE, (
        "consecutive losses must be distinguishable"
    )
    for _ in resume_and_compare(run, saved, clean, 1, baseline):
        pass
    for running in resume_and_compare(run, saved, clean, 3, baseline):
        later = run.upload(running, CheckpointId(2 * EVERY, run.attempts))
        for _ in resume_and_compare(run, later, running.started[-1], 2, baseline):
            pass


@pytest.mark.suite("components")
def test_shrunk_job_computes_the_same_losses(context: ForkServerContext, data: Path, tmp_path: Path) -> None:
    """One rank has no sample in the last micro-step, in training and in evaluation."""
    settings = training(data, 1) | {"steps": 4, "microBatchSize": 1, "eval": {"everySteps": 4, "batches": 1}}
    full = 3
    shrunk = 2
    attempts = []
    for size in (full, shrunk):
        with job(context, tmp_path / str(size), settings, world_size=size) as running:
            attempts.append(running.start(1, elastic_world_sizes=(shrunk, full)))
            assert attempts[-1].wait() == (0,) * size, attempts[-1].outputs()
    norms = [[record["gradient_norm"] for record in attempt.records("step")] for attempt in attempts]
    assert norms[1] == pytest.approx(norms[0], rel=TOLERANCE)
    assert attempts[1].losses() == pytest.approx(attempts[0].losses(), abs=TOLERANCE)
    assert attempts[1].evaluations() == pytest.approx(attempts[0].evaluations(), abs=TOLERANCE)


@pytest.mark.suite("soak")
@pytest.mark.parametrize("seed", range(20))
def test_killed_anywhere_and_restored_at_every_size(run: Run, seed: int) -> None:
    rng = random.Random(seed)
    for before in SIZES:
        with run.job(before) as running:
            clean = run.start(running)
            assert clean.wait() == (0,) * before, clean.outputs()
        with run.job(before) as running:
            killed = run.start(running)
            killed.reach(rng.randrange(EVERY + 1, STEPS))  # The snapshot of step EVERY exists by then.
            killed.send(rng.randrange(before), signal.SIGKILL)
            assert 0 not in killed.wait()
            saved = run.upload(running, running.newest())
        for after in _shuffled(rng, SIZES):
            for _ in resume_and_compare(run, saved, killed, after, clean.losses()):
                pass


def _shuffled(rng: random.Random, sizes: Sequence[int]) -> list[int]:
    return rng.sample(sizes, len(sizes))
