"""Provides the inputs: a published model, conversations cut from Python's documentation, and the trainer's settings."""

import json
import math
import random
from pathlib import Path
from pydoc_data.topics import topics
from statistics import NormalDist
from typing import Any

from huggingface_hub import snapshot_download
from tokenizers import Tokenizer

from tests.support.chat_models import make_messages
from tests.support.trl_reference import MODEL_ID

from .peer import RATE

LOG_TOKENS = NormalDist(math.log(220), 0.7)
"""The lengths resemble those of instruction data such as Alpaca: most records are short, and a few are long."""
TEMPLATE_TOKENS = 31
"""The model's template adds about this many tokens to a question and its answer."""
MIN_TEXT_TOKENS = 10
TEXT = " ".join(" ".join(topics.values()).split())


def download_model() -> Path:
    patterns = ["*.json", "*.txt", "model.safetensors"]
    return Path(snapshot_download(MODEL_ID, allow_patterns=patterns, ignore_patterns="*/*"))


def write_conversations(path: Path, model: Path, count: int, log_tokens: NormalDist = LOG_TOKENS) -> None:
    """Write conversations whose lengths are evenly spaced quantiles. A fifth of each is the question."""
    tokenizer = Tokenizer.from_file(str(model / "tokenizer.json"))
    offsets = [start for start, _ in tokenizer.encode(TEXT, add_special_tokens=False).offsets]
    generator = random.Random(0)

    def draw_text(tokens: int) -> str:
        first = generator.randrange(len(offsets) - tokens)
        return TEXT[offsets[first] : offsets[first + tokens]].strip()

    with path.open("w") as file:
        for index in generator.sample(range(count), count):
            tokens = round(math.exp(log_tokens.inv_cdf((index + 0.5) / count)))
            fifth = max(MIN_TEXT_TOKENS, tokens - TEMPLATE_TOKENS) // 5
            print(json.dumps({"messages": make_messages(draw_text(fifth), draw_text(4 * fifth))}), file=file)


def build_training(model: Path, data: Path, records: int, steps: int) -> dict[str, Any]:
    """Return a `spec.training` in which each step has all `records` of the file, and speed is left to the defaults.

    A step never spans two epochs, so this holds for any number of rows in a pass.
    """
    return {
        "model": {"pretrained": str(model)},
        "data": {"path": str(data), "heldOutEvery": 0},
        "epochs": steps,
        "accumulation": {"steps": records},
        "learningRate": {"peak": RATE},
        "export": {"format": "Disabled"},
    }
