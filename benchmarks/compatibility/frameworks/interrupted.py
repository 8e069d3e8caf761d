"""The jobs for drains, suspensions and automatic saves. Each is started by `bash -c torchrun`."""

import shlex
import sys
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

from benchmarks.compatibility.framework import OUTPUT, SAVE_STEPS, STEPS, Framework, Program
from benchmarks.compatibility.frameworks import lightning, simulated_gpus
from tests.support import environments

MODEL = """
import torch

def build_layers():
    return torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Dropout(0.2), torch.nn.Linear(16, 1))

def compute_loss(layers, features):
    return torch.nn.functional.mse_loss(layers(features), features.sum(1, keepdim=True))
"""
TRAINER = f"""{MODEL}
from transformers import Trainer, TrainingArguments, set_seed

class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = build_layers()

    def forward(self, features):
        return {{"loss": compute_loss(self.layers, features)}}

set_seed(0)
samples = [{{"features": torch.randn(8)}} for _ in range(48)]  # An epoch has 6 steps.
arguments = TrainingArguments(
    "{OUTPUT}", max_steps={STEPS}, save_steps={SAVE_STEPS}, save_total_limit=2, logging_steps=1, learning_rate=0.01,
    per_device_train_batch_size=2, gradient_accumulation_steps=2, use_cpu=True, report_to=[], disable_tqdm=True,
)
Trainer(Model(), arguments, train_dataset=samples).train()
"""
LIGHTNING = f"""{MODEL}
import lightning
from lightning.pytorch.callbacks import ModelCheckpoint
from torchdata.stateful_dataloader import StatefulDataLoader

class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layers = build_layers()

    def training_step(self, features):
        return compute_loss(self.layers, features)

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), lr=0.01)

lightning.seed_everything(0)
trainer = lightning.Trainer(
    strategy="ddp", num_nodes=2, max_steps={STEPS}, default_root_dir="{OUTPUT}", enable_progress_bar=False,
    callbacks=[ModelCheckpoint(every_n_train_steps={SAVE_STEPS})],
)
trainer.fit(Model(), StatefulDataLoader(torch.randn(48, 8), batch_size=2, shuffle=True))  # An epoch has 12 steps.
"""


def start_in_shell(program: Program, *arguments: str) -> Program:
    command = ["bash", "-c", shlex.join(["torchrun", "--nproc-per-node=1", *arguments])]
    return replace(program, spec={"command": command})


def prepare_trainer(_directory: Path) -> Program:
    return start_in_shell(Program(spec={}, venv=Path(sys.prefix), files={"train.py": TRAINER}), "train.py")


def prepare_lightning(_directory: Path) -> Program:
    program = Program(spec={}, venv=environments.install("lightning"), files={"train.py": LIGHTNING})
    return start_in_shell(program, "train.py")


def prepare_plain_lightning(directory: Path) -> Program:
    program = lightning.prepare(directory)
    return start_in_shell(program, "train.py", "--nodes=2", *program.spec["args"])


def prepare_on_gpus(prepare: Callable[[Path], Program], directory: Path) -> Program:
    program = prepare(directory)
    return start_in_shell(program, *program.spec["args"])


def prepare_megatron(directory: Path) -> Program:
    """Allow save hooks, because the entry script replaces the optimizer's `state_dict`."""
    program = prepare_on_gpus(partial(simulated_gpus.prepare_megatron, (f"--load={OUTPUT}",)), directory)
    return replace(program, spec={**program.spec, "checkpoint": {"automaticSaves": {"mode": "Always"}}})


define = partial(Framework, is_interrupted=True, imitated="Nothing.")
FRAMEWORKS = (
    define(
        name="trainer-saves", title="Hugging Face Trainer", packages=("transformers", "torch"), prepare=prepare_trainer
    ),
    define(
        name="lightning-saves",
        title="Lightning, `StatefulDataLoader`",
        packages=("lightning", "torchdata", "torch"),
        prepare=prepare_lightning,
    ),
    define(
        name="lightning-plain-saves",
        title="Lightning, plain `DataLoader`",
        packages=("lightning", "torch"),
        prepare=prepare_plain_lightning,
        saves_any_step=False,
    ),
    define(
        name="megatron-saves",
        title="Megatron",
        packages=("megatron-core", "torch"),
        imitated=simulated_gpus.MEGATRON_IMITATED,
        prepare=prepare_megatron,
    ),
    define(
        name="torchtitan-saves",
        title="torchtitan",
        packages=("torchtitan", "torch"),
        imitated="The GPUs and NCCL.",
        prepare=partial(prepare_on_gpus, simulated_gpus.prepare_torchtitan),
    ),
)
