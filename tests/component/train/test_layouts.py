"""Tests that the number of ranks, the ZeRO stage, offloading and expert parallelism do not change the gradients."""

import json
import math
import random
import string
import tempfile
from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from ciuic_store.snapshots.shard_format import parse_shard
from tests.support.chat_models import VOCABULARY_SIZE, write_tokenizer
from tests.support.processes.ranks import Job, call, job
from tests.support.shards import open_verified

RECORD_LENGTHS = (120, 100, 31, 30, 29, 28, 27, 26)
"""Every layout packs these into the same four rows of 128 tokens, but pads them to different widths."""
CPU = {"device": "cpu"}
DISK = {"device": "nvme", "nvme_path": tempfile.gettempdir()}
Gradients = dict[str, Any]


def write_model(directory: Path, model_type: str) -> None:
    """Write a tiny model with the balance loss of the published DeepSeek-V2-Lite."""
    import torch
    from transformers import AutoConfig, AutoModelForCausalLM

    sizes = {"vocab_size": VOCABULARY_SIZE, "hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2}
    sizes |= {"num_attention_heads": 2, "num_key_value_heads": 2, "kv_lora_rank": 16, "q_lora_rank": 16}
    sizes |= {"qk_nope_head_dim": 8, "qk_rope_head_dim": 8, "v_head_dim": 8, "first_k_dense_replace": 1}
    sizes |= {"n_routed_experts": 8, "num_experts_per_tok": 2, "moe_intermediate_size": 16}
    sizes |= {"n_group": 1, "topk_group": 1, "bos_token_id": 0, "eos_token_id": 1}
    torch.manual_seed(0)
    config = AutoConfig.for_model(model_type, aux_loss_alpha=0.001, **sizes)
    AutoModelForCausalLM.from_config(config).save_pretrained(directory)  # type: ignore[no-untyped-call, unused-ignore]
    write_tokenizer(directory, "{% for message in messages %}{{ message.content }}</s>{% endfor %}")


@pytest.fixture(scope="module", params=["v2", pytest.param("v3", marks=pytest.mark.suite("components"))])
def inputs(context: ForkServerContext, tmp_path_factory: pytest.TempPathFactory, request: Any) -> Path:
    directory = tmp_path_factory.mktemp("inputs")
    call(context, write_model, directory / "model", f"deepseek_{request.param}")
    texts = ("".join(random.Random(length).choices(string.ascii_letters, k=length)) for length in RECORD_LENGTHS)
    records = (json.dumps({"prompt": text[:9], "completion": text[9:]}) for text in texts)
    (directory / "data.jsonl").write_text("\n".join(records))
    return directory


@pytest.fixture(scope="module")
def expected(context: ForkServerContext, inputs: Path) -> Gradients:
    return train(context, inputs, inputs / "job", 1, {})


def train(context: ForkServerContext, inputs: Path, directory: Path, ranks: int, layout: dict[str, Any]) -> Gradients:
    """Return the gradient norms of two steps, and Adam's average of the gradients that it has received."""
    fields = {
        "steps": 2,
        "model": {"pretrained": str(inputs / "model")},
        "data": {"path": str(inputs / "data.jsonl"), "heldOutEvery": 0},
        "sequenceLength": 128,
        "microBatchSize": 1,
        "accumulation": {"steps": len(RECORD_LENGTHS) // ranks // layout.get("microBatchSize", 1)},
    }
    with job(context, directory, fields | layout, world_size=ranks, memory_every=2) as running:
        attempt = running.start(1)
        assert attempt.wait() == (0,) * ranks, attempt.outputs()
    return {"norms": np.array([step["gradient_norm"] for step in attempt.records("step")]), **read_averages(running)}


def read_averages(running: Job) -> Gradients:
    averages: Gradients = {}
    for rank in range(running.world_size):
        pinned, payload = open_verified(running.tier(rank), running.newest())
        with pinned:
            shard = parse_shard(payload)
            for index, group in enumerate(shard.state["layout"]):
                values = np.frombuffer(shard.data(f"exp_avg.{index}"), np.float32)
                for name, shape in group:
                    size = math.prod(shape)
                    partition, values = np.split(values, [math.ceil(size / running.world_size)])
                    averages[name] = np.append(averages.get(name, []), partition)[:size]
    return averages


def zero(**settings: Any) -> dict[str, Any]:
    return {"deepspeed": {"zero_optimization": settings}}


LAYOUTS = {
    "one pass": (1, {"microBatchSize": 4}),
    "4 ranks": (4, {}),
    "stage 1": (2, zero(stage=1)),
    "stage 1 with offload": (2, zero(stage=1, offload_optimizer=CPU)),
    "stage 2": (2, zero(stage=2)),
    "offload": (2, zero(offload_optimizer=CPU, offload_param=CPU)),
    "offload to disk": (2, zero(offload_optimizer=DISK, offload_param=DISK)),
    "hpZ": (4, zero(zero_hpz_partition_size=2)),
    "sharded experts": (4, {"expertParallel": 2}),
    "experts with offload": (2, {"expertParallel": 2, **zero(offload_optimizer=CPU, offload_param=CPU)}),
}


@pytest.mark.parametrize(
    ("ranks", "layout"),
    [
        pytest.param(2, {"expertParallel": 2}, id="experts"),
        *(pytest.param(*case, id=name, marks=pytest.mark.suite("components")) for name, case in LAYOUTS.items()),
    ],
)
def test_gradients_equal_those_of_one_rank(
    context: ForkServerContext, inputs: Path, expected: Gradients, tmp_path: Path, ranks: int, layout: dict[str, Any]
) -> None:
    actual = train(context, inputs, tmp_path, ranks, layout)
    assert actual.keys() == expected.keys()
    for name, values in expected.items():
        assert np.linalg.norm(actual[name] - values) / np.linalg.norm(values) < 1e-5, name
