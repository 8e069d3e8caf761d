"""Compares the first LoRA losses of a published model with those of TRL's SFTTrainer, which tokenizes the chats
itself."""

import json
from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any

import pytest
from huggingface_hub import snapshot_download

from ciuic_api.training.spec import Training
from tests.support import ROOT
from tests.support.processes.ranks import call, job
from tests.support.trl_reference import MODEL_ID, read_samples, train_with_trl

pytestmark = [pytest.mark.suite("frameworks"), pytest.mark.timeout(1800)]
CHAT_FILE = ROOT / "deploy/examples/chat.jsonl"


def list_records_in_order(training: Training, dataset: Path) -> list[dict[str, Any]]:
    """Return the conversation of each sample."""
    from transformers import AutoTokenizer

    tokenizer: Any = AutoTokenizer.from_pretrained(training.model.pretrained)
    records = [json.loads(line) for line in CHAT_FILE.read_text().splitlines()]
    texts = tokenizer.batch_decode([sample["input_ids"] for sample in read_samples(training, dataset)])
    by_text = {tokenizer.apply_chat_template(record["messages"], tokenize=False).strip(): record for record in records}
    # A sample is padded, and a longer conversation may begin with a shorter one.
    return [by_text[max(filter(text.startswith, by_text), key=len)] for text in texts]


def test_losses_equal_those_of_sft_trainer(context: ForkServerContext, tmp_path: Path) -> None:
    model = snapshot_download(MODEL_ID, allow_patterns=["*.json", "*.txt", "model.safetensors"], ignore_patterns="*/*")
    fields = {
        "steps": 4,
        "model": {"pretrained": model},
        "lora": {},
        "data": {"path": str(CHAT_FILE), "heldOutEvery": 0},
        "sequenceLength": 128,
        "microBatchSize": 1,
        "accumulation": {"steps": 1},
        "learningRate": {"peak": 1e-3, "warmupSteps": 0},
    }
    with job(context, tmp_path, fields, world_size=1) as running:
        attempt = running.start(1)
        assert attempt.wait() == (0,), attempt.outputs()
    records = call(context, list_records_in_order, running.training, tmp_path / "datasets/0")
    expected, _ = call(context, train_with_trl, running.resolved, records)
    print("trainer:", attempt.losses(), "SFTTrainer:", expected)
    assert list(attempt.losses().values()) == pytest.approx(expected, abs=1e-5)


def test_held_out_loss_of_qlora_equals_that_of_sft_trainer(context: ForkServerContext, tmp_path: Path) -> None:
    model = snapshot_download(MODEL_ID, allow_patterns=["*.json", "*.txt", "model.safetensors"], ignore_patterns="*/*")
    lines = CHAT_FILE.read_text().splitlines(keepends=True)
    (tmp_path / "train.jsonl").write_text("".join(lines[8:]))
    (tmp_path / "held-out.jsonl").write_text("".join(lines[:8]))  # TRL evaluates them as one batch.
    fields = {
        "steps": 16,
        "model": {"pretrained": model},
        "lora": {"quantize": True},
        "data": {"path": str(tmp_path / "train.jsonl"), "heldOutEvery": 0},
        "eval": {"path": str(tmp_path / "held-out.jsonl"), "full": True, "everySteps": 16},
        "sequenceLength": 128,
        "microBatchSize": 1,
        "accumulation": {"steps": 1},
        "learningRate": {"peak": 1e-3, "warmupSteps": 0},
    }
    with job(context, tmp_path / "job", fields, world_size=1) as running:
        attempt = running.start(1)
        assert attempt.wait() == (0,), attempt.outputs()
    records = call(context, list_records_in_order, running.training, tmp_path / "job/datasets/0")
    expected, _ = call(context, train_with_trl, running.resolved, records, list(map(json.loads, lines[:8])))
    before, after = (record["loss"] for record in attempt.records("eval"))
    print("held-out loss:", before, "before,", after, "after; SFTTrainer:", expected[-1])
    assert after == pytest.approx(expected[-1], rel=0.02) and after < 0.9 * before
