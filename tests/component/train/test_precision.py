"""Tests emulated FP8 and fp32 layers on real ranks: layer selection, accuracy and memory use."""

import importlib
import json
import re
from functools import partial
from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any

import pytest

from ciuic_api.training.spec import LinearPrecision
from tests.component.train.jobs import training
from tests.component.train.patches import after_build, with_fp8
from tests.support.processes.ranks import Attempt, call, job

SHORT_RUN: dict[str, Any] = {"accumulation": {"steps": 1}, "eval": {"everySteps": 0}}
SHORT_STEPS = 10
LONG_STEPS = 200
TOLERANCE = 0.02
"""This is the allowed relative difference between the FP8 and bf16 losses."""
EXPERT_IMPLEMENTATIONS = ("grouped_mm", "eager")
ATTENTION = ("q_a_proj", "q_b_proj", "kv_b_proj", "o_proj")
"""kv_a_proj_with_mqa is omitted, because its 24 outputs are not a multiple of 16."""
MIXED = {
    "precision": "fp8",
    "linearPrecision": {"bf16": ["model.layers.2.self_attn"], "fp32": ["*.o_proj", "lm_head"]},
}


def print_layers() -> None:
    """Print a LAYERS line with each linear layer's output dtype, or fp8."""

    def inspect_engine(engine: Any) -> None:
        import torch

        actual: dict[str, str] = {}

        def make_hook(name: str) -> Any:
            def hook(module: Any, _inputs: Any, output: Any) -> None:
                kind = type(module).__name__
                actual[name] = "fp8" if kind == "Float8Linear" else str(output.dtype).removeprefix("torch.")

            return hook

        handles = [
            module.register_forward_hook(make_hook(name))
            for name, module in engine.module.named_modules()
            if isinstance(module, torch.nn.Linear)
        ]
        engine.module.eval()
        engine.module(input_ids=torch.zeros(1, 16, dtype=torch.int64), use_cache=False)
        engine.module.train()
        for handle in handles:
            handle.remove()
        print("\nLAYERS", json.dumps(actual), flush=True)

    after_build(inspect_engine)


def print_kept_weights() -> None:
    """Print a KEPT line at each step with the fraction of gathered weights still in memory after the forward pass.

    The first steps use each expert implementation. The last step disables activation checkpointing as a control.
    """
    step: Any = importlib.import_module("ciuic_trainer.step")
    losses = step.compute_losses
    steps = [0]

    def token_losses(module: Any, *arguments: Any) -> Any:
        import torch
        from torch.multiprocessing import reductions

        weak_reference: Any = reductions.StorageWeakRef
        seen = {}

        def record_storage(_module: Any, _inputs: Any) -> None:
            for parameter in _module.parameters(recurse=False):
                seen[parameter.ds_id] = (weak_reference(parameter.data.untyped_storage()), parameter.ds_numel)

        if steps[0] < len(EXPERT_IMPLEMENTATIONS):
            module.config._experts_implementation = EXPERT_IMPLEMENTATIONS[steps[0]]
        else:
            module.gradient_checkpointing_disable()
        steps[0] += 1
        handles = [child.register_forward_pre_hook(record_storage) for child in module.model.layers.modules()]
        loss = losses(module, *arguments)
        for handle in handles:
            handle.remove()
        kept = sum(size for storage, size in seen.values() if not storage.expired())
        assert torch.is_grad_enabled() and loss.total.requires_grad
        print("\nKEPT", kept / sum(size for _, size in seen.values()), flush=True)
        return loss

    step.compute_losses = token_losses


def parse_printed(attempt: Attempt, word: str) -> list[Any]:
    return [json.loads(text) for text in re.findall(rf"^{word} (.*)$", attempt.output(0), re.MULTILINE)]


def run_training(
    context: ForkServerContext, directory: Path, fields: dict[str, Any], patch: Any = None, ranks: int = 2
) -> Attempt:
    with job(context, directory, fields, world_size=ranks) as running:
        attempt = running.start(1, patch=patch)
        assert attempt.wait() == (0,) * ranks, attempt.outputs()
    return attempt


@pytest.mark.parametrize(
    "steps",
    [
        pytest.param(SHORT_STEPS, marks=pytest.mark.suite("components")),
        pytest.param(LONG_STEPS, marks=pytest.mark.suite("soak")),
    ],
)
def test_fp8_is_near_bf16(context: ForkServerContext, data: Path, tmp_path: Path, steps: int) -> None:
    fields = training(data, **SHORT_RUN | {"steps": steps})
    plain = run_training(context, tmp_path / "bf16", fields | {"precision": "bf16"}).losses()
    attempt = run_training(context, tmp_path / "fp8", fields | {"precision": "fp8"}, partial(with_fp8, print_layers))
    (start,) = attempt.records("start")
    assert start["precision"] == "bfloat16, fp8" and attempt.records("warning") == []
    differences = [abs(loss / plain[step] - 1) for step, loss in attempt.losses().items()]
    assert len(differences) == steps and 0 < max(differences) < TOLERANCE
    (layers,) = parse_printed(attempt, "LAYERS")
    others = {name for name, kind in layers.items() if kind != "fp8"}
    assert others == {"lm_head", *(f"model.layers.{n}.self_attn.kv_a_proj_with_mqa" for n in range(3))}
    print(f"largest relative difference within {steps} steps: {max(differences):.5f}")


def compiled_fp8() -> None:
    """Enable FP8 compilation, and print a FRAMES line with torch.compile's counters after training."""
    with_fp8()
    device: Any = importlib.import_module("ciuic_trainer.engine.device")
    device.Device.benefits_from_compile = property(lambda _: True)
    trainer: Any = importlib.import_module("ciuic_trainer.trainer")
    train = trainer.train

    def trained(*arguments: Any) -> Any:
        from torch._dynamo.utils import counters

        done = train(*arguments)
        print("\nFRAMES", json.dumps(counters["frames"]), flush=True)
        return done

    trainer.train = trained


@pytest.mark.suite("soak")
def test_fp8_is_compiled(context: ForkServerContext, data: Path, tmp_path: Path) -> None:
    """Eager FP8 is slower than bf16 on a GPU.

    This compiles it for the CPU, under ZeRO-3 and activation checkpointing.
    """
    fields = training(data, **SHORT_RUN | {"steps": 3, "precision": "fp8"})
    plain = run_training(context, tmp_path / "plain", fields, with_fp8).losses()
    attempt = run_training(context, tmp_path / "compiled", fields, compiled_fp8)
    (frames,) = parse_printed(attempt, "FRAMES")
    assert frames["ok"] == frames["total"] >= len(ATTENTION)
    assert attempt.losses() == pytest.approx(plain, rel=1e-3)


def compile_with_failure() -> tuple[str | None, list[str]]:
    """Fail compilation at the second layer size, and return the warning and the layers that were compiled."""
    import torch
    from torchao.float8 import Float8LinearConfig, convert_to_float8_training

    from ciuic_trainer.model.precision import compile_fp8

    sizes: list[int] = []

    def compile_one(function: Any, dynamic: bool) -> Any:
        sizes.append(function.__self__.out_features)
        if len(sizes) == 2:
            raise NotImplementedError("there is no kernel for it")
        return function

    torch.compile = compile_one  # type: ignore[assignment]
    model = torch.nn.Sequential(torch.nn.Linear(16, 32), torch.nn.Linear(32, 16), torch.nn.Linear(16, 32))
    convert_to_float8_training(model, config=Float8LinearConfig(emulate=True))
    return compile_fp8(model, torch.device("cpu")), [
        name for name, layer in model.named_children() if "forward" in vars(layer)
    ]


def test_all_layers_are_compiled_or_none(context: ForkServerContext) -> None:
    warning, compiled = call(context, compile_with_failure)
    assert "NotImplementedError: there is no kernel for it" in warning and compiled == []


def list_fp8_layers(model_type: str, sizes: dict[str, Any]) -> list[tuple[str, str, str, str]]:
    """Return the layers converted to FP8, with their input, weight and gradient dtypes."""
    import torch
    from transformers import AutoConfig, AutoModelForCausalLM

    from ciuic_trainer.model.precision import compute_in_fp8

    with torch.device("meta"):
        model = AutoModelForCausalLM.from_config(AutoConfig.for_model(model_type, vocab_size=256, **sizes))
    compute_in_fp8(model, exclude=set(), sequence_length=64, emulate=True)
    kinds = ("input", "weight", "grad_output")
    return [
        (name, *(str(getattr(module.config, f"cast_config_{kind}").target_dtype) for kind in kinds))
        for name, module in model.named_modules()
        if type(module).__name__ == "Float8Linear"
    ]


def test_layers_are_found_in_any_model(context: ForkServerContext) -> None:
    sizes = {"num_hidden_layers": 1, "hidden_size": 64, "num_attention_heads": 4, "intermediate_size": 2048}
    actual = call(context, list_fp8_layers, "gpt_neox", sizes)
    hybrid = ("torch.float8_e4m3fn", "torch.float8_e4m3fn", "torch.float8_e5m2")
    assert actual == [("gpt_neox.layers.0.mlp.dense_h_to_4h", *hybrid)]


DBRX = {
    "n_layers": 1,
    "n_heads": 48,
    "d_model": 6144,
    "attn_config": {"kv_n_heads": 8, "rope_theta": 1e4, "clip_qkv": 8},
    "ffn_config": {"ffn_hidden_size": 64, "moe_num_experts": 16},
}


@pytest.mark.parametrize(("model_type", "sizes"), [("dbrx", DBRX), ("llama4_text", {"num_hidden_layers": 1})])
def test_no_router_is_in_fp8(context: ForkServerContext, model_type: str, sizes: dict[str, Any]) -> None:
    """Both models have routers large enough for FP8, and Llama 4's is a Linear subclass with routing logic."""
    actual = [name for name, *_ in call(context, list_fp8_layers, model_type, sizes)]
    assert actual and [name for name in actual if "router" in name] == []


@pytest.mark.suite("components")
def test_layers_are_excluded_by_name(context: ForkServerContext, data: Path, tmp_path: Path) -> None:
    attempt = run_training(
        context, tmp_path, training(data, **SHORT_RUN | {"steps": 2} | MIXED), partial(with_fp8, print_layers)
    )
    (layers,) = parse_printed(attempt, "LAYERS")
    for number, kind in enumerate(("fp8", "fp8", "bfloat16")):
        actual = {name: layers[f"model.layers.{number}.self_attn.{name}"] for name in ATTENTION}
        assert actual == dict.fromkeys(ATTENTION, kind) | {"o_proj": "bfloat16"}
    assert layers["lm_head"] == "float32" and layers["model.layers.2.mlp.shared_experts.up_proj"] == "fp8"


def select_misspelled_layer() -> None:
    import torch

    from ciuic_trainer.model.precision import select_layers

    model = torch.nn.ModuleDict({"o_proj": torch.nn.Linear(1, 1)})
    select_layers(model, LinearPrecision.model_validate({"fp32": ["*.o_prj"]}))


def test_unmatched_layer_pattern_is_reported(context: ForkServerContext) -> None:
    with pytest.raises(AssertionError, match=r"fp32: '\*\.o_prj' matches no linear layer .* its layers include o_proj"):
        call(context, select_misspelled_layer)


@pytest.mark.parametrize(("ranks", "expert_parallel"), [(2, 1), (4, 2)], ids=["gathered experts", "expert parallelism"])
@pytest.mark.suite("components")
def test_no_gathered_weight_is_kept_for_the_backward_pass(
    context: ForkServerContext, data: Path, tmp_path: Path, ranks: int, expert_parallel: int
) -> None:
    """Views saved by autograd would keep the whole model gathered on every rank.

    Activation checkpointing prevents that.
    """
    release_immediately = {"stage": 3, "stage3_max_live_parameters": 0, "stage3_max_reuse_distance": 0}
    fields = training(
        data,
        **SHORT_RUN | {"steps": len(EXPERT_IMPLEMENTATIONS) + 1, "precision": "fp8"},
        deepspeed={"zero_optimization": release_immediately},  # Otherwise DeepSpeed keeps weights for reuse.
        expertParallel=expert_parallel,
    )
    attempt = run_training(context, tmp_path, fields, partial(with_fp8, print_kept_weights), ranks)
    *kept, without = parse_printed(attempt, "KEPT")
    assert kept == [0.0] * len(EXPERT_IMPLEMENTATIONS) and without > 0.5
