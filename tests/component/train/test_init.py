"""Tests that all ranks reject a wrongly initialized model before training."""

import importlib
import os
import re
from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from tests.component.train.jobs import training
from tests.support.processes.ranks import job

EXPERTS = "model.layers.1.mlp.experts.gate_up_proj"
NORM_SCALE = "model.norm.weight"
FAULTS: tuple[tuple[str, Any, str], ...] = (
    (EXPERTS, lambda values: values[:1].fill_(float("nan")), "1 values not finite"),
    (EXPERTS, lambda values: values.mul_(2), "expected mean 0, standard deviation 0.02"),
    (EXPERTS, lambda values: values.zero_(), "expected mean 0, standard deviation 0.02"),
    (NORM_SCALE, lambda values: values.mul_(2), "expected mean 1, standard deviation 0"),
)
"""Each fault has a parameter name, a corruption of rank 1's partition and the expected error text."""


def inject_init_faults() -> None:
    """Apply each fault in turn and print a REFUSED line with its error. The last fault remains in the model."""
    engine: Any = importlib.import_module("ciuic_trainer.engine_builder")
    initialize = engine.initialize_weights

    def initialize_and_corrupt(model: Any, seed: int, *, fresh: bool) -> None:
        import torch.distributed

        from ciuic_trainer.errors import TrainerError

        for name, corrupt, _ in FAULTS:
            initialize(model, seed, fresh=fresh)
            if torch.distributed.get_rank() == 1:
                corrupt(model.get_parameter(name).ds_tensor.data)
            try:
                engine.verify_initialization(model, torch.device("cpu"), torch.float32)
            except TrainerError as error:
                print(f"\nREFUSED {error}", flush=True)

    engine.initialize_weights = initialize_and_corrupt


def test_each_fault_is_found_by_all_ranks(context: ForkServerContext, data: Path, tmp_path: Path) -> None:
    with job(context, tmp_path, training(data, steps=1), patch=inject_init_faults) as running:
        attempt = running.start(1)
        assert attempt.wait() == (1, 1), attempt.outputs()
    for rank in (0, 1):
        errors = re.findall(r"^REFUSED initialization of (\S+) failed: (.*)$", attempt.output(rank), re.MULTILINE)
        assert [name for name, _ in errors] == [name for name, _, _ in FAULTS]
        assert all(expected in error_text for (_, error_text), (_, _, expected) in zip(errors, FAULTS, strict=True)), (
            errors
        )


def round_differently_on_rank_1() -> None:
    engine: Any = importlib.import_module("ciuic_trainer.engine_builder")
    reset = engine.reset_buffers

    def reset_buffers(model: Any, device: Any) -> None:
        reset(model, device)
        if os.environ["RANK"] == "1":
            for buffer in model.buffers():
                buffer.add_(1e-3)

    engine.reset_buffers = reset_buffers


def print_buffers() -> None:
    """Print a BUFFERS line with the sum of each buffer before training."""
    trainer: Any = importlib.import_module("ciuic_trainer.trainer")
    build = trainer.build_engine

    def build_engine(*arguments: Any) -> Any:
        import torch.distributed

        with (
            patch.object(torch.distributed, "broadcast", wraps=torch.distributed.broadcast) as broadcast,
            patch.object(torch.nn.init, "kaiming_uniform_") as draw,
        ):
            engine = build(*arguments)
        tensors: list[Any] = [call.args[0] if call.args else call.kwargs["tensor"] for call in broadcast.call_args_list]
        assert {tensor.dim() for tensor in tensors} == {1}, "no matrix is broadcast"
        assert not draw.called, "no matrix is drawn in full"
        print("\nBUFFERS", [float(buffer.sum()) for buffer in engine.module.buffers()], flush=True)
        return engine

    trainer.build_engine = build_engine
    round_differently_on_rank_1()


@pytest.mark.suite("components")
def test_buffers_but_no_matrices_are_broadcast_from_rank_0(
    context: ForkServerContext, data: Path, tmp_path: Path
) -> None:
    with job(context, tmp_path, training(data, steps=1), patch=print_buffers) as running:
        attempt = running.start(1)
        assert attempt.wait() == (0, 0), attempt.outputs()
    first, second = (re.findall(r"^BUFFERS \[.+\]$", attempt.output(rank), re.MULTILINE) for rank in (0, 1))
    assert len(first) == 1 and first == second
