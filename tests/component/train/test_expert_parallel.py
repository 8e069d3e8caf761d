"""Tests that expert parallelism gives the same results and uses the same checkpoints as plain ZeRO-3."""

from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any

import pytest

from ciuic_api.training.spec import Training
from ciuic_api.wire.lineage import CheckpointId
from tests.component.train.patches import print_experts_held
from tests.component.train.test_deepspeed import LITTLE, MIDDLE, STEPS
from tests.component.train.test_training import training
from tests.support.processes.ranks import Attempt, job

pytestmark = pytest.mark.component


@pytest.mark.parametrize(
    "balanced",
    [{"auxLossCoefficient": 0.01}, {"model": {"scoringFunc": "softmax"}, "auxLossCoefficient": 0}],
    ids=["V3", "V2"],
)
def test_resumes_from_a_checkpoint_without_expert_parallelism(
    context: ForkServerContext, data: Path, tmp_path: Path, balanced: dict[str, Any]
) -> None:
    """The losses must match the original run. The restore itself verifies the digests of weights and moments."""
    fields: dict[str, Any] = training(data, **LITTLE, **balanced)
    with job(context, tmp_path, fields, memory_every=MIDDLE) as running:
        gathered = running.start(1)
        assert gathered.wait() == (0, 0), gathered.outputs()
        running.training = Training.model_validate({**fields, "expertParallel": 2})
        travelling = running.start(2, restore=CheckpointId(MIDDLE, 1), patch=print_experts_held)
        assert travelling.wait() == (0, 0), travelling.outputs()
    assert "\nEXPERTS 4\n" in travelling.output(0), "each rank holds half of the experts"
    assert_alike(gathered, travelling)


@pytest.mark.soak
def test_adjacent_ranks_shard_the_same_experts(context: ForkServerContext, data: Path, tmp_path: Path) -> None:
    """Each of two pairs of ranks holds half of the experts."""
    attempts = []
    for size in (1, 2):
        fields: dict[str, Any] = training(data, expertParallel=size, microBatchSize=2, **LITTLE)
        with job(context, tmp_path / str(size), fields, world_size=4) as running:
            attempts.append(running.start(1))
            assert attempts[-1].wait() == (0, 0, 0, 0), attempts[-1].outputs()
    assert_alike(*attempts)


def assert_alike(gathered: Attempt, travelling: Attempt) -> None:
    """Compare losses and gradient norms on the steps that both attempts ran."""
    theirs = {record["step"]: record for record in gathered.records("step")}
    ours = travelling.records("step")
    assert ours[-1]["step"] == STEPS
    for record in ours:
        assert record["loss"] == pytest.approx(theirs[record["step"]]["loss"], rel=1e-5)
        assert record["gradient_norm"] == pytest.approx(theirs[record["step"]]["gradient_norm"], rel=1e-3)
