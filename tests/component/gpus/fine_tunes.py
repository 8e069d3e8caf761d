"""Small fine-tunes on one GPU: one for each way in which the trainer computes."""

from tests.component.train.jobs import ENGINES
from tests.component.train.lora_settings import LORA
from tests.component.train.plain_loop import LINES
from tests.component.train.published_configs import SUPPORTED, build_model
from tests.support.chat_models import get_template, write_tokenizer
from tests.support.processes.ranks import call, job

STEPS = 6
TEMPLATE = "llama3"
DENSE = SUPPORTED["DeepSeek-R1-Distill-Qwen"] | {"hidden_size": 256, "intermediate_size": 1040}
"""The MLP is just large enough for FP8."""
WITH_EXPERTS = SUPPORTED["DeepSeek-V2-Lite, Coder-V2-Lite"] | {"hidden_size": 256}
VARIANTS = {
    "lora": {"lora": LORA},
    "qlora": {"lora": LORA | {"quantize": True}},
    "full": {},
    # The usual first scale overflows, and the plain loop does not skip these steps.
    "fp16": {"precision": "fp16", "deepspeed": {"fp16": {"initial_scale_power": 10}}},
    "fp8": {"precision": "fp8"},
    "experts": {"auxLossCoefficient": 0},
}
CASES = [(variant, engine) for variant in VARIANTS for engine in ENGINES if (variant, engine) != ("fp16", "resident")]


def write_model(directory, config, device="cpu"):
    """Write random weights in bf16. With more bits, the plain loop would quantize other values than the trainer."""
    import torch

    torch.set_default_dtype(torch.bfloat16)
    with torch.device(device):
        build_model(config).save_pretrained(directory)


def describe_fine_tune(context, directory, variant, engine, lines=LINES, **changes):
    """Write the model and the data of a variant, and return its `training`."""
    model = directory / "model"
    call(context, write_model, model, WITH_EXPERTS if variant == "experts" else DENSE)
    write_tokenizer(model, get_template(TEMPLATE))
    (directory / "chat.jsonl").write_text(lines)
    fields = {
        "model": {"pretrained": str(model)},
        "data": {"path": str(directory / "chat.jsonl"), "heldOutEvery": 0},
        "steps": STEPS,
        "sequenceLength": 256,
        "accumulation": {"steps": 8},
        "learningRate": {"peak": 3e-3 if "lora" in variant else 3e-4, "warmupSteps": 0},
        "export": {"path": str(directory / "export")},
    }
    return fields | ENGINES[engine] | VARIANTS[variant] | changes


def gpu_job(context, directory, fields, **options):
    return job(context, directory, fields, world_size=1, accelerator="nvidia", **options)


def finish(attempt):
    """Wait for an attempt that must succeed."""
    assert attempt.wait() == (0,), attempt.outputs()
    assert "SIMGPU RACE" not in attempt.output(0)
    return attempt
