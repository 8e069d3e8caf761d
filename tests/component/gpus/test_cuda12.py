"""Tests the built-in trainer with the packages of the CUDA 12 image, whose PyTorch is older."""

import json
from pathlib import Path

import pytest

from tests.component.gpus.training_runs import STEPS, train
from tests.component.train.published_configs import SUPPORTED, write_model
from tools.python_environment import ensure_environment

pytestmark = pytest.mark.suite("frameworks")


def test_packed_records_have_the_same_losses_as_with_cuda_13(tmp_path: Path) -> None:
    from tests.support.chat_models import get_template, make_messages, write_tokenizer

    model = tmp_path / "model"
    write_model(model, SUPPORTED["DeepSeek-R1-Distill-Qwen"])
    write_tokenizer(model, get_template("deepseek"))
    data = tmp_path / "chat.jsonl"
    data.write_text("\n".join(json.dumps({"messages": make_messages(f"{n}+1?", "a" * n)}) for n in range(1, 9)))
    fields = {
        "model": {"pretrained": str(model)},
        "data": {"path": str(data), "heldOutEvery": 0},
        "steps": STEPS,
        "sequenceLength": 256,
        "microBatchSize": 1,
        "accumulation": {"steps": 4},
        "learningRate": {"peak": 1e-3, "warmupSteps": 0},
    }
    old = train(tmp_path, 1, fields, cuda12_environment=ensure_environment("trainer-cuda12", with_project=True))
    new = train(tmp_path, 2, fields)
    assert "dense document mask" not in old.outputs[0] + new.outputs[0]
    losses = [float(loss) for loss in old.read_losses()]
    assert len(losses) == STEPS and losses[-1] < losses[0]
    assert losses == pytest.approx([float(loss) for loss in new.read_losses()], rel=2**-8)  # The precision of bf16.
