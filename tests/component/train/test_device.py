"""Tests device setup and the detection of device capabilities."""

from dataclasses import replace
from multiprocessing.context import ForkServerContext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from ciuic.ipc.rank_env import RankEnv
from ciuic.protocol.accelerators import Vendor, serialize_vendor
from ciuic_api.training.model import Model
from ciuic_api.training.spec import Training
from tests.support.processes.ranks import call, single_rank_env


def join_single_rank_group(env: RankEnv) -> int:
    import torch.distributed

    from ciuic_trainer.rank_setup import join_process_group, open_device

    join_process_group(env, open_device(env, deterministic=False))
    return int(torch.distributed.get_world_size())


@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
def test_rendezvous_supports_ipv4_and_ipv6(context: ForkServerContext, tmp_path: Path, address: str) -> None:
    assert call(context, join_single_rank_group, replace(single_rank_env(tmp_path), master_addr=address)) == 1


def plugin_is_imported(directory: Path) -> bool:
    """Open a device with a fake vendor plugin, and return whether the plugin was imported."""
    import sys

    from ciuic_trainer.rank_setup import open_device

    (directory / "its_plugin.py").touch()
    sys.path.append(str(directory))
    vendor = Vendor(resource=None, backend="gloo", device="cpu", interface_env=(), plugin="its_plugin")
    open_device(replace(single_rank_env(directory), accelerator=serialize_vendor(vendor)), deterministic=False)
    return "its_plugin" in sys.modules


def test_the_plugin_of_a_vendor_is_imported(context: ForkServerContext, tmp_path: Path) -> None:
    assert call(context, plugin_is_imported, tmp_path)


def choose_implementations() -> list[str | None]:
    """Return the expert implementation for 128-byte rows, and for 120-byte rows, which grouped_mm rejects."""
    import torch

    from ciuic_trainer.model.build import build_transformers_config, choose_expert_implementation

    def choose(hidden_size: int) -> str | None:
        config = build_transformers_config(
            Model.model_validate({"preset": "Tiny", "config": {"hidden_size": hidden_size}}), 64
        )
        return choose_expert_implementation(config, torch.device("cpu"), torch.bfloat16)

    return [choose(64), choose(60)]


def test_fastest_working_expert_implementation_is_chosen(context: ForkServerContext) -> None:
    assert call(context, choose_implementations) == ["grouped_mm", "eager"]


def choose_with_faulty_kernel() -> str | None:
    """Return the expert implementation if grouped_mm gives a gradient to experts without tokens."""
    import torch
    from transformers.integrations.moe import ALL_EXPERTS_FUNCTIONS

    from ciuic_trainer.model.build import build_transformers_config, choose_expert_implementation

    run_experts = ALL_EXPERTS_FUNCTIONS["grouped_mm"]

    def run_faulty_experts(experts: Any, *arguments: Any) -> Any:
        experts.down_proj.register_hook(lambda gradient: gradient.masked_fill(gradient == 0, 1))
        return run_experts(experts, *arguments)

    ALL_EXPERTS_FUNCTIONS["grouped_mm"] = run_faulty_experts
    config = build_transformers_config(Model.model_validate({"preset": "Tiny"}), 64)
    return choose_expert_implementation(config, torch.device("cpu"), torch.bfloat16)


def test_expert_without_tokens_must_get_no_gradient(context: ForkServerContext) -> None:
    assert call(context, choose_with_faulty_kernel) == "eager"


def choose_for_device(kind: str, capability: tuple[int, int], precision: str) -> tuple[str, str]:
    """Return the precision and warnings for a fake device."""
    import torch

    from ciuic_trainer.engine.device import Device
    from ciuic_trainer.model.precision import choose_precision

    module = SimpleNamespace(get_device_capability=lambda _device: capability)
    training = Training.model_validate({"steps": 1, "precision": precision}).resolve(2)
    choice = choose_precision(training, Device(torch.device(kind, 0), module, ""))
    return choice.name, " ".join(choice.warnings)


@pytest.mark.parametrize(
    ("kind", "capability", "precision", "name", "warning"),
    [
        pytest.param(
            "cuda",
            (7, 0),
            "Auto",
            "float16",
            "Using fp16 with loss scaling instead of bf16, which is slow on cuda:0",
            id="Volta",
        ),
        pytest.param("cuda", (8, 6), "Auto", "bfloat16", "", id="Ampere"),
        pytest.param(
            "cuda", (8, 6), "fp8", "bfloat16", "Using bf16 instead of fp8, which cuda:0 does not support", id="no fp8"
        ),
        pytest.param("cuda", (8, 9), "fp8", "bfloat16, fp8", "", id="Ada"),
        pytest.param("cuda", (9, 0), "fp8", "bfloat16, fp8", "", id="Hopper"),
        pytest.param("xpu", (12, 0), "fp8", "bfloat16", "Using bf16 instead of fp8", id="another vendor"),
        pytest.param("cpu", (9, 0), "fp8", "bfloat16", "Using bf16 instead of fp8", id="a CPU"),
        pytest.param("cpu", (9, 0), "Auto", "float32", "", id="Auto on a CPU"),
    ],
)
def test_precision_depends_on_device_capability(
    context: ForkServerContext, kind: str, capability: tuple[int, int], precision: str, name: str, warning: str
) -> None:
    choice, warnings = call(context, choose_for_device, kind, capability, precision)
    assert choice == name and warnings.startswith(warning) and bool(warnings) == bool(warning)


def without_large_layers() -> tuple[str, tuple[str, ...]]:
    import torch

    from ciuic_trainer.model.precision import PrecisionChoice, get_effective_precision

    choice = get_effective_precision(PrecisionChoice(torch.bfloat16, fp8=True), torch.nn.Linear(64, 64))
    return choice.name, choice.warnings


def test_fp8_without_large_layers_falls_back_with_a_warning(context: ForkServerContext) -> None:
    warning = "Using bf16 instead of fp8, because no layer of the model is large enough to be faster in fp8."
    assert call(context, without_large_layers) == ("bfloat16", (warning,))


def without_fp16() -> tuple[str, bool, tuple[str, ...]]:
    """Request fp16 on a CPU without it. Return the precision, whether loss scaling is enabled, and the warnings."""
    import torch

    from ciuic_trainer.engine.device import Device
    from ciuic_trainer.engine.zero3.config import build_deepspeed_config
    from ciuic_trainer.model.precision import choose_precision

    operators: Any = torch.ops.mkldnn
    operators._is_mkldnn_fp16_supported = lambda: False
    device = Device(torch.device("cpu"), torch.cpu, "gloo")
    training = Training.model_validate({"steps": 1, "deepspeed": {"fp16": {"enabled": True}}}).resolve(2)
    chosen = choose_precision(training, device)
    return chosen.name, build_deepspeed_config(training, chosen.dtype, device, 1)["fp16"]["enabled"], chosen.warnings


def test_unsupported_fp16_falls_back_with_a_warning(context: ForkServerContext) -> None:
    warning = "Using bf16 without loss scaling instead of fp16, which cpu does not support."
    assert call(context, without_fp16) == ("bfloat16", False, (warning,))
