"""Tests that turning activation checkpointing off keeps the results, and needs no more memory than estimated."""

from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any

import pytest

from ciuic_api.training.memory_estimate import estimate_memory
from ciuic_api.training.spec import Training
from tests.component.train.jobs import SHORT_RUN, training
from tests.component.train.patches import after_build, as_engine
from tests.support.processes.ranks import call, job

LIKE_QWEN = {
    "model_type": "qwen2",
    "vocab_size": 256,
    "hidden_size": 128,
    "intermediate_size": 680,
    "num_hidden_layers": 4,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
}
"""Qwen2.5 has unusually wide feed-forward layers, which the estimate does not know."""


def print_recomputation() -> None:
    after_build(lambda engine: print("\nRECOMPUTES", engine.module.is_gradient_checkpointing, flush=True))


def test_results_do_not_depend_on_checkpointing(context: ForkServerContext, data: Path, tmp_path: Path) -> None:
    results = []
    for value, recomputes in (("Always", True), (None, False)):
        fields = training(data, **SHORT_RUN | {"steps": 3}, activationCheckpointing=value, auxLossCoefficient=0.001)
        with job(context, tmp_path / str(value), fields, patch=print_recomputation) as running:
            attempt = running.start(1)
            assert attempt.wait() == (0, 0), attempt.outputs()
        assert f"RECOMPUTES {recomputes}" in attempt.output(0)
        results.append([(record["loss"], record["gradient_norm"]) for record in attempt.records("step")])
    assert results[0] == results[1]


def measure_saved_bytes(settings: Training) -> int:
    """Return the size of everything that autograd saves in one forward pass in bf16, including the weights."""
    import torch

    from ciuic_trainer.data.batch import Batch
    from ciuic_trainer.kernels.varlen_attention import enable_varlen_attention
    from ciuic_trainer.model.build import build_model, build_transformers_config, compute_loss_sum
    from ciuic_trainer.model.document_mask import isolate_documents

    length = settings.get_sequence_length()
    model = build_model(build_transformers_config(settings.model, length)).bfloat16().train()
    model.activation_checkpointing_disable()
    isolate_documents(model, 0)
    enable_varlen_attention(as_engine(model), use_kernel=False)
    storages = {}

    def record(tensor: torch.Tensor) -> torch.Tensor:
        storages[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage()
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(record, lambda tensor: tensor):
        compute_loss_sum(model, Batch.from_tokens(torch.arange(length + 1).unsqueeze(0) % 50))
    return sum(storage.nbytes() for storage in storages.values())


@pytest.mark.parametrize("model", [{}, {"config": LIKE_QWEN}], ids=["deepseek", "qwen"])
def test_estimate_covers_what_autograd_saves(context: ForkServerContext, model: dict[str, Any]) -> None:
    sizes = {"steps": 1, "microBatchSize": 1, "sequenceLength": 256, "precision": "bf16"}
    settings = Training.model_validate(sizes | {"model": model, "activationCheckpointing": "Disabled"})
    saved = call(context, measure_saved_bytes, settings)
    assert saved <= estimate_memory(settings, 2, cpu=True).activations <= 2 * saved
