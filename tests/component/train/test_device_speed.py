"""Tests that `rankWeights: {mode: Auto}` gives a slower rank fewer samples per micro-step."""

import importlib
import os
from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any

import pytest

from ciuic.ipc.progress import ProgressReader
from ciuic.protocol.phases import Phase
from ciuic.protocol.records import CheckpointId
from tests.component.train.jobs import SHORT_RUN, training
from tests.support.processes.ranks import job

SLOWDOWN = 100.0
"""The slowdown is large enough that scheduling noise cannot hide it."""


def slow_down_rank_1() -> None:
    timer: Any = importlib.import_module("ciuic_trainer.metrics.compute_timer").ComputeTimer
    seconds = timer.seconds
    if os.environ["RANK"] == "1":
        timer.seconds = lambda self: SLOWDOWN * seconds(self)


@pytest.mark.suite("components")
def test_restore_replaces_weights_gathered_during_measurement(
    context: ForkServerContext, data: Path, tmp_path: Path
) -> None:
    """Below stage 3, the placeholder weights stay gathered after the measurement and must not be used for training."""
    stage_2 = {"zero_optimization": {"stage": 2}}
    fields = training(data, rankWeights={"mode": "Auto"}, deepspeed=stage_2, **SHORT_RUN | {"steps": 12})
    with job(context, tmp_path, fields, memory_every=10) as running:
        first = running.start(1)
        assert first.wait() == (0, 0), first.outputs()
        resumed = running.start(2, restore=CheckpointId(10, 1))
        assert resumed.wait() == (0, 0), resumed.outputs()
    losses = first.losses()
    assert losses[1] - losses[11] > 0.2, "the trained weights must differ from the initial ones"
    assert resumed.losses() == pytest.approx({step: losses[step] for step in (11, 12)}, abs=2e-4)


def test_a_slow_rank_gets_fewer_samples(context: ForkServerContext, data: Path, tmp_path: Path) -> None:
    fields = training(data, rankWeights={"mode": "Auto"}, microBatchSize=4, **SHORT_RUN | {"steps": 2})
    with job(context, tmp_path, fields) as running:
        attempt = running.start(1, patch=slow_down_rank_1)
        assert attempt.wait() == (0, 0), attempt.outputs()
    batch_sizes = [attempt.records("start", rank)[0]["rank_batch_sizes"] for rank in (0, 1)]
    assert batch_sizes[0] == batch_sizes[1] == [7, 1]
    durations = ProgressReader(attempt.envs[0].progress_file).read_phase_durations()
    assert durations[Phase.RESTORE][0] == durations[Phase.COMPILE][0] == 1, (
        "the measurement counts as the restore phase"
    )
    assert sorted(attempt.losses()) == [1, 2] and attempt.losses(0) == attempt.losses(1)
