"""The training script of timme, in which timm's author packages the `train.py` that timm's own distributions lack."""

import re
from collections.abc import Iterator
from pathlib import Path

import numpy as np
from PIL import Image

from benchmarks.compatibility.framework import OUTPUT, SAVE_STEPS, STEPS, Framework, Program
from tests.support import environments, simulated_gpus

BATCH_SIZE = 2
PATTERN = "last.pth.tar"
CONFIG = "model: {model: vit_tiny_patch16_224, num_classes: 2, model_kwargs: {depth: 1}}"
# The script saves no random state, so only a run without augmentation can be repeated exactly. Without both compilation
# and gradient checkpointing, this version raises UnboundLocalError at the end of any run with several ranks.
ARGUMENTS = f"""
    --config=config.yaml --augment.no_aug=true
    --loader.batch_size={BATCH_SIZE} --loader.workers=1 --scheduler.epochs={STEPS // SAVE_STEPS - 1}
    --scheduler.warmup_epochs=1
    --model.torchcompile=eager --model.grad_checkpointing=true
    --ema.model_ema=true --misc.log_interval=1 --misc.output={OUTPUT}
"""


def write_images(directory: Path, count: int) -> None:
    for number, pixels in enumerate(np.random.default_rng(0).integers(0, 256, (count, 32, 32, 3), dtype="uint8")):
        path = directory / f"class-{number % 2}/{number}.png"
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(pixels).save(path)


def parse_losses(log: str) -> Iterator[tuple[int, list[float]]]:
    for epoch, update, loss in re.findall(r"Train: (\d+) \[ *(\d+)/.*? Loss: (\S+)", log):
        yield int(epoch) * SAVE_STEPS + int(update) + 1, [float(loss)]


def prepare(directory: Path) -> Program:
    """Keep the default name of the experiment, which has the time of each start and ends in the image size."""
    write_images(directory / "train", 2 * BATCH_SIZE * SAVE_STEPS)
    write_images(directory / "validation", 2 * BATCH_SIZE)
    spec = {
        "command": ["torchrun", "--nproc-per-node=1", "-m", "timme.apps.train_cls"],
        "args": [*ARGUMENTS.split(), f"--data.path={directory}"],
        "checkpoint": {
            "directory": str(OUTPUT),
            "pattern": PATTERN,
            "resumeArgs": ["--model.resume", "$(CIUIC_RESUME_FROM)"],
        },
    }
    variables = simulated_gpus.build_variables(directory / "nccl")  # With several ranks, the script always uses NCCL.
    variables["TIMM_FUSED_ATTN"] = "0"  # The kernel for 32 bits is not simulated.
    return Program(
        spec=spec,
        venv=environments.install("timme"),
        files={"config.yaml": CONFIG},
        variables=variables,
        parse_losses=parse_losses,
    )


FRAMEWORKS = (
    Framework(
        name="timm",
        title="timm, `timme-train-cls` with EMA",
        packages=("timme", "timm", "torch"),
        imitated="The GPUs and NCCL. The images are generated. The log has only three digits of each loss.",
        prepare=prepare,
    ),
)
