"""Tests that compute time identifies a straggler, although all ranks have the same step time."""

import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from multiprocessing.context import ForkServerContext
from pathlib import Path

import pytest

from ciuic.ipc.progress import ProgressReader
from ciuic_operator.watchdog.stragglers import DETECTION_RATIO
from ciuic_trainer.metrics.compute_timer import WINDOW_STEPS
from tests.support.processes.ranks import Attempt, job
from tests.support.workloads.injections import inject_at_steps
from tools.processes.waiting import until

TIME_SLICE_SECONDS = 0.0005
"""The time slice is much shorter than a step's compute time, so every step is affected."""
PAUSE_FACTOR = 8
"""The rank is paused for this multiple of the time that it actually ran."""
STEP = {"microBatchSize": 4, "accumulation": {"steps": 1}}
"""This batch takes at least 20 ms to compute, so even a late pause affects it."""


@contextmanager
def throttle_rank(attempt: Attempt, rank: int) -> Iterator[None]:
    finished = threading.Event()

    def slow() -> None:
        runs_since = time.monotonic()
        while not finished.wait(TIME_SLICE_SECONDS):
            attempt.send(rank, signal.SIGSTOP)
            time.sleep(PAUSE_FACTOR * (time.monotonic() - runs_since))
            attempt.send(rank, signal.SIGCONT)
            runs_since = time.monotonic()

    thread = threading.Thread(target=slow)
    thread.start()
    try:
        yield
    finally:
        finished.set()
        thread.join()


@pytest.mark.suite("components")
def test_only_the_straggler_reports_a_longer_compute_time(
    context: ForkServerContext, data: Path, tmp_path: Path
) -> None:
    with job(context, tmp_path, {"steps": 1_000_000, "data": {"path": str(data)}, **STEP}) as running:
        attempt = running.start(1)
        attempt.reach(WINDOW_STEPS)
        before = read_compute_seconds(attempt)
        assert min(before) > 0
        with throttle_rank(attempt, 1):
            until(lambda: is_slower(attempt, 1.5 * DETECTION_RATIO))
        print(f"compute seconds: {before} before, {read_compute_seconds(attempt)} with rank 1 slowed")


def read_compute_seconds(attempt: Attempt) -> list[float]:
    """Return each rank's median compute time in seconds."""
    return [progress.compute_seconds for env in attempt.envs if (progress := ProgressReader(env.progress_file).read())]


def is_slower(attempt: Attempt, times: float) -> bool:
    assert all(process.is_alive() for process in attempt.processes), attempt.outputs()
    seconds = read_compute_seconds(attempt)
    return len(seconds) == 2 and seconds[1] > times * seconds[0] > 0


@pytest.mark.suite("components")
def test_injected_slowdown_increases_compute_time(context: ForkServerContext, data: Path, tmp_path: Path) -> None:
    with job(context, tmp_path, {"steps": 1_000_000, "data": {"path": str(data)}, **STEP}) as running:
        attempt = running.start(1, patch=partial(inject_at_steps, {WINDOW_STEPS: "slow"}))
        until(lambda: is_slower(attempt, 2 * DETECTION_RATIO))
