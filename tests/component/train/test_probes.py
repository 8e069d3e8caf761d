"""What a device can do is found out before anything is built on it."""

from dataclasses import replace
from multiprocessing.context import ForkServerContext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from ciuic_api.accelerators import Vendor, serialize_vendor
from ciuic_api.training.model import Model
from ciuic_api.training.spec import Training
from ciuic_trainer.ipc.rank_env import RankEnv
from tests.support.processes.ranks import alone, call

pytestmark = pytest.mark.component


def meets_itself(env: RankEnv) -> int:
    import torch.distributed

    from ciuic_trainer.train.base.device import join_process_group, open_device

    join_process_group(env, open_device(env, deterministic=False))
    return int(torch.distributed.get_world_size())


@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
def test_ranks_meet_at_addresses_of_either_kind(context: ForkServerContext, tmp_path: Path, address: str) -> None:
    assert call(context, meets_itself, replace(alone(tmp_path), master_addr=address)) == 1


def plugin_is_imported(folder: Path) -> bool:
    """By opening the device, which needs none here."""
    import sys

    from ciuic_trainer.train.base.device import open_device

    (folder / "its_plugin.py").touch()
    sys.path.append(str(folder))
    row = Vendor(resource=None, backend="gloo", device="cpu", interface_env=(), plugin="its_plugin")
    open_device(replace(alone(folder), accelerator=serialize_vendor(row)), deterministic=False)
    return "its_plugin" in sys.modules


def test_the_plugin_of_a_vendor_is_imported(context: ForkServerContext, tmp_path: Path) -> None:
    assert call(context, plugin_is_imported, tmp_path)


def expert_paths() -> list[str | None]:
    """For rows of 128 bytes, and for rows of 120, which grouped_mm refuses."""
    import torch

    from ciuic_trainer.train.model.build import build_transformers_config, choose_expert_implementation

    def chosen(hidden_size: int) -> str | None:
        config = build_transformers_config(Model(hidden_size=hidden_size), 64)
        return choose_expert_implementation(config, torch.device("cpu"), torch.bfloat16)

    return [chosen(64), chosen(60)]


def test_experts_are_computed_in_the_fastest_way_that_works(context: ForkServerContext) -> None:
    assert call(context, expert_paths) == ["grouped_mm", "eager"]


def chosen(kind: str, capability: tuple[int, int], precision: str) -> tuple[str, str]:
    """What it computes in, and what is said of it."""
    import torch

    from ciuic_trainer.train.base.device import Device
    from ciuic_trainer.train.model.precision import choose_precision

    module = SimpleNamespace(get_device_capability=lambda _device: capability)
    training = Training.model_validate({"steps": 1, "precision": precision}).with_deepspeed_overrides()
    found = choose_precision(training, Device(torch.device(kind, 0), module, ""))
    return found.name, " ".join(found.warnings)


@pytest.mark.parametrize(
    ("kind", "capability", "precision", "name", "said"),
    [
        pytest.param("cuda", (7, 0), "auto", "float16", "bf16 is slow on cuda:0: it is fp16", id="Volta"),
        pytest.param("cuda", (8, 6), "auto", "bfloat16", "", id="Ampere"),
        pytest.param("cuda", (8, 6), "fp8", "bfloat16", "fp8 was asked for, which cuda:0 does not have", id="no fp8"),
        pytest.param("cuda", (8, 9), "fp8", "bfloat16, fp8", "", id="Ada"),
        pytest.param("cuda", (9, 0), "fp8", "bfloat16, fp8", "", id="Hopper"),
        pytest.param("xpu", (12, 0), "fp8", "bfloat16", "fp8 was asked for", id="another vendor's"),
        pytest.param("cpu", (9, 0), "fp8", "bfloat16", "fp8 was asked for", id="a CPU"),
        pytest.param("cpu", (9, 0), "auto", "float32", "", id="a CPU that may choose"),
    ],
)
def test_the_precision_is_what_the_device_has(
    context: ForkServerContext, kind: str, capability: tuple[int, int], precision: str, name: str, said: str
) -> None:
    found, remarks = call(context, chosen, kind, capability, precision)
    assert found == name and remarks.startswith(said) and bool(remarks) == bool(said)


def without_large_layers() -> tuple[str, tuple[str, ...]]:
    import torch

    from ciuic_trainer.train.model.linear_precision import get_effective_precision
    from ciuic_trainer.train.model.precision import PrecisionChoice

    found = get_effective_precision(PrecisionChoice(torch.bfloat16, fp8=True), torch.nn.Linear(64, 64))
    return found.name, found.warnings


def test_fp8_that_no_layer_is_large_enough_for_is_said(context: ForkServerContext) -> None:
    remark = "fp8 was asked for, and no layer of the model is large enough to be faster in it: it is bf16"
    assert call(context, without_large_layers) == ("bfloat16", (remark,))


def without_fp16() -> tuple[str, bool, tuple[str, ...]]:
    """What a training in fp16 computes in, whether DeepSpeed scales its loss, and what is said."""
    import torch

    from ciuic_trainer.train.base.device import Device
    from ciuic_trainer.train.engine_builder import build_deepspeed_config
    from ciuic_trainer.train.model.precision import choose_precision

    operators: Any = torch.ops.mkldnn
    operators._is_mkldnn_fp16_supported = lambda: False
    device = Device(torch.device("cpu"), torch.cpu, "gloo")
    training = Training.model_validate(
        {"steps": 1, "deepspeed": {"fp16": {"enabled": True}}}
    ).with_deepspeed_overrides()
    chosen = choose_precision(training, device)
    return chosen.name, build_deepspeed_config(training, chosen.dtype, device)["fp16"]["enabled"], chosen.warnings


def test_without_fp16_it_is_bf16_and_said(context: ForkServerContext) -> None:
    remark = "fp16 was asked for, which cpu does not have: it is bf16, without a loss scale"
    assert call(context, without_fp16) == ("bfloat16", False, (remark,))
