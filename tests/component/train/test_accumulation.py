"""Tests that accumulated, distributed gradients equal those of a single process on the full batch."""

import copy
import ctypes
import importlib
import itertools
import json
import os
import re
from functools import partial
from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any

import pytest

from ciuic.protocol.records import CheckpointId
from tests.component.train.jobs import training
from tests.component.train.patches import with_fp16
from tests.support.fakes.gpu_driver import install_driver, set_driver_state
from tests.support.processes.ranks import job

END_TOKEN = 0
"""A tokenizer trained by `ciuic-tokenize` uses this end token."""
BALANCE_FACTOR = 0.1
STAGES = [{"fromStep": 1, "factor": 1.5}, {"fromStep": 2, "factor": 0.5}, {"fromStep": 3, "factor": 2}]


def compare_with_one_process() -> None:
    """Make rank 0 recompute the gradient with an unsharded model before every update, and print the difference."""
    import torch
    from deepspeed.utils import safe_get_full_fp32_param, safe_get_full_grad

    from ciuic_trainer.data.batch import Batch
    from ciuic_trainer.data.sampler import SampleOrder
    from ciuic_trainer.model.build import build_model, compute_losses
    from ciuic_trainer.model.document_mask import isolate_documents
    from ciuic_trainer.model.moe_balance import compute_balance_loss
    from ciuic_trainer.model.parts import find_biased_routers
    from ciuic_trainer.step import StepClassifier, Stepper, StepResult
    from tests.support.samples import read_batch

    original = Stepper.run_step

    def run_step(self: Stepper, order: SampleOrder, cursor: int, samples: int, classify: StepClassifier) -> StepResult:
        update = self.engine.wrapped.step

        def compared() -> None:
            parameters = dict(self.engine.module.named_parameters())
            actual = {name: safe_get_full_grad(parameter) for name, parameter in parameters.items()}
            weights = {name: safe_get_full_fp32_param(parameter) for name, parameter in parameters.items()}
            if self.env.rank == 0:
                config = copy.deepcopy(self.engine.module.config)
                config._attn_implementation = "sdpa"  # The reference separates the documents with a dense mask.
                single = build_model(config)
                single.gradient_checkpointing_disable()
                isolate_documents(single, END_TOKEN)
                single.load_state_dict(weights | dict(self.engine.module.named_buffers()), strict=False)
                rows = read_batch(self.packer.split, order, cursor, samples)
                micro_steps = samples // self.samples_per_step(1)
                tokens = torch.from_numpy(rows)
                imbalances: list[torch.Tensor] = []
                for router in find_biased_routers(single).values():
                    router.register_forward_hook(
                        lambda router, _, outputs: imbalances.append(
                            compute_balance_loss(router, outputs[0], outputs[2], len(tokens)) / len(outputs[0])
                        )
                    )
                loss: Any = compute_losses(single, Batch.from_tokens(tokens)).total / tokens[:, 1:].numel()
                (loss + BALANCE_FACTOR * sum(imbalances)).backward()
                expected = {name: parameter.grad for name, parameter in single.named_parameters()}
                largest = max(float(gradient.abs().max()) for gradient in expected.values())
                difference = max(float((actual[name] - expected[name]).abs().max()) for name in expected)
                print("\nGRADIENTS", json.dumps([cursor, micro_steps, largest, difference]), flush=True)
            update()

        self.engine.wrapped.step = compared
        try:
            return original(self, order, cursor, samples, classify)
        finally:
            self.engine.wrapped.step = update

    Stepper.run_step = run_step  # type: ignore[method-assign]


def test_gradients_match_a_single_process(context: ForkServerContext, data: Path, tmp_path: Path) -> None:
    """The ranks have unequal batch sizes, and the auxiliary loss is enabled."""
    stages = {"steps": 2, "mode": "ByStep", "stages": STAGES}
    fields = training(
        data,
        steps=4,
        accumulation=stages,
        eval={"everySteps": 0},
        rankWeights={"values": [3, 1]},
        auxLossCoefficient=BALANCE_FACTOR,
    )
    with job(context, tmp_path, fields) as running:
        attempt = running.start(1, patch=compare_with_one_process)
        assert attempt.wait() == (0, 0), attempt.outputs()
    results = [json.loads(text) for text in re.findall(r"^GRADIENTS (.*)$", attempt.output(0), re.MULTILINE)]
    assert [(cursor, micro_steps) for cursor, micro_steps, _, _ in results] == [(0, 2), (16, 3), (40, 1), (48, 4)]
    assert [record["micro_steps"] for record in attempt.records("step")] == [2, 3, 1, 4]
    for *_, largest, difference in results:
        assert largest > 0.01 and difference < 1e-6


@pytest.mark.parametrize("precision", ["bf16", "fp16"])
@pytest.mark.suite("components")
def test_gradients_of_16_bits_are_summed_in_fp32(
    context: ForkServerContext, data: Path, tmp_path: Path, precision: str
) -> None:
    """Two ranks must give bitwise the same losses as one rank with two micro-steps."""
    losses = []
    for ranks in (1, 2):
        # ZeRO averages over ranks, so two ranks need half the loss scale to compute the same values.
        scale = {"loss_scale": 2**16 // ranks} if precision == "fp16" else {}
        fields = training(
            data,
            steps=4,
            deepspeed={precision: {"enabled": True, **scale}},
            accumulation={"steps": 2 // ranks},
            gradientClipping=0,
            eval={"everySteps": 0},
        )
        with job(context, tmp_path / str(ranks), fields, world_size=ranks, patch=with_fp16) as running:
            attempt = running.start(1)
            assert attempt.wait() == (0,) * ranks, attempt.outputs()
        losses.append(attempt.losses())
    assert losses[0] == losses[1]


IDLE = (40.0, 50.0)
BUSY = (90.0, 50.0)
LOW_MEMORY = (90.0, 1.0)
LOADS = {1: IDLE, 2: IDLE, 3: IDLE, 4: BUSY, 5: IDLE, 6: IDLE, 7: IDLE, 8: LOW_MEMORY}
"""Rank 0 receives these GPU load readings, by step."""


def read_loads(first_step: int) -> None:
    """Replace the Prometheus monitor on rank 0 with fixed readings."""
    trainer: Any = importlib.import_module("ciuic_trainer.trainer")
    steps = itertools.count(first_step)

    class FakeLoadMonitor:
        def __init__(self, *_arguments: object) -> None:
            pass

        def take(self) -> Any:
            return trainer.GpuLoad(*LOADS[step]) if (step := next(steps)) in LOADS else None

    trainer.LoadMonitor = FakeLoadMonitor


@pytest.mark.suite("components")
def test_dynamic_accumulation_is_consistent_across_ranks_and_restarts(
    context: ForkServerContext, data: Path, tmp_path: Path
) -> None:
    """The checkpoint is made between the second and the third idle step."""
    prometheus = {"url": "http://127.0.0.1:1", "utilization": "x", "freeMemory": "x"}
    accumulation = {"steps": 1, "mode": "Dynamic", "prometheus": prometheus, "rateScaling": "SquareRoot"}
    fields = training(data, steps=10, accumulation=accumulation, eval={"everySteps": 0})
    with job(context, tmp_path, fields, memory_every=6) as running:
        attempt = running.start(1, patch=partial(read_loads, 1))
        assert attempt.wait() == (0, 0), attempt.outputs()
        resumed = running.start(2, restore=CheckpointId(6, 1), patch=partial(read_loads, 7))
        assert resumed.wait() == (0, 0), resumed.outputs()
    for rank in range(2):
        counts = [record["micro_steps"] for record in attempt.records("step", rank)]
        assert counts == [1, 1, 1, 2, 2, 2, 2, 4, 2, 2]
        assert [record["micro_steps"] for record in resumed.records("step", rank)] == counts[6:]
    assert resumed.losses() == {step: loss for step, loss in attempt.losses().items() if step > 6}
    assert [record["micro_steps"] for record in attempt.records("accumulation")] == [2, 4, 2]


def use_fake_gpus(driver: Path, environment: dict[str, str]) -> None:
    """Give each rank a GPU of the fake NVML library, and poll it often."""
    os.environ.update(environment)
    pynvml: Any = importlib.import_module("pynvml")
    pynvml.nvmlLib = ctypes.CDLL(str(driver / "libnvidia-ml.so.1"))
    device: Any = importlib.import_module("ciuic_trainer.engine.device")
    device.Device.get_nvml_uuid = lambda _self: f"GPU-{os.environ['RANK']}"
    trainer: Any = importlib.import_module("ciuic_trainer.trainer")
    trainer.LoadMonitor = partial(trainer.LoadMonitor, poll_seconds=0.005)


@pytest.mark.suite("components")
def test_dynamic_accumulation_averages_the_gpus_of_all_ranks(
    context: ForkServerContext, data: Path, tmp_path: Path
) -> None:
    install_driver(tmp_path)
    patch = partial(use_fake_gpus, tmp_path, set_driver_state(tmp_path, "0 0", "idle 0"))
    fields = training(data, steps=6, accumulation={"steps": 1, "mode": "Dynamic"}, eval={"everySteps": 0})
    with job(context, tmp_path, fields) as running:
        attempt = running.start(1, patch=patch)
        assert attempt.wait() == (0, 0), attempt.outputs()
    for rank in range(2):
        change = attempt.records("accumulation", rank)[0]
        assert (change["micro_steps"], change["utilization_percent"], change["free_memory_percent"]) == (2, 48.5, 96.25)
