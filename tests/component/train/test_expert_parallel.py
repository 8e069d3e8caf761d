"""Tests that expert parallelism uses the same checkpoints as plain ZeRO-3."""

from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_api.training.spec import Training
from tests.component.train.jobs import MIDDLE, SHORT_RUN, STEPS, training
from tests.component.train.patches import print_experts_held
from tests.support.processes.ranks import job


def test_resumes_from_a_checkpoint_without_expert_parallelism(
    context: ForkServerContext, data: Path, tmp_path: Path
) -> None:
    """The losses must match the original run. The restore itself verifies the digests of weights and moments."""
    fields: dict[str, Any] = training(data, **SHORT_RUN, auxLossCoefficient=0.01)
    with job(context, tmp_path, fields, memory_every=MIDDLE) as running:
        gathered = running.start(1)
        assert gathered.wait() == (0, 0), gathered.outputs()
        running.training = Training.model_validate({**fields, "expertParallel": 2})
        parallel = running.start(2, restore=CheckpointId(MIDDLE, 1), patch=print_experts_held)
        assert parallel.wait() == (0, 0), parallel.outputs()
    assert "\nEXPERTS 4\n" in parallel.output(0), "each rank holds half of the experts"
    expected = {record["step"]: record for record in gathered.records("step")}
    actual = parallel.records("step")
    assert actual[-1]["step"] == STEPS
    for record in actual:
        assert record["loss"] == pytest.approx(expected[record["step"]]["loss"], rel=1e-5)
        assert record["gradient_norm"] == pytest.approx(expected[record["step"]]["gradient_norm"], rel=1e-3)
