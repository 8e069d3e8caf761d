"""Compares the memory estimate with the allocator's peak, for the model of the 1.5B recipe and for experts."""

import json
import os
from functools import partial

import pytest

from tests.component.gpus.fine_tunes import DENSE, TEMPLATE, WITH_EXPERTS, finish, gpu_job, write_model
from tests.support import gpus
from tests.support.chat_models import get_template, make_messages, write_tokenizer
from tests.support.processes.ranks import call
from tools.recipes import CONFIGS

pytestmark = pytest.mark.suite("gpu", "frameworks")

CONTEXT_BYTES = 600 * 2**20
"""The driver and the libraries take about this much of a card, outside of the allocator."""
LENGTH = 512 if gpus.IS_SIMULATED else 4096
ROWS = 4
MODELS = {"dense": DENSE, "experts": WITH_EXPERTS}
if not gpus.IS_SIMULATED:
    V2_LITE = CONFIGS["deepseek-ai/DeepSeek-V2-Lite-Chat"] | {"q_lora_rank": None, "num_key_value_heads": 16}
    MODELS = {
        "dense": CONFIGS["deepseek-ai/DeepSeek-R1-Distill-Qwen-1.5B"],
        "experts": WITH_EXPERTS | V2_LITE | {"num_hidden_layers": 2},
    }


def measure_card_bytes():
    import torch

    return torch.cuda.mem_get_info()[1]


def limit_card(size_bytes, peak_file):
    """Imitate a smaller card: the trainer sees its size, and the allocator enforces it. Record the overall peak."""
    import torch

    from ciuic_trainer.trainer import Trainer

    if gpus.IS_SIMULATED:  # The usual workspace of cuBLAS is larger than the tiny model's whole step.
        os.environ["CUBLAS_WORKSPACE_CONFIG"] = ":16:8"
    torch.cuda.set_per_process_memory_fraction((size_bytes - CONTEXT_BYTES) / measure_card_bytes())
    torch.cuda.mem_get_info = lambda *_: (size_bytes - CONTEXT_BYTES - torch.cuda.memory_reserved(), size_bytes)
    torch.cuda.reset_peak_memory_stats = lambda *_: None
    Trainer._finish = lambda _: peak_file.write_text(str(torch.cuda.max_memory_allocated()))


@pytest.fixture(scope="module")
def models(gpu_context, tmp_path_factory):
    directory = tmp_path_factory.mktemp("models")
    for name, config in MODELS.items():
        call(gpu_context, write_model, directory / name, config, "cuda")  # A CPU would take a minute.
        write_tokenizer(directory / name, get_template(TEMPLATE))
    return directory


@pytest.mark.parametrize(
    ("model", "changes", "card_gb"),
    [
        pytest.param("dense", {"lora": {}}, 12, id="lora-12"),
        pytest.param("dense", {"lora": {"quantize": True}}, 12, id="qlora-12"),
        pytest.param("dense", {"lora": {"dropout": 0.1}}, 24, id="lora-24"),
        pytest.param("dense", {"lora": {}}, 80, id="lora-80"),
        pytest.param("dense", {}, 80, id="full-80"),
        pytest.param("dense", {"deepspeed": {}}, 80, id="full-80-zero3"),
        pytest.param("dense", {"lora": {}, "deepspeed": {}}, 12, id="lora-12-zero3"),
        pytest.param("experts", {}, 40, id="experts-40"),
    ],
)
def test_estimate_is_not_below_the_peak(gpu_context, models, tmp_path, model, changes, card_gb):
    if call(gpu_context, measure_card_bytes) < card_gb * 10**9:
        pytest.skip(f"this GPU has less than {card_gb} GB")
    record = json.dumps({"messages": make_messages("q", "a" * (LENGTH - 32))})  # A letter is one token.
    (tmp_path / "chat.jsonl").write_text("\n".join([record] * ROWS))
    fields = {
        "model": {"pretrained": str(models / model)},
        "data": {"path": str(tmp_path / "chat.jsonl"), "heldOutEvery": 0},
        "steps": 2,
        "sequenceLength": LENGTH,
        "accumulation": {"steps": ROWS},
        "export": {"format": "Disabled"},
    }
    patch = partial(limit_card, card_gb * 10**9, tmp_path / "peak")
    with gpu_job(gpu_context, tmp_path, fields | changes, patch=patch) as running:
        attempt = finish(running.start(1))
    (start,) = attempt.records("start")
    assert attempt.records("warning") == []
    assert 0 < int((tmp_path / "peak").read_text()) <= start["estimated_memory_bytes"]
