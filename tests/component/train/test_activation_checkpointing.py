"""Tests that the number of recomputed layers changes no result, and that kept layers need no more than estimated."""

import importlib
import json
from functools import partial
from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_api.training.memory_estimate import (
    KEPT_ACTIVATION_MARGIN,
    USABLE_CPU_FRACTION,
    MemoryBudget,
    estimate_memory,
)
from ciuic_api.training.spec import Lora, Training
from tests.component.train.jobs import SHORT_RUN, training
from tests.support.chat_models import VOCABULARY_SIZE, get_template, make_messages, write_tokenizer
from tests.support.processes.ranks import Attempt, call, job

LIKE_QWEN = {
    "model_type": "qwen2",
    "vocab_size": VOCABULARY_SIZE,
    "hidden_size": 128,
    "intermediate_size": 680,
    "num_hidden_layers": 4,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
}
"""Qwen2.5 has unusually wide feed-forward layers."""
LIKE_QWEN3 = LIKE_QWEN | {"model_type": "qwen3", "head_dim": 128, "intermediate_size": 384}
LIKE_QWEN3_MOE = LIKE_QWEN3 | {
    "model_type": "qwen3_moe",
    "num_experts": 8,
    "num_experts_per_tok": 4,
    "moe_intermediate_size": 48,
}
LAYERS = 4


def read_results(attempt: Attempt) -> list[tuple[float, float]]:
    assert set(attempt.wait()) == {0}, attempt.outputs()
    return [(record["loss"], record["gradient_norm"]) for record in attempt.records("step")]


def read_recomputed(attempt: Attempt, rank: int = 0) -> list[int]:
    return [record["recomputed_layers"] for record in attempt.records("step", rank)]


def test_results_do_not_depend_on_checkpointing(context: ForkServerContext, data: Path, tmp_path: Path) -> None:
    results = []
    for value, layers in (("Always", 3), (None, 0)):
        fields = training(data, **SHORT_RUN | {"steps": 3}, activationCheckpointing=value, auxLossCoefficient=0.001)
        with job(context, tmp_path / str(value), fields) as running:
            attempt = running.start(1)
            results.append(read_results(attempt))
        assert read_recomputed(attempt) == [layers] * 3
    assert results[0] == results[1]


def with_room_for(layers: float) -> None:
    """Leave as much free memory as lets this many layers keep the activations of the largest possible pass."""

    def measure(_device: Any, env: Any, settings: Training) -> MemoryBudget:
        needed = estimate_memory(settings, env.world_size, cpu=True)
        free = int((needed.device + layers * needed.kept_layer) / USABLE_CPU_FRACTION)
        return MemoryBudget(host=2**34, host_in_use=2**34 - free)

    trainer: Any = importlib.import_module("ciuic_trainer.trainer")
    trainer.measure_available_memory = measure


def write_model(directory: Path, config: dict[str, Any]) -> None:
    import torch
    from transformers import AutoConfig, AutoModelForCausalLM

    torch.manual_seed(0)
    AutoModelForCausalLM.from_config(AutoConfig.for_model(**config, eos_token_id=1)).save_pretrained(directory)
    write_tokenizer(directory, get_template("llama3"))


def describe_uneven_job(context: ForkServerContext, directory: Path, config: dict[str, Any]) -> dict[str, Any]:
    """Rank 0 gets three rows and rank 1 one. A step has short records, a long one too, or nothing for one rank."""
    call(context, write_model, directory / "model", config)
    records = [{"messages": make_messages("q", "a" * length)} for length in (220, 90, *range(1, 12))]
    (directory / "chat.jsonl").write_text("\n".join(map(json.dumps, records)))
    return {
        "epochs": 1,
        "model": {"pretrained": str(directory / "model")},
        "data": {"path": str(directory / "chat.jsonl"), "heldOutEvery": 0},
        "sequenceLength": 256,
        "microBatchSize": 2,
        "accumulation": {"steps": 1},
        "rankWeights": {"values": [3, 1]},
        "learningRate": {"peak": 0.01, "warmupSteps": 1},
    }


@pytest.mark.parametrize("world_size", [1, 2])
@pytest.mark.suite("components")
def test_rank_with_all_weights_recomputes_what_the_largest_pass_needs(
    context: ForkServerContext, tmp_path: Path, world_size: int
) -> None:
    """With dropout, the results stay equal only if a recomputed layer draws the same random numbers."""
    fields = describe_uneven_job(context, tmp_path, LIKE_QWEN) | {"lora": {"rank": 4, "dropout": 0.1}}
    if world_size == 1:
        fields |= {"rankWeights": None, "microBatchSize": 1, "accumulation": {"steps": 4}}
    else:
        fields["deepspeed"] = {"zero_optimization": {"stage": 2}}
    patch = partial(with_room_for, 1.5)
    with job(context, tmp_path / "job", fields, world_size=world_size, memory_every=2, patch=patch) as running:
        first = running.start(1)
        expected = read_results(first)
        resumed = running.start(2, restore=CheckpointId(2, 1), patch=partial(with_room_for, 0.5))
        assert read_results(resumed) == expected[2:]
        after_error = running.start(3, has_lacked_memory=True)
        assert read_results(after_error) == expected
    counts = read_recomputed(first)
    assert (min(counts), max(counts)) == (0, LAYERS - 1) and read_recomputed(first, world_size - 1) == counts
    assert read_recomputed(after_error) == [LAYERS] * 4


@pytest.mark.parametrize("expert_parallel", [1, 2])
def test_partitioned_weights_recompute_all_or_none_with_uneven_passes(
    context: ForkServerContext, tmp_path: Path, expert_parallel: int
) -> None:
    fields = describe_uneven_job(context, tmp_path, LIKE_QWEN3_MOE) | {"expertParallel": expert_parallel}
    with job(context, tmp_path / "job", fields, memory_every=2) as running:
        tight = running.start(1, patch=partial(with_room_for, 1.5))
        expected = read_results(tight)
        resumed = running.start(2, restore=CheckpointId(2, 1), patch=partial(with_room_for, 99))
        assert read_results(resumed) == expected[2:]
        roomy = running.start(3, patch=partial(with_room_for, 99))
        assert read_results(roomy) == expected
    positions = [[len(*record["positions"]) for record in tight.records("step", rank)] for rank in (0, 1)]
    assert positions == [[3, 3, 3, 1], [1, 1, 1, 0]]
    assert read_recomputed(tight) == read_recomputed(tight, 1) == [LAYERS] * 4
    assert read_recomputed(roomy) == read_recomputed(roomy, 1) == [0] * 4


def measure_saved_bytes(settings: Training) -> int:
    """Return the size of the activations that autograd saves in the layers in one forward pass in bf16."""
    import torch
    from peft import inject_adapter_in_model

    from ciuic_trainer.data.batch import Batch
    from ciuic_trainer.kernels.varlen_attention import enable_varlen_attention
    from ciuic_trainer.model.build import build_model, build_transformers_config
    from ciuic_trainer.model.document_mask import isolate_documents
    from ciuic_trainer.model.trainable import build_peft_config, select_adapted_layers

    length = settings.get_sequence_length()
    model = build_model(build_transformers_config(settings.model, length)).bfloat16().train()
    model.activation_checkpointing_disable()
    if settings.lora is not None:
        layers = select_adapted_layers(model, settings.lora, None)
        inject_adapter_in_model(build_peft_config(settings.lora, layers), model).bfloat16()
    isolate_documents(model, 0)
    enable_varlen_attention(model, "cpu", use_kernel=False)
    model.model.norm = model.lm_head = torch.nn.Identity()
    storages = {}

    def record(tensor: torch.Tensor) -> torch.Tensor:
        storages[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage()
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(record, lambda tensor: tensor):
        model(**Batch.from_tokens(torch.arange(length + 1).unsqueeze(0) % 50).model_inputs())
    for weight in model.parameters():
        storages.pop(weight.untyped_storage().data_ptr(), None)
    return sum(storage.nbytes() for storage in storages.values())


@pytest.mark.parametrize(
    ("config", "lora", "excess"),
    [
        pytest.param(None, None, 2, id="deepseek"),
        pytest.param(LIKE_QWEN, None, 1.3, id="qwen"),
        pytest.param(LIKE_QWEN, {"rank": 64}, 1.3, id="lora"),
        pytest.param(LIKE_QWEN, {"rank": 4, "dropout": 0.1}, 1.3, id="dropout"),
        pytest.param(LIKE_QWEN3, None, 1.3, id="qwen3"),
        pytest.param(LIKE_QWEN3_MOE, None, 1.5, id="qwen3-moe"),
    ],
)
def test_estimate_covers_what_autograd_saves(
    context: ForkServerContext, config: dict[str, Any] | None, lora: dict[str, Any] | None, excess: float
) -> None:
    sizes = {"steps": 1, "microBatchSize": 1, "sequenceLength": 256, "precision": "bf16"}
    settings = Training.model_validate(sizes | {"model": {"config": config}})
    settings = settings.model_copy(update={"lora": lora and Lora.model_validate(lora)})
    saved = call(context, measure_saved_bytes, settings)
    needed = estimate_memory(settings, 2, cpu=True)
    assert saved <= needed.recomputed_layers * needed.kept_layer / (1 + KEPT_ACTIVATION_MARGIN) <= excess * saved
