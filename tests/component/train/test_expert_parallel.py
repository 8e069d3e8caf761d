"""Tests that expert parallelism gives the same results and uses the same checkpoints as plain ZeRO-3."""

from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any

import pytest

from ciuic_api.training.spec import Training
from ciuic_api.wire.lineage import CheckpointId
from tests.component.train.jobs import MIDDLE, SHORT_RUN, STEPS, training
from tests.component.train.patches import print_experts_held
from tests.support.processes.ranks import Attempt, job


@pytest.mark.parametrize(
    "balanced",
    [
        {"auxLossCoefficient": 0.01},
        pytest.param(
            {"model": {"scoringFunc": "softmax"}, "auxLossCoefficient": 0}, marks=pytest.mark.suite("components")
        ),
    ],
    ids=["V3", "V2"],
)
def test_resumes_from_a_checkpoint_without_expert_parallelism(
    context: ForkServerContext, data: Path, tmp_path: Path, balanced: dict[str, Any]
) -> None:
    """The losses must match the original run. The restore itself verifies the digests of weights and moments."""
    fields: dict[str, Any] = training(data, **SHORT_RUN, **balanced)
    with job(context, tmp_path, fields, memory_every=MIDDLE) as running:
        gathered = running.start(1)
        assert gathered.wait() == (0, 0), gathered.outputs()
        running.training = Training.model_validate({**fields, "expertParallel": 2})
        parallel = running.start(2, restore=CheckpointId(MIDDLE, 1), patch=print_experts_held)
        assert parallel.wait() == (0, 0), parallel.outputs()
    assert "\nEXPERTS 4\n" in parallel.output(0), "each rank holds half of the experts"
    assert_same_metrics(gathered, parallel)


@pytest.mark.suite("components")
def test_adjacent_ranks_shard_the_same_experts(context: ForkServerContext, data: Path, tmp_path: Path) -> None:
    """Each of two pairs of ranks holds half of the experts."""
    attempts = []
    for size in (1, 2):
        fields: dict[str, Any] = training(data, expertParallel=size, microBatchSize=2, **SHORT_RUN)
        with job(context, tmp_path / str(size), fields, world_size=4) as running:
            attempts.append(running.start(1))
            assert attempts[-1].wait() == (0, 0, 0, 0), attempts[-1].outputs()
    assert_same_metrics(*attempts)


def assert_same_metrics(gathered: Attempt, parallel: Attempt) -> None:
    """Compare losses and gradient norms on the steps that both attempts ran."""
    expected = {record["step"]: record for record in gathered.records("step")}
    actual = parallel.records("step")
    assert actual[-1]["step"] == STEPS
    for record in actual:
        assert record["loss"] == pytest.approx(expected[record["step"]]["loss"], rel=1e-5)
        assert record["gradient_norm"] == pytest.approx(expected[record["step"]]["gradient_norm"], rel=1e-3)
