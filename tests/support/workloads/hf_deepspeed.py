"""A Hugging Face Trainer script with DeepSpeed ZeRO-3 that has no code for heartbeats, uploads or resuming.

It prints each step's samples and a hash of the final weights. The arguments name points at which rank 1 blocks once per
container, so that a test can inject a fault there: `step-N` is inside step N, and `save-N` is inside the save after it.
"""

import hashlib
import os
import sys
import time
from pathlib import Path
from typing import Any

import torch
from accelerate import PartialState
from deepspeed.runtime.zero import GatheredParameters
from transformers import Trainer, TrainingArguments

RANK = int(os.environ["RANK"])
save_file = torch.save


def log(text: str) -> None:
    os.write(1, f"rank {RANK} {text}\n".encode())


def should_block(point: str) -> bool:
    return RANK == 1 and point in sys.argv and not Path("/tmp", point).exists()


def block(point: str) -> None:
    """Block until something is written to the point's marker file."""
    marker = Path("/tmp", point)
    marker.touch()
    log(f"blocked at {point} with pid {os.getpid()}")
    while marker.stat().st_size == 0:
        time.sleep(0.1)


def save_or_block(state: Any, path: Any, **options: Any) -> None:
    """Leave the last file of a checkpoint half written.

    Rank 0 does not wait for it before deleting the previous one.
    """
    save_file(state, path, **options)
    point = f"save-{trainer.state.global_step}"
    if "rng_state" in str(path) and should_block(point):
        os.truncate(path, Path(path).stat().st_size // 2)
        block(point)


class Model(torch.nn.Module):
    """A regression model. Dropout makes its weights depend on the restored random state."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(8, 32), torch.nn.Dropout(0.1), torch.nn.Linear(32, 1))

    def forward(self, index: torch.Tensor, features: torch.Tensor) -> dict[str, torch.Tensor]:
        step = trainer.state.global_step + 1
        log(f"step {step} samples {index.tolist()}")
        if should_block(f"step-{step}"):
            block(f"step-{step}")
        return {"loss": (self.layers(features) - features.sum(1, keepdim=True)).square().mean()}


torch.save = save_or_block  # type: ignore[assignment]
torch.manual_seed(0)
model = Model()
dataset = [{"index": index, "features": torch.randn(8)} for index in range(44)]  # An epoch has 11 steps.
# Accelerate needs these two lines and `use_configured_state` to run DeepSpeed on CPUs.
os.environ["ACCELERATE_USE_DEEPSPEED"] = "true"
PartialState(backend="gloo")
arguments = TrainingArguments(
    output_dir="/tmp/output",
    max_steps=20,
    save_steps=4,
    save_total_limit=1,
    per_device_train_batch_size=2,
    learning_rate=1e-2,
    deepspeed={"train_micro_batch_size_per_gpu": "auto", "zero_optimization": {"stage": 3}},
    accelerator_config={"use_configured_state": True},
    disable_tqdm=True,
    report_to="none",
)
trainer = Trainer(model=model, args=arguments, train_dataset=dataset)
trainer.train()
with GatheredParameters(list(model.parameters())):
    weights = torch.cat([parameter.detach().flatten() for parameter in model.parameters()])
log(f"weights {hashlib.sha256(weights.numpy().tobytes()).hexdigest()}")
torch.distributed.barrier()
torch.distributed.destroy_process_group()
