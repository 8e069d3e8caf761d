"""Tests full training of a tiny DeepSeek-V3 on two simulated GPUs: exact resume, device synchronizations and races."""

import re
from pathlib import Path

import pytest

from ciuic.protocol.records import CheckpointId
from tests.component.gpus.training_runs import MICRO_STEPS, MOE_LAYERS, STEPS, train
from tests.support import corpus

pytestmark = pytest.mark.suite("frameworks")


@pytest.mark.parametrize("expert_parallel", [1, 2])
def test_v3_resumes_exactly_and_rarely_waits_for_the_device(tmp_path: Path, expert_parallel: int) -> None:
    """The resumed attempt also turns activation checkpointing off, which must not change a bit."""
    fields = {
        "steps": STEPS,
        "data": {"path": str(corpus.tokens(tmp_path, 257))},
        "eval": {"everySteps": 0},
        "microBatchSize": 1,
        "sequenceLength": 16,
        "accumulation": {"steps": MICRO_STEPS},
        "auxLossCoefficient": 0.001,
        "expertParallel": expert_parallel,
    }
    first = train(tmp_path, 1, fields | {"activationCheckpointing": "Always"})
    resumed = train(tmp_path, 2, fields, CheckpointId(STEPS - 1, 1))
    assert "activationCheckpointing: Disabled" in resumed.outputs[0]
    assert len(first.read_losses()) == STEPS and resumed.read_losses() == first.read_losses()[-1:]
    assert resumed.digests == first.digests

    # Each all-to-all needs its sizes on the host, in the forward pass and in its recomputation.
    exchanges = 2 * MOE_LAYERS * MICRO_STEPS if expert_parallel > 1 else 0
    places = first.count_last_syncs()

    def take(pattern: str) -> int:
        return sum(places.pop(place) for place in list(places) if re.search(pattern, place))

    take(r"^Event.* at zero/")  # These limit how far prefetching and reduction run ahead, and do not drain the device.
    # Experts that only one rank holds need no gathering. DeepSpeed then waits for its gather stream, which runs no
    # kernels.
    assert take(r"^Stream.* at zero/partition_parameters\.py") <= exchanges
    assert take(r"expert_parallel\.py") == exchanges
    assert take(r"^Stream.* at zero/stage3\.py") <= MICRO_STEPS
    assert take(r" at (zero|runtime)/") <= 5, "DeepSpeed computes and checks the gradient norm"
    assert sum(places.values()) <= 4, f"expected only the expert load, loss, gradient norm and stop request: {places}"
