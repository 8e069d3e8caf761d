"""Tests cross-rank consistency checks and deterministic training."""

import os
import sys
from functools import partial
from multiprocessing.context import ForkServerContext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.component.train.jobs import training
from tests.support.processes.ranks import call, job
from tests.support.workloads.injections import DRIFTING_BUFFER, inject_at_steps


def describe_mismatches(*cases: dict[str, list[int]]) -> list[str | None]:
    from ciuic_trainer.checkpoints.manager import describe_mismatch

    return [describe_mismatch(case) for case in cases]


def test_mismatch_names_the_minority_ranks(context: ForkServerContext) -> None:
    cases: list[dict[str, list[int]]] = [
        {"a": [1, 1, 1]},
        {"a": [1, 1], "b": [7, 8]},
        {"a": [5, 4, 4, 4]},
        {"a": [1, 2, 2, 1]},
    ]
    assert call(context, describe_mismatches, *cases) == [
        None,
        "rank 1 of 2 has a different b than rank 0",
        "rank 0 of 4 has a different a than rank 1",
        "rank 1, 2 of 4 has a different a than rank 0",
    ]


def test_mismatch_fails_the_attempt_before_a_checkpoint_is_written(
    context: ForkServerContext, data: Path, tmp_path: Path
) -> None:
    with job(context, tmp_path, training(data, steps=9), memory_every=4) as running:
        attempt = running.start(1, patch=partial(inject_at_steps, {3: "buffer"}))
        assert attempt.wait() == (1, 1), attempt.outputs()
        for rank in (0, 1):
            assert f"step 4: rank 1 of 2 has a different buffer.{DRIFTING_BUFFER} than rank 0" in attempt.output(rank)
            assert running.list_snapshots(rank) == []


@pytest.mark.parametrize("world_size", [1, 3])
@pytest.mark.suite("components")
def test_every_world_size_starts_with_the_same_model_and_samples(
    context: ForkServerContext, data: Path, tmp_path: Path, world_size: int
) -> None:
    """The first step always has twelve samples, so the mean loss differs only by summation order."""
    starts = []
    for size in (2, world_size):
        fields = training(data, steps=1, microBatchSize=12 // size, accumulation={"steps": 1}, eval={"everySteps": 0})
        with job(context, tmp_path / str(size), fields, world_size=size) as running:
            attempt = running.start(1)
            assert attempt.wait() == (0,) * size, attempt.outputs()
            (start,) = attempt.records("start")
            starts.append((start["parameters_digest"], attempt.losses()[1]))
    assert starts[0][0] == starts[1][0]
    assert starts[0][1] == pytest.approx(starts[1][1], abs=1e-5)


def read_deterministic_settings() -> dict[str, Any]:
    import torch

    from ciuic_trainer.rank_setup import DETERMINISTIC_ENV, make_deterministic

    os.environ["NCCL_ALGO"] = "Tree"
    make_deterministic()
    values: dict[str, Any] = {name: os.environ[name] for name in DETERMINISTIC_ENV}
    return values | {"torch": torch.are_deterministic_algorithms_enabled()}


def test_deterministic_mode_keeps_existing_environment_values(context: ForkServerContext) -> None:
    assert call(context, read_deterministic_settings) == {
        "CUBLAS_WORKSPACE_CONFIG": ":4096:8",
        "NCCL_ALGO": "Tree",
        "HCCL_DETERMINISTIC": "true",
        "torch": True,
    }


def with_two_threads() -> None:
    os.environ["OMP_NUM_THREADS"] = "2"


@pytest.mark.suite("components")
def test_deterministic_training_is_reproducible(context: ForkServerContext, data: Path, tmp_path: Path) -> None:
    """Otherwise two threads add the gradients of a token's four experts in any order."""
    short_run: dict[str, Any] = {
        "steps": 3,
        "accumulation": {"steps": 1},
        "eval": {"everySteps": 0},
    }
    fields = training(
        data, deterministic=True, model={"preset": "Tiny", "config": {"num_experts_per_tok": 4}}, **short_run
    )
    runs = []
    for name in ("one", "other"):
        with job(context, tmp_path / name, fields, patch=with_two_threads) as running:
            attempt = running.start(1)
            assert attempt.wait() == (0, 0), attempt.outputs()
        runs.append([(record["loss"], record["gradient_norm"]) for record in attempt.records("step")])
    assert runs[0] == runs[1] and len(runs[0]) == 3


def with_a_gpu() -> None:
    """Fake a GPU, print whether deterministic algorithms are enabled, and exit."""
    import torch

    def print_and_exit(_rank: int) -> None:
        print("\nDETERMINISTIC", torch.are_deterministic_algorithms_enabled(), flush=True)
        sys.exit()

    module = SimpleNamespace(is_available=lambda: True, set_device=print_and_exit)
    torch.get_device_module = lambda _device: module  # type: ignore[assignment]


@pytest.mark.parametrize("deterministic", [True, False])
def test_gpu_determinism_follows_the_spec(
    context: ForkServerContext, data: Path, tmp_path: Path, deterministic: bool
) -> None:
    fields = training(data, deterministic=deterministic)
    with job(context, tmp_path, fields, world_size=1) as running:
        attempt = running.start(1, patch=with_a_gpu, accelerator="nvidia")
        assert attempt.wait() == (0,), attempt.outputs()
    assert f"\nDETERMINISTIC {deterministic}\n" in attempt.output(0)
