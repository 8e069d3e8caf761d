"""Tests fine-tuning of published models, which are downloaded from Hugging Face."""

import pydoc_data.topics
from multiprocessing.context import ForkServerContext
from pathlib import Path

import pytest
from huggingface_hub import snapshot_download

from ciuic_trainer.commands.tokenize import Options, tokenize
from tests.support.processes.ranks import job

pytestmark = pytest.mark.suite("soak")


@pytest.mark.parametrize("name", ["HuggingFaceTB/SmolLM2-135M-Instruct", "openai-community/gpt2"])
def test_pretrained_model_starts_with_a_low_loss(context: ForkServerContext, tmp_path: Path, name: str) -> None:
    """A randomly initialized model has a loss of 10.8."""
    directory = Path(snapshot_download(name, allow_patterns="tokenizer.json"))
    (tmp_path / "text").write_text("\n".join(pydoc_data.topics.topics.values()))
    tokenize(
        [tmp_path / "text"], tmp_path / "tokens", Options(tokenizer=directory / "tokenizer.json", held_out_every=10)
    )
    fields = {
        "steps": 2,
        "data": {"path": str(tmp_path / "tokens")},
        "model": {"pretrained": name},
        "sequenceLength": 256,
        "microBatchSize": 1,
        "accumulation": {"steps": 1},
        "learningRate": {"peak": 1e-5, "warmupSteps": 0},
        "eval": {"everySteps": 2, "batches": 4},
    }
    with job(context, tmp_path, fields) as running:
        attempt = running.start(1)
        assert attempt.wait() == (0, 0), attempt.outputs()
    before = attempt.evaluations()[0]
    after = attempt.evaluations()[2]
    print(f"{name}: held-out loss {before:.3f}, after two steps {after:.3f}")
    assert after < before < 4
