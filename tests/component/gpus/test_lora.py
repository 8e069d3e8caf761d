"""Tests LoRA training of a tiny DeepSeek-V3 on two simulated GPUs."""

from pathlib import Path
from typing import Any

import pytest

from ciuic.protocol.records import CheckpointId
from tests.component.gpus.training_runs import STEPS, train
from tests.component.train.lora_settings import LORA, describe_training, write_model
from tests.support import corpus

pytestmark = pytest.mark.suite("frameworks")


@pytest.mark.parametrize("variant", [{"expertParallel": 2}, {"lora": LORA | {"quantize": True}}], ids=["lora", "qlora"])
def test_lora_resumes_exactly(tmp_path: Path, variant: dict[str, Any]) -> None:
    """Only the resumed attempt uses activation checkpointing, which must not change a bit."""
    write_model(tmp_path / "model")
    changes = {"steps": STEPS, "microBatchSize": 1, "documentMasking": True} | variant
    fields = describe_training(tmp_path / "model", corpus.tokens(tmp_path, 257), **changes)
    first = train(tmp_path, 1, fields | {"activationCheckpointing": "Disabled"})
    resumed = train(tmp_path, 2, fields | {"export": {"path": str(tmp_path / "export")}}, CheckpointId(STEPS - 1, 1))
    assert "adapter parameters are trained" in first.outputs[0]
    assert len(first.read_losses()) == STEPS and resumed.read_losses() == first.read_losses()[-1:]
    assert resumed.digests == first.digests
    assert (tmp_path / "export/adapter_config.json").exists()
