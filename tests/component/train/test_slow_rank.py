"""One real rank of two gets a ninth of the time: both then take equally long for a step, and yet it is the one."""

import signal
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from multiprocessing.context import ForkServerContext
from pathlib import Path

import pytest

from ciuic_operator.diagnosis.stragglers import DETECTION_RATIO
from ciuic_trainer.ipc.progress import ProgressReader
from ciuic_trainer.train.metrics.compute_timer import WINDOW_STEPS
from tests.support.processes.ranks import Attempt, job
from tests.support.waiting import until
from tests.support.workloads.injections import inject_at_steps

pytestmark = pytest.mark.component

RUNS_SECONDS = 0.0005
"""Much less than its own work in a step takes: no step goes unhurt."""
SLOWER = 8
"""So many times as long as it has run it is stopped, also where the machine lets it run for longer."""
STEP = {"microBatchSize": 4, "gradientAccumulation": 1}
"""Its own work takes 20 ms or more, so that one which is stopped late is still hurt."""


@contextmanager
def slowed(attempt: Attempt, rank: int) -> Iterator[None]:
    over = threading.Event()

    def slow() -> None:
        runs_since = time.monotonic()
        while not over.wait(RUNS_SECONDS):
            attempt.send(rank, signal.SIGSTOP)
            time.sleep(SLOWER * (time.monotonic() - runs_since))
            attempt.send(rank, signal.SIGCONT)
            runs_since = time.monotonic()

    thread = threading.Thread(target=slow)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()


def test_its_own_work_takes_longer_and_that_of_its_peer_does_not(
    context: ForkServerContext, data: Path, tmp_path: Path
) -> None:
    with job(context, tmp_path, {"steps": 1_000_000, "data": {"path": str(data)}, **STEP}) as running:
        attempt = running.start(1)
        attempt.reach(WINDOW_STEPS)
        before = work_seconds(attempt)
        assert min(before) > 0
        with slowed(attempt, 1):
            until(lambda: is_slower(attempt, 1.5 * DETECTION_RATIO))
        print(f"seconds of own work: {before} before, {work_seconds(attempt)} with rank 1 slowed")


def work_seconds(attempt: Attempt) -> list[float]:
    """Medians of some steps."""
    return [found.compute_seconds for env in attempt.envs if (found := ProgressReader(env.progress_file).read())]


def is_slower(attempt: Attempt, times: float) -> bool:
    assert all(process.is_alive() for process in attempt.processes), attempt.outputs()
    found = work_seconds(attempt)
    return len(found) == 2 and found[1] > times * found[0] > 0


def test_chaos_holds_a_rank_up_in_its_own_work(context: ForkServerContext, data: Path, tmp_path: Path) -> None:
    with job(context, tmp_path, {"steps": 1_000_000, "data": {"path": str(data)}, **STEP}) as running:
        attempt = running.start(1, patch=partial(inject_at_steps, {WINDOW_STEPS: "slow"}))
        until(lambda: is_slower(attempt, 2 * DETECTION_RATIO))
