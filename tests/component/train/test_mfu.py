"""Tests the MFU calculation and when the device's memory cache is emptied."""

import importlib
import re
from multiprocessing.context import ForkServerContext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from ciuic_api.training.spec import Training
from ciuic_trainer.engine.device import Device
from ciuic_trainer.metrics.mfu import UsageMeter, tokens_per_second_at_peak
from tests.component.train.jobs import SHORT_RUN, training
from tests.support.processes.ranks import job

LITE = Training.model_validate({"steps": 1, "model": {"preset": "DeepSeek-V2-Lite"}, "sequenceLength": 4096})
LLAMA = {"model_type": "llama", "vocab_size": 9, "hidden_size": 8, "num_hidden_layers": 1}


def test_peak_throughput_of_v2_lite_on_8_gpus() -> None:
    actual = tokens_per_second_at_peak(LITE, 989e12, 8)
    assert actual == pytest.approx(8 * 989e12 / (6 * 2.4e9 + 6 * 27 * 16 * 320 * 4096), rel=0.05)


def test_mfu_is_omitted_if_flops_are_unknown() -> None:
    other = Training.model_validate({"steps": 1, "model": {"config": LLAMA}})
    assert tokens_per_second_at_peak(other, 989e12, 8) is None
    usage = UsageMeter(LITE, torch.bfloat16, Device(torch.device("cpu"), torch.cpu, "gloo"), 8)
    assert usage.peak_flops is None and list(usage.measure_step(1000.0)) == ["memory_bytes"]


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
