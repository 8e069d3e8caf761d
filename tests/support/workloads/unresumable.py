"""Trains for 12 steps with saves from which it cannot resume, and is killed once: after step 10, or after two folds."""

import os
import signal
import sys
import time
from pathlib import Path
from typing import Any

CASE = sys.argv[1]
BASE = Path(os.environ["TEST_DIRECTORY"])
OUTPUT = BASE / "output"
steps: list[int] = []


def crash_once() -> None:
    if os.environ["CIUIC_ATTEMPT"] == "1":
        os.kill(os.getpid(), signal.SIGKILL)


def complete_step(step: int) -> None:
    steps.append(step)
    time.sleep(0.3)
    if step == 10 and CASE != "folds":
        crash_once()


def train_with_own_framework() -> None:
    from ciuic.adapters import Scope, checkpoints

    with checkpoints.loading():
        if checkpoint := checkpoints.begin_stage("Test", OUTPUT):
            Path(checkpoint, "optimizer").read_text()
    for step in range(1, 13):
        complete_step(step)
        if step % 4 == 0:
            with checkpoints.saving(OUTPUT / f"step-{step}", Scope.JOB, step=step):
                (OUTPUT / f"step-{step}").mkdir(parents=True, exist_ok=True)
                (OUTPUT / f"step-{step}/weights").write_text(f"step {step} of attempt {os.environ['CIUIC_ATTEMPT']}")
    moved = [path.read_text() for path in BASE.glob(".ciuic-output/*/moved/*/*/weights")]
    (BASE / "moved").write_text(", ".join(moved))  # The job's completion deletes these files.


def train_with_hugging_face() -> None:
    import torch
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Model(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            torch.manual_seed(0)
            self.encoder = torch.nn.Linear(4, 1)

        def forward(self, x: torch.Tensor) -> dict[str, torch.Tensor]:
            return {"loss": self.encoder(x).square().mean()}

    class Steps(TrainerCallback):  # type: ignore[misc]
        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            complete_step(state.global_step)

    class EncoderTrainer(Trainer):  # type: ignore[misc]
        def _save(self, output_dir: Any = None, state_dict: Any = None) -> None:
            Path(output_dir).mkdir(parents=True, exist_ok=True)
            torch.save(model.encoder.state_dict(), Path(output_dir, "pytorch_model.bin"))

    class BiasTrainer(Trainer):  # type: ignore[misc]
        def _save(self, output_dir: Any = None, state_dict: Any = None) -> None:
            Path(output_dir).mkdir(parents=True, exist_ok=True)
            torch.save({"encoder.bias": model.encoder.bias.data}, Path(output_dir, "pytorch_model.bin"))

    for _ in range(2 if CASE == "folds" else 1):
        arguments = TrainingArguments(
            str(OUTPUT),
            max_steps=12,
            save_steps=4,
            save_only_model=CASE == "only-model",
            learning_rate=0.01,
            use_cpu=True,
            report_to="none",
        )
        model = Model()
        trainer = {"partial-save": EncoderTrainer, "missing-tensor": BiasTrainer}.get(CASE, Trainer)
        if CASE == "missing-tensor":
            model._keys_to_ignore_on_save = None  # type: ignore[assignment]  # Without it, the Trainer raises an error.
        trainer(model, arguments, train_dataset=[{"x": torch.ones(4)}] * 128, callbacks=[Steps()]).train()


if CASE == "own-framework":
    train_with_own_framework()
else:
    train_with_hugging_face()
crash_once()
(BASE / "result").write_text(f"{len(steps)} steps")
