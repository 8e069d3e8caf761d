"""Compares preprocessing with TRL's on published chat templates, and the losses of a published model with a plain loop.

Run it with `make test SUITE=frameworks`. It downloads the model.
"""

import json
import subprocess
import sys
from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from huggingface_hub import snapshot_download

from ciuic_api.training.spec import PromptFormat
from ciuic_trainer.data.dataset import NO_LOSS, TOKEN_MASK
from ciuic_trainer.preparation.encoder import Encoder
from ciuic_trainer.preparation.examples import parse_example
from tests.component.train.plain_loop import LINES, train_with_plain_loop
from tests.support.chat_models import make_messages
from tests.support.processes.ranks import call, job

pytestmark = [pytest.mark.suite("frameworks"), pytest.mark.timeout(1800)]

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TEMPLATES = (
    "published",
    "deepseekv3",
    "deepseekv3_v2",
    "deepseek_r1_distill",
    "qwen2_5",
    "qwen3",
    "llama3",
    "llama3_1",
    "gemma3",
    "phi3",
    "mistral",
)
REASONING = "<think>\nAdd them.\n</think>\n\n"
TURNS = make_messages("2 plus 2?", "4.", "再加一呢", "等于五 🙂", "And minus 5?", "0", system="Be brief.")
FORMATS: dict[str, list[dict[str, Any]]] = {
    "single turn": [{"messages": make_messages("2 plus 2?", "4.")}, {"messages": TURNS[:3]}],
    "several turns": [{"messages": TURNS}, {"messages": make_messages("yes", "yes", "yes", "yes")}],
    "reasoning": [{"messages": make_messages("2 plus 2?", f"{REASONING}4.", "Plus 1?", f"{REASONING}5.")}],
    "message lists": [{"prompt": TURNS[:-1], "completion": TURNS[-1:]}],
    "strings": [{"prompt": "The sky is", "completion": " blue."}, {"prompt": "The sky is bl", "completion": "ue."}],
    "text": [{"text": "<|im_start|>user\n2 plus 2?<|im_end|>\n"}],
}
KNOWN_DIFFERENCES = {
    # TRL trains on one sample even if a server would render its earlier turns differently, and opens no empty reasoning
    # block.
    "deepseekv3": {"single turn", "several turns", "reasoning", "message lists"},
    "deepseek_r1_distill": {"single turn", "several turns", "reasoning", "message lists"},
    "deepseekv3_v2": {"reasoning"},
    "qwen3": {"several turns", "reasoning"},
    # The test's tokenizer merges the prompt's two final newlines only at the end of a text, so TRL counts them as
    # answer.
    "llama3": {"message lists"},
    "llama3_1": {"message lists"},
}


@pytest.fixture(scope="module")
def model() -> str:
    return str(snapshot_download(MODEL, allow_patterns=["*.json", "*.txt", "*.safetensors"]))


@pytest.fixture(scope="module")
def references(model: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("trl")
    (directory / "records.json").write_text(json.dumps(FORMATS))
    script = Path(__file__).parents[2] / "support/workloads/trl_preprocessing.py"
    arguments = [model, str(directory / "records.json"), str(directory), *TEMPLATES]
    subprocess.run([sys.executable, "-P", script, *arguments], check=True)
    return directory


@pytest.mark.parametrize("template", TEMPLATES)
def test_tokens_and_labels_equal_those_of_trl(references: Path, template: str) -> None:
    encoder = Encoder.load(references / template, prompt_format=PromptFormat.PLAIN)
    different = set()
    for kind, rows in json.loads((references / template / "expected.json").read_text()).items():
        for record, expected in zip(FORMATS[kind], rows, strict=True):
            tokens = np.concatenate(encoder.encode(parse_example(record)).samples).astype(np.int64)
            labels = np.where(tokens & NO_LOSS, -100, tokens & TOKEN_MASK).tolist()
            if (tokens & TOKEN_MASK).tolist() != expected["input_ids"] or labels[1:] != expected["labels"][1:]:
                different.add(kind)
    assert different == KNOWN_DIFFERENCES.get(template, set())


def test_losses_match_a_plain_loop(context: ForkServerContext, model: str, references: Path, tmp_path: Path) -> None:
    (tmp_path / "chat.jsonl").write_text(LINES)
    fields = {
        "steps": 3,
        "model": {"pretrained": model},
        "data": {"path": str(tmp_path / "chat.jsonl"), "heldOutEvery": 0},
        "sequenceLength": 128,
        "microBatchSize": 1,
        "accumulation": {"steps": 1},
        "weightDecay": 0,
        "learningRate": {"peak": 1e-5, "warmupSteps": 1},
    }
    with job(context, tmp_path, fields) as running:
        attempt = running.start(1)
        assert attempt.wait() == (0, 0), attempt.outputs()
    marked = (references / "smollm2_training.jinja").read_text()
    expected = call(context, train_with_plain_loop, running.resolved, marked, tmp_path / "datasets/0", 3).losses
    print("trainer:", attempt.losses(), "plain loop:", expected)
    assert list(attempt.losses().values()) == pytest.approx(expected, abs=1e-5)
