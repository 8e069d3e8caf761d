"""Tokens that travel to their experts make the same model as experts that are gathered, out of the same checkpoints."""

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
    ids=["of V3", "of V2"],
)
def test_it_goes_on_from_a_checkpoint_that_was_made_without_it(
    context: ForkServerContext, data: Path, tmp_path: Path, balanced: dict[str, Any]
) -> None:
    """And with the losses of the run that made it. A restore compares the digests of all weights and moments."""
    fields: dict[str, Any] = training(data, **LITTLE, **balanced)
    with job(context, tmp_path, fields, memory_every=MIDDLE) as running:
        gathered = running.start(1)
        assert gathered.wait() == (0, 0), gathered.outputs()
        running.training = Training.model_validate({**fields, "expertParallel": 2})
        travelling = running.start(2, restore=CheckpointId(MIDDLE, 1), patch=print_experts_held)
        assert travelling.wait() == (0, 0), travelling.outputs()
    assert "\nEXPERTS 4\n" in travelling.output(0), "half of the tiny model's"
    assert_alike(gathered, travelling)


@pytest.mark.soak
def test_neighbours_share_the_same_experts(context: ForkServerContext, data: Path, tmp_path: Path) -> None:
    """Two pairs of ranks, each with half of the experts."""
    attempts = []
    for size in (1, 2):
        fields: dict[str, Any] = training(data, expertParallel=size, microBatchSize=2, **LITTLE)
        with job(context, tmp_path / str(size), fields, world_size=4) as running:
            attempts.append(running.start(1))
            assert attempts[-1].wait() == (0, 0, 0, 0), attempts[-1].outputs()
    assert_alike(*attempts)


def assert_alike(gathered: Attempt, travelling: Attempt) -> None:
    """In the steps that both made."""
    theirs = {record["step"]: record for record in gathered.records("step")}
    ours = travelling.records("step")
    assert ours[-1]["step"] == STEPS
    for record in ours:
        assert record["loss"] == pytest.approx(theirs[record["step"]]["loss"], rel=1e-5)
        assert record["gradient_norm"] == pytest.approx(theirs[record["step"]]["gradient_norm"], rel=1e-3)
