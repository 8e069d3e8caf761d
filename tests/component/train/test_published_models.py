"""Tests fine-tuning of published models, which are downloaded from Hugging Face."""

import json
import pydoc_data.topics
from multiprocessing.context import ForkServerContext
from pathlib import Path

import pytest
from huggingface_hub import snapshot_download

from ciuic_trainer.commands.tokenize import Options, tokenize
from tests.support.processes.ranks import job

pytestmark = [pytest.mark.component, pytest.mark.soak]
SIZE_FIELDS = ("vocab_size", "hidden_size", "num_hidden_layers")


@pytest.mark.parametrize(
    ("name", "parameters", "as_published"),
    [
        ("HuggingFaceTB/SmolLM2-135M-Instruct", 134_515_008, {}),
        ("openai-community/gpt2", 124_439_808, {"vocab_size": 50257, "hidden_size": 768, "num_hidden_layers": 12}),
    ],
)
def test_pretrained_model_starts_with_a_low_loss(
    context: ForkServerContext, tmp_path: Path, name: str, parameters: int, as_published: dict[str, int]
) -> None:
    """A randomly initialized model has a loss of 10.8."""
    files = ["config.json", "model.safetensors", "tokenizer.json"]
    directory = Path(snapshot_download(name, allow_patterns=files))
    (tmp_path / "text").write_text("\n".join(pydoc_data.topics.topics.values()))
    tokenize(
        [tmp_path / "text"], tmp_path / "tokens", Options(tokenizer=directory / "tokenizer.json", held_out_every=10)
    )
    published = json.loads((directory / "config.json").read_text())
    config = {"model_type": published["model_type"]} | {key: published.get(key) for key in SIZE_FIELDS} | as_published
    fields = {
        "steps": 2,
        "data": {"path": str(tmp_path / "tokens")},
        "model": {"config": config, "parameters": parameters, "pretrained": str(directory)},
        "sequenceLength": 256,
        "microBatchSize": 1,
        "gradientAccumulation": 1,
        "learningRate": {"peak": 1e-5, "warmupSteps": 0},
        "eval": {"everySteps": 2, "batches": 4},
    }
    with job(context, tmp_path, fields) as running:
        attempt = running.start(1)
        assert attempt.wait() == (0, 0), attempt.outputs()
    before, after = attempt.evaluations()[0], attempt.evaluations()[2]
    print(f"{name}: held-out loss {before:.3f}, after two steps {after:.3f}")
    assert after < before < 4
