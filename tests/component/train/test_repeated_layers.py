"""Tests that a model that runs a layer twice in each pass trains like a plain PyTorch loop."""

from multiprocessing.context import ForkServerContext
from pathlib import Path

import msgspec
import pytest

from ciuic_api.wire.agent_config import StoreConfig
from tests.component.train.plain_loop import LINES, train_with_plain_loop
from tests.support.chat_models import VOCABULARY_SIZE, get_template, write_tokenizer
from tests.support.processes.ranks import call, job

pytestmark = pytest.mark.suite("components")


def write_looped_model(directory: Path) -> None:
    import torch
    from transformers import AutoConfig, AutoModelForCausalLM

    torch.manual_seed(0)
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 3, "num_attention_heads": 2}
    sizes |= {"num_key_value_heads": 2, "head_dim": 16, "n_input_layers": 1, "n_output_layers": 1}
    tokens = {"vocab_size": VOCABULARY_SIZE, "bos_token_id": 0, "eos_token_id": 1, "pad_token_id": None}
    config = AutoConfig.for_model("dory", initializer_range=0.2, **sizes, **tokens)
    AutoModelForCausalLM.from_config(config).float().save_pretrained(directory)
    write_tokenizer(directory, None)


@pytest.mark.parametrize("recomputation", ["Always", "Disabled"])
def test_losses_match_a_plain_loop(context: ForkServerContext, tmp_path: Path, recomputation: str) -> None:
    call(context, write_looped_model, tmp_path / "model")
    (tmp_path / "chat.jsonl").write_text(LINES)
    fields = {
        "steps": 3,
        "model": {"pretrained": str(tmp_path / "model")},
        "data": {"path": str(tmp_path / "chat.jsonl"), "chatTemplate": get_template("llama3"), "heldOutEvery": 10},
        "sequenceLength": 128,
        "microBatchSize": 2,
        "accumulation": {"steps": 2},
        "weightDecay": 0,
        "learningRate": {"peak": 1e-3, "warmupSteps": 1},
        "activationCheckpointing": recomputation,
        "export": {"format": "Disabled"},
    }
    store = StoreConfig(bucket="", prefix="run", directory=str(tmp_path))
    with job(context, tmp_path / "job", fields) as running:
        attempt = running.start(1, store=msgspec.json.encode(store).decode())
        assert attempt.wait() == (0, 0), attempt.outputs()
    template, dataset = get_template("llama3", markers=True), running.directory / "datasets/0"
    expected = call(context, train_with_plain_loop, running.resolved, template, dataset, 3).losses
    assert list(attempt.losses().values()) == pytest.approx(expected, abs=1e-5)
