"""Tests that common DeepSpeed configurations take effect, train and resume bitwise exactly."""

import importlib
import json
import re
import tempfile
from collections.abc import Callable
from functools import partial
from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_api.training.deepspeed_schema import SPELLINGS
from ciuic_api.training.memory_estimate import estimate_memory
from ciuic_api.training.spec import Training
from tests.component.train.jobs import MIDDLE, SHORT_RUN, STEPS, training
from tests.component.train.patches import after_build, with_fp8, with_fp16
from tests.support.deepspeed_configs import AUTO_STAGE_3, FP8_BLOCK, FP16_BLOCK, SHORT_NAMES
from tests.support.processes.ranks import Attempt, call, job
from tests.support.workloads.injections import POISONED_PARAMETER, inject_at_steps, print_clipped_norms
from tools.deepspeed_schema import list_spellings

DISK = {"device": "nvme", "nvme_path": tempfile.gettempdir()}


def print_engine() -> None:
    """Print an ENGINE line with DeepSpeed's effective configuration."""

    def inspect_engine(adapter: Any) -> None:
        from deepspeed.utils import z3_leaf_module

        engine = adapter.wrapped

        def offload_device(offload: Any) -> str | None:
            return str(getattr(offload.device, "value", offload.device)) if offload else None

        zero = engine._config.zero_config
        optimizer = engine.optimizer
        files = re.findall(
            rf"^(\w+)-(\w+) rw-s .* {tempfile.gettempdir()}/\S+ \(deleted\)$", read_memory_maps(), re.MULTILINE
        )
        print(
            "\nENGINE",
            json.dumps(
                {
                    "stage": int(zero.stage),
                    "fp16": engine.fp16_enabled(),
                    "bf16": engine.bfloat16_enabled(),
                    "loss_scale": scale_settings(optimizer.loss_scaler),
                    "offload_param": offload_device(zero.offload_param),
                    "offload_optimizer": offload_device(zero.offload_optimizer),
                    "overlap_comm": zero.overlap_comm,
                    "contiguous_gradients": zero.contiguous_gradients,
                    "reduce_bucket_size": zero.reduce_bucket_size,
                    "prefetch_bucket_size": zero.prefetch_bucket_size,
                    "kept_gathered": len(optimizer.persistent_parameters),
                    "gathered_as_one": [n for n, module in engine.module.named_modules() if z3_leaf_module(module)],
                    "communication": str(optimizer.communication_data_type),
                    "steps_per_print": engine.steps_per_print(),
                    "bytes_on_disk": sum(int(end, 16) - int(start, 16) for start, end in files),
                }
            ),
            flush=True,
        )

    after_build(inspect_engine)


def read_memory_maps() -> str:
    return Path("/proc/self/maps").read_text()


def scale_settings(scaler: Any) -> dict[str, float]:
    """Return the settings of a DeepSpeed loss scaler. A static scaler has only the scale."""
    names = ("cur_scale", "scale_window", "delayed_shift", "min_scale")
    return {name: getattr(scaler, name) for name in names if hasattr(scaler, name)}


def read_engine_config(attempt: Attempt) -> dict[str, Any]:
    """Parse the ENGINE line from the output of rank 0."""
    config: dict[str, Any] = json.loads(re.findall(r"^ENGINE (.*)$", attempt.output(0), re.MULTILINE)[0])
    return config


@pytest.mark.parametrize(
    ("block", "facts", "warning", "device"),
    [
        pytest.param(
            FP8_BLOCK,
            {"stage": 3, "fp16": False, "bf16": True, "offload_param": "cpu", "offload_optimizer": None},
            "Using bf16 instead of fp8, which cpu does not support",
            with_fp16,
            id="fp8 with parameter offload, on a device without it",
            marks=pytest.mark.suite("components"),
        ),
        pytest.param(
            FP8_BLOCK,
            {"stage": 3, "fp16": False, "bf16": True, "offload_param": "cpu", "offload_optimizer": None},
            "",
            with_fp8,
            id="fp8 with parameter offload",
            marks=pytest.mark.suite("components"),
        ),
        pytest.param(
            FP16_BLOCK,
            {"stage": 3, "fp16": True, "bf16": False, "offload_param": None, "offload_optimizer": "cpu"}
            | {"loss_scale": {"cur_scale": 2**16, "scale_window": 1000, "delayed_shift": 2, "min_scale": 1}}
            | {"overlap_comm": True, "contiguous_gradients": True, "steps_per_print": 2000}
            | {"reduce_bucket_size": 500_000_000, "prefetch_bucket_size": 500_000_000},
            "",
            with_fp16,
            id="fp16 with optimizer offload",
        ),
        pytest.param(
            {"zero_optimization": {"offload_param": DISK, "offload_optimizer": DISK}, "wall_clock_breakdown": True},
            {"offload_param": "cpu", "offload_optimizer": "cpu"},
            "",
            with_fp16,
            id="offload to a disk",
            marks=pytest.mark.suite("components"),
        ),
        pytest.param(
            AUTO_STAGE_3 | {"communication_data_type": "bf16", "bf16": {"enabled": True}},
            {"reduce_bucket_size": 64 * 64, "prefetch_bucket_size": 3686, "communication": "torch.bfloat16"},
            "",
            with_fp16,
            id="auto values with bf16 reduction",
            marks=pytest.mark.suite("components"),
        ),
        pytest.param(
            SHORT_NAMES,
            {"prefetch_bucket_size": 3686},
            "",
            with_fp16,
            id="short names and a subgroup for each parameter",
            marks=pytest.mark.suite("components"),
        ),
    ],
)
def test_configuration_trains_and_resumes_exactly(
    context: ForkServerContext,
    data: Path,
    tmp_path: Path,
    block: dict[str, Any],
    facts: dict[str, Any],
    warning: str,
    device: Callable[..., None],
) -> None:
    fields = training(data, deepspeed=block, **SHORT_RUN)
    with job(context, tmp_path, fields, memory_every=MIDDLE, patch=device) as running:
        attempt = running.start(1, patch=partial(device, print_engine))
        assert attempt.wait() == (0, 0), attempt.outputs()
        resumed = running.start(2, restore=CheckpointId(MIDDLE, 1))
        assert resumed.wait() == (0, 0), resumed.outputs()
    (start,) = attempt.records("start")
    assert ("fp8" in start["precision"]) == (device is with_fp8)
    config = read_engine_config(attempt)
    assert config == config | facts
    assert config["gathered_as_one"] == [f"model.layers.{number}" for number in range(3)]
    assert (config["kept_gathered"] > 0) == ("stage3_param_persistence_threshold" in block["zero_optimization"])
    assert [record["message"].startswith(warning) for record in attempt.records("warning")] == [True] * bool(warning)
    needed = estimate_memory(running.training.resolve(2), 2, cpu=True)
    assert config["bytes_on_disk"] == pytest.approx(needed.on_disk, rel=0.05)
    losses = attempt.losses()
    assert losses[1] - losses[STEPS] > 0.1
    assert resumed.losses() == {step: loss for step, loss in losses.items() if step > MIDDLE}
    assert attempt.records("guard") == []


def print_collectives() -> None:
    """Print a line for each reduce-scatter and all-gather, with the size of its group."""
    comm: Any = importlib.import_module("deepspeed.comm")

    def wrap(name: str, original: Any) -> Any:
        def collective(*arguments: Any, group: Any = None, **options: Any) -> Any:
            print(f"\n{name} {comm.get_world_size(group)}", flush=True)
            return original(*arguments, group=group, **options)

        return collective

    comm.reduce_scatter_fn = wrap("REDUCE", comm.reduce_scatter_fn)
    comm.allgather_fn = wrap("GATHER", comm.allgather_fn)


@pytest.mark.suite("components")
def test_communication_settings_change_the_collectives(context: ForkServerContext, data: Path, tmp_path: Path) -> None:
    """Stage 1 reduces once per step. hpZ gathers within its groups, and must not reuse weights from before a
    restore."""
    attempts = {}
    for name, zero in {"plain": {}, "stage 1": {"stage": 1}, "hpZ": {"zero_hpz_partition_size": 2}}.items():
        zero = zero | {"stage3_max_reuse_distance": 0} if name == "hpZ" else zero
        ranks, samples = (4, 1) if name == "hpZ" else (2, 2)
        changes = {"steps": 3, "accumulation": {"steps": 3}, "microBatchSize": samples, "sequenceLength": 16}
        fields = training(data, deepspeed={"zero_optimization": zero}, **SHORT_RUN | changes)
        with job(context, tmp_path / name, fields, world_size=ranks, memory_every=2) as running:
            attempt = attempts[name] = running.start(1, patch=print_collectives)
            assert attempt.wait() == (0,) * ranks, attempt.outputs()
            if zero:
                resumed = running.start(2, restore=CheckpointId(2, 1))
                assert resumed.wait() == (0,) * ranks, resumed.outputs()
                assert resumed.losses() == {3: attempt.losses()[3]}
    assert attempts["plain"].output(0).count("REDUCE") == 3 * attempts["stage 1"].output(0).count("REDUCE") > 0
    assert attempts["hpZ"].output(0).count("GATHER 2") > 4 * attempts["hpZ"].output(0).count("GATHER 4") > 0


def run_deepspeed_scheduler(kind: str, params: dict[str, Any], steps: int) -> list[float]:
    """Return the learning rate of each step, as DeepSpeed's engine would apply it."""
    import torch
    from deepspeed.runtime import lr_schedules

    optimizer = torch.optim.SGD([torch.zeros(1)], lr=0.5)
    scheduler = getattr(lr_schedules, kind)(optimizer, **params)
    rates = []
    for _ in range(steps):
        rates.append(optimizer.param_groups[0]["lr"])
        scheduler.step()
    return rates


@pytest.mark.parametrize(
    ("kind", "params"),
    [
        ("WarmupLR", {"warmup_num_steps": 7}),
        ("WarmupLR", {"warmup_num_steps": 1, "warmup_min_lr": 0.1, "warmup_max_lr": 0.3}),
        ("WarmupDecayLR", {"warmup_num_steps": 5, "total_num_steps": 25, "warmup_max_lr": 0.3, "warmup_min_lr": 0.1}),
        (
            "WarmupCosineLR",
            {"warmup_num_steps": 5, "total_num_steps": 25, "warmup_type": "linear", "warmup_min_ratio": 0.1},
        ),
    ],
)
def test_learning_rates_equal_those_of_deepspeed(context: ForkServerContext, kind: str, params: dict[str, Any]) -> None:
    config = {"optimizer": {"params": {"lr": 0.5}}, "scheduler": {"type": kind, "params": params}}
    fields = Training.model_validate({"steps": 30, "deepspeed": config}).resolve(1)
    rates = [fields.compute_learning_rate(step, fields.learning_rate.warmup_steps or 0) for step in range(1, 31)]
    assert rates == pytest.approx(call(context, run_deepspeed_scheduler, kind, params, 30), rel=1e-12)


def build_default_blocks() -> dict[str, Any]:
    """Return a configuration that spells out every key of DeepSpeed's ZeRO and precision blocks."""
    from deepspeed.runtime.precision_config import DeepSpeedBF16Config, DeepSpeedFP16Config
    from deepspeed.runtime.zero.config import DeepSpeedZeroConfig

    zero = DeepSpeedZeroConfig(stage=3, offload_param={}, offload_optimizer={}, stage3_model_persistence_threshold=1)
    blocks = {"zero_optimization": zero, "fp16": DeepSpeedFP16Config(), "bf16": DeepSpeedBF16Config()}
    return {name: block.model_dump(mode="json", by_alias=True) for name, block in blocks.items()}


def test_every_key_of_the_installed_deepspeed_is_known(context: ForkServerContext) -> None:
    fields = Training.model_validate({"steps": 1, "deepspeed": call(context, build_default_blocks)})
    assert call(context, list_spellings) == SPELLINGS, "run python -m tools.deepspeed_schema"
    assert fields.deepspeed_config().errors == ()


def build_scaler_settings(fp16: dict[str, float]) -> dict[str, float]:
    """Return the settings of the loss scaler that DeepSpeed builds from an fp16 configuration."""
    import torch
    from deepspeed.runtime.fp16.loss_scaler import CreateLossScaler
    from deepspeed.runtime.precision_config import DeepSpeedFP16Config

    from ciuic_trainer.engine.device import Device
    from ciuic_trainer.engine.zero3.config import build_deepspeed_config

    fields = Training.model_validate({"steps": 1, "deepspeed": {"fp16": {"enabled": True, **fp16}}}).resolve(2)
    deepspeed_config = build_deepspeed_config(fields, torch.float16, Device(torch.device("cpu"), torch.cpu, "gloo"), 2)
    assert not deepspeed_config["bf16"]["enabled"]
    config = DeepSpeedFP16Config(**deepspeed_config["fp16"])
    assert config.enabled
    return scale_settings(
        CreateLossScaler(torch.half, config.loss_scale, config.loss_scale == 0, config.dynamic_loss_scale_args())
    )


def test_loss_scale_settings_are_applied(context: ForkServerContext) -> None:
    """This covers both dynamic and static loss scaling."""
    dynamic = {
        "loss_scale": 0,
        "initial_scale_power": 12,
        "loss_scale_window": 500,
        "hysteresis": 3,
        "min_loss_scale": 4,
    }
    expected = {"cur_scale": 2.0**12, "scale_window": 500, "delayed_shift": 3, "min_scale": 4}
    assert call(context, build_scaler_settings, dynamic) == expected
    assert call(context, build_scaler_settings, {"loss_scale": 128}) == {"cur_scale": 128}


def scales_after_a_change() -> list[float]:
    """Return the loss scale after resuming, for every pair of dynamic fp16, bf16 and static fp16."""
    import torch
    from deepspeed.runtime.fp16.loss_scaler import CreateLossScaler

    from ciuic_trainer.engine.zero3.engine import get_scaler_state, set_scaler_state

    def scalers(power: int) -> list[Any]:
        config = {"init_scale": 2.0**power, "scale_window": 9, "min_scale": 1, "delayed_shift": 2}
        dynamic = CreateLossScaler(torch.half, 0, True, config | {"consecutive_hysteresis": False})
        return [
            dynamic,
            CreateLossScaler(torch.bfloat16, 0, False, None),
            CreateLossScaler(torch.half, power, False, None),
        ]

    scales = []
    for before in scalers(7):
        for after in scalers(16):
            set_scaler_state(after, get_scaler_state(before))
            scales.append(float(after.loss_scale))
    return scales


def test_a_changed_precision_has_its_own_loss_scale(context: ForkServerContext) -> None:
    others = [2.0**16, 1.0, 16.0]
    assert call(context, scales_after_a_change) == [2.0**7, 1.0, 16.0, *others, *others]


@pytest.mark.suite("components")
def test_overflow_lowers_the_scale_without_triggering_the_guards(
    context: ForkServerContext, data: Path, tmp_path: Path
) -> None:
    scale = {"hysteresis": 1, "loss_scale_window": 4, "initial_scale_power": 24, "min_loss_scale": 2}
    fields = training(data, deepspeed={"fp16": {"enabled": True, **scale}}, **SHORT_RUN)
    with job(context, tmp_path, fields, memory_every=2, patch=with_fp16) as running:
        attempt = running.start(1, patch=partial(with_fp16, print_engine))
        assert attempt.wait() == (0, 0), attempt.outputs()
        expected = {"cur_scale": 2**24, "scale_window": 4, "delayed_shift": 1, "min_scale": 2}
        assert read_engine_config(attempt)["loss_scale"] == expected
        applied = [record["applied"] for record in attempt.records("step")]
        assert not applied[0] and True in applied
        assert "SKIPPED: Overflow" in attempt.output(0) and attempt.records("guard") == []
        middle = min(snapshot.checkpoint for snapshot in running.list_snapshots(0))
        resumed = running.start(2, restore=middle)
        assert resumed.wait() == (0, 0), resumed.outputs()
    records = {record["step"]: (record["loss"], record["applied"]) for record in attempt.records("step")}
    resumed_records = {record["step"]: (record["loss"], record["applied"]) for record in resumed.records("step")}
    assert resumed_records.items() <= records.items() and {applied for _, applied in resumed_records.values()} == {
        True,
        False,
    }


@pytest.mark.suite("components")
def test_loss_scale_increase_does_not_halve_gradients(context: ForkServerContext, data: Path, tmp_path: Path) -> None:
    """By default, DeepSpeed raises the scale before it unscales the gradients."""
    scale = {"hysteresis": 1, "loss_scale_window": 2, "initial_scale_power": 4}
    fields = training(data, gradientClipping=0, deepspeed={"fp16": {"enabled": True, **scale}}, **SHORT_RUN)
    with job(context, tmp_path, fields, patch=with_fp16) as running:
        attempt = running.start(1, patch=partial(with_fp16, print_clipped_norms))
        assert attempt.wait() == (0, 0), attempt.outputs()
    norms = [record["gradient_norm"] for record in attempt.records("step") if record["applied"]]
    used = [float(text) for text in re.findall(r"^CLIPPED (\S+)$", attempt.output(0), re.MULTILINE)]
    assert len(norms) > 4 and used == pytest.approx(norms, rel=1e-3)


@pytest.mark.parametrize(
    ("scale", "final_scale"),
    [({"loss_scale": 128}, 128), ({"initial_scale_power": 2, "min_loss_scale": 2, "hysteresis": 1}, 2)],
    ids=["a fixed scale", "the minimum scale"],
)
@pytest.mark.suite("components")
def test_overflows_at_the_lowest_scale_are_bad_steps(
    context: ForkServerContext, data: Path, tmp_path: Path, scale: dict[str, float], final_scale: int
) -> None:
    """Otherwise every step would be skipped, and the job would succeed with its initial weights."""
    fields = training(data, deepspeed={"fp16": {"enabled": True, **scale}}, **SHORT_RUN)
    faults = dict.fromkeys(range(3, STEPS + 1), "gradient")
    with job(context, tmp_path, fields, patch=with_fp16) as running:
        attempt = running.start(1, patch=partial(with_fp16, partial(inject_at_steps, faults)))
        assert attempt.wait() == (1, 1), attempt.outputs()
    bad = [(record["step"], record["verdict"]) for record in attempt.records("guard")]
    first = 3 if "loss_scale" in scale else 4
    assert bad == [(step, "GradientNotFinite") for step in range(first, first + 3)]
    location = f"the gradient of {POISONED_PARAMETER} under a loss scale of {final_scale}"
    assert f"steps {first} to {first + 2} were all skipped" in attempt.output(0) and location in attempt.output(0)
