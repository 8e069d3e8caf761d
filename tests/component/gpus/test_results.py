"""Compares the trainer's results on a GPU with those of a plain loop in fp32, and checks which kernels it runs."""

import io
import json
import sys
from contextlib import redirect_stdout
from functools import partial

import pytest

from tests.component.gpus.fine_tunes import CASES, STEPS, TEMPLATE, describe_fine_tune, finish, gpu_job
from tests.component.train.jobs import ENGINES
from tests.component.train.patches import with_logits_limit
from tests.component.train.plain_loop import train_with_plain_loop
from tests.support import gpus
from tests.support.chat_models import get_template, make_messages
from tests.support.processes.ranks import call

pytestmark = pytest.mark.suite("gpu", "frameworks")

TOLERANCES = {"16 bits": (2**-7, 2**-4), "fp8": (2**-5, 2**-2)}
"""The relative errors of a loss and of a gradient norm. bf16 rounds to 2**-8. FP8 rounds its inputs to 2**-4 and its
gradients to 2**-3, but in sums of hundreds of terms."""
CHUNK_LOGITS = 2**11
"""A pass then has several chunks, even if they grow."""
OPERATORS = {
    "qlora": {"bitsandbytes::"},
    "fp8": {"aten::_scaled_mm"},
    "experts": {"aten::_grouped_mm"},
}


def record_operators(path):
    """Write the operators of the second step to a file, each with the operator that has called it."""
    import torch

    from ciuic_trainer.trainer import Trainer

    train_step = Trainer.train_step

    def profile_step(trainer):
        if trainer.state.step != 1:
            return train_step(trainer)
        with torch.profiler.profile(activities=[torch.profiler.ProfilerActivity.CPU]) as profile:
            result = train_step(trainer)
        calls = {(event.name, event.cpu_parent and event.cpu_parent.name) for event in profile.events()}
        path.write_text(json.dumps(list(calls)))
        return result

    Trainer.train_step = profile_step


def describe_kernels():
    """Return whether PyTorch has attention for packed records, and the GPU's compute capability."""
    import torch

    return torch.__version__ >= "2.12", torch.cuda.get_device_capability()


@pytest.mark.parametrize(("variant", "engine"), CASES)
def test_trainer_agrees_with_a_plain_loop_and_uses_the_fast_kernels(gpu_context, tmp_path, variant, engine):
    has_varlen, capability = call(gpu_context, describe_kernels)
    if variant == "fp8" and capability < (8, 9):
        pytest.skip("this GPU has no FP8")
    fields = describe_fine_tune(gpu_context, tmp_path, variant, engine)
    patch = partial(with_logits_limit, CHUNK_LOGITS, partial(record_operators, tmp_path / "operators.json"))
    with gpu_job(gpu_context, tmp_path, fields, patch=patch) as running:
        attempt = finish(running.start(1))

    template = get_template(TEMPLATE, markers=True)
    expected = call(
        gpu_context, train_with_plain_loop, running.resolved, template, tmp_path / "datasets/0", STEPS, 1, "cuda"
    )
    steps = attempt.records("step")
    loss_tolerance, norm_tolerance = TOLERANCES["fp8" if variant == "fp8" else "16 bits"]
    assert expected.losses[-1] < (1 - 4 * loss_tolerance) * expected.losses[0], "an untrained model must not pass"
    assert [step["loss"] for step in steps] == pytest.approx(expected.losses, rel=loss_tolerance)
    assert [step["gradient_norm"] for step in steps] == pytest.approx(expected.gradient_norms, rel=norm_tolerance)

    (start,) = attempt.records("start")
    attention = "variable-length attention" if has_varlen else "per-document attention"
    assert ("ZeRO-3" in start["engine"]) is (engine == "zero3")
    assert start["kernels"] == ["fused AdamW", "chunked loss", attention]
    assert start["precision"] == {"fp16": "float16", "fp8": "bfloat16, fp8"}.get(variant, "bfloat16")
    assert attempt.records("warning") == [] and "could not be compiled" not in attempt.output(0)
    calls = json.loads((tmp_path / "operators.json").read_text())
    for prefix in {"aten::_fused_adamw_", "aten::_flash_attention_forward", *OPERATORS.get(variant, ())}:
        assert any(name.startswith(prefix) for name, _ in calls), f"{prefix} did not run"
    assert not any("attention_math" in name for name, _ in calls)
    if capability[0] in (9, 10) and not gpus.IS_SIMULATED:  # Elsewhere, PyTorch has only a loop over the experts.
        assert not any(parent == "aten::_grouped_mm" and name == "aten::mm" for name, parent in calls)


def ask(model, question):
    from ciuic_trainer.commands import chat

    sys.stdin, sys.stderr = io.StringIO(question), io.StringIO()
    with redirect_stdout(io.StringIO()) as output:
        chat.main([str(model), "--max-tokens=8", "--temperature=0"])
    return output.getvalue(), sys.stderr.getvalue()


@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("variant", ["lora", "qlora", "full"])
def test_chat_answers_from_the_export(gpu_context, tmp_path, variant, engine):
    lines = json.dumps({"messages": make_messages("Who?", "Orca")}) + "\n"
    fields = describe_fine_tune(gpu_context, tmp_path, variant, engine, lines, steps=24, accumulation={"steps": 1})
    with gpu_job(gpu_context, tmp_path, fields) as running:
        finish(running.start(1))
    answer, notes = call(gpu_context, ask, tmp_path / "export", "Who?")
    assert answer == "Orca\n" and "on cuda" in notes
