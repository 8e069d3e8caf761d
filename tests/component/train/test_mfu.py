"""Tests the counts of FLOPs and adapter weights, and when the device's memory cache is emptied."""

import importlib
import re
from multiprocessing.context import ForkServerContext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.utils.flop_counter import FlopCounterMode
from transformers import AutoModelForCausalLM

from ciuic_api.training.spec import Training
from ciuic_trainer.engine.device import Device
from ciuic_trainer.metrics.mfu import UsageMeter, count_flops_per_token
from ciuic_trainer.model.build import build_transformers_config
from ciuic_trainer.model.trainable import plan_trainable_parameters
from tests.component.train.jobs import SHORT_RUN, training
from tests.support.processes.ranks import job

SIZES = {"vocab_size": 512, "hidden_size": 128, "num_hidden_layers": 2, "intermediate_size": 320}
SIZES |= {"num_attention_heads": 4, "num_key_value_heads": 2}
EXPERTS = {"head_dim": 16, "num_experts": 8, "num_experts_per_tok": 2, "moe_intermediate_size": 64}
MODELS: list[dict[str, Any]] = [
    {"preset": "Tiny"},
    {"preset": "Tiny", "config": {"scoring_func": "softmax", "q_lora_rank": 0, "n_shared_experts": 2}},
    {"config": {"model_type": "qwen2", "tie_word_embeddings": True, **SIZES}},
    {"config": {"model_type": "qwen3_moe", **SIZES, **EXPERTS}},
]


def build(fields: dict[str, Any]) -> Any:
    config = build_transformers_config(Training.model_validate({"model": fields}).model, 8)
    config._attn_implementation = config._experts_implementation = "eager"  # The counter sees all eager products.
    return AutoModelForCausalLM.from_config(config)


@pytest.mark.parametrize("is_trained", [True, False])
@pytest.mark.parametrize("fields", MODELS)
def test_flops_match_the_pytorch_counter(fields: dict[str, Any], is_trained: bool) -> None:
    model = build(fields).requires_grad_(is_trained)
    model.enable_input_require_grads()
    with FlopCounterMode(display=False) as counter:
        model(input_ids=torch.ones(1, 1, dtype=torch.int64)).logits.sum().backward()
    assert count_flops_per_token(model) == pytest.approx(counter.get_total_flops(), rel=0.01)


@pytest.mark.parametrize("fields", MODELS)
def test_plugin_and_trainer_count_the_same_adapter_weights(fields: dict[str, Any]) -> None:
    lora = Training.model_validate({"model": fields, "lora": {"rank": 4}})
    from_sizes = lora.count_trainable_parameters(lora.model.dimensions().parameters)
    assert from_sizes == plan_trainable_parameters(build(fields), lora)


@pytest.mark.parametrize(("name", "expected"), [("NVIDIA H800", 0.125), ("Unknown", None)])
def test_mfu_needs_only_a_known_gpu(name: str, expected: float | None) -> None:
    model = build(MODELS[2])
    cuda = SimpleNamespace(get_device_name=lambda _: name, max_memory_allocated=int, reset_peak_memory_stats=int)
    usage = UsageMeter(model, torch.bfloat16, Device(torch.device("cuda"), cuda, "nccl"), 8)
    assert usage.measure_step(989e12 / count_flops_per_token(model)).get("mfu") == expected


def print_cache_releases() -> None:
    """Print a line whenever the cache is emptied, using a fake CUDA module because a CPU has no cache."""
    device: Any = importlib.import_module("ciuic_trainer.engine.device")
    original = device.Device.empty_cache

    def empty_cache(_: Any) -> None:
        original(Device(torch.device("cuda"), SimpleNamespace(empty_cache=lambda: print("emptied", flush=True)), ""))

    device.Device.empty_cache = empty_cache


@pytest.mark.suite("components")
def test_caches_are_emptied_before_the_first_step_and_after_evaluations(
    context: ForkServerContext, data: Path, tmp_path: Path
) -> None:
    fields = training(data, **SHORT_RUN | {"steps": 4, "eval": {"everySteps": 2, "batches": 1}})
    with job(context, tmp_path, fields) as running:
        attempt = running.start(1, patch=print_cache_releases)
        assert attempt.wait() == (0, 0), attempt.outputs()
        actual = re.findall(r"^(emptied|step \d)", attempt.output(0), re.MULTILINE)
    assert actual == ["emptied", "emptied", "step 1", "step 2", "emptied", "step 3", "step 4", "emptied"]
