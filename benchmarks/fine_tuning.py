"""Fine-tune one model with the built-in trainer and with TRL's SFTTrainer, and update docs/measurements/benchmarks.md.

Both get the same files and settings. Each one tokenizes, shuffles and schedules the learning rate in its own way.
"""

import importlib
import inspect
import json
import random
import tempfile
import time
from dataclasses import dataclass, field
from datetime import UTC, datetime
from importlib.metadata import version
from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any

import matplotlib.style
from huggingface_hub import snapshot_download
from matplotlib.figure import Figure

from benchmarks.ranks import wait
from tests.support import ROOT, benchmark_report
from tests.support.chat_models import make_messages
from tests.support.processes.ranks import fork_server, job
from tests.support.trl_reference import MODEL_ID

MODULES = ("os", "math", "shutil", "statistics", "heapq", "inspect", "random")
TRAIN_RECORDS = 100
EVAL_RECORDS = 32
EPOCHS = 2
MICRO_BATCH = 4
MICRO_STEPS = 2
RATE = 5e-5
WARMUP_STEPS = 2
LENGTH = 1024
EVAL_STEPS = 7
IMAGE = "images/fine-tuning.svg"


@dataclass
class Run:
    losses: dict[int, float] = field(default_factory=dict)
    eval_losses: dict[int, float] = field(default_factory=dict)
    seconds: float = 0.0
    """The time in all steps, without the setup and the evaluations."""


def write_records(directory: Path) -> None:
    """Write questions about Python's standard library, whose answers are the first paragraphs of its docstrings."""
    questions = {}
    for module in MODULES:
        for name, function in inspect.getmembers(importlib.import_module(module), inspect.isroutine):
            if not name.startswith("_") and (text := inspect.getdoc(function)):
                questions[text.partition("\n\n")[0]] = f"What does {module}.{name} do?"
    pairs = random.Random(0).sample(sorted(questions.items()), TRAIN_RECORDS + EVAL_RECORDS)
    lines = [json.dumps({"messages": make_messages(question, answer)}) for answer, question in pairs]
    (directory / "train.jsonl").write_text("\n".join(lines[:TRAIN_RECORDS]))
    (directory / "eval.jsonl").write_text("\n".join(lines[TRAIN_RECORDS:]))


def run_built_in_trainer(context: ForkServerContext, model: str, directory: Path) -> Run:
    fields = {
        "model": {"pretrained": model},
        "data": {"path": str(directory / "train.jsonl"), "heldOutEvery": 0},
        "eval": {"path": str(directory / "eval.jsonl"), "everySteps": EVAL_STEPS, "full": True},
        "epochs": EPOCHS,
        "sequenceLength": LENGTH,
        "microBatchSize": MICRO_BATCH,
        "accumulation": {"steps": MICRO_STEPS},
        "learningRate": {"peak": RATE, "warmupSteps": WARMUP_STEPS, "minRatio": 0},
    }
    with job(context, directory / "job", fields, world_size=1) as running:
        attempt = running.start(1)
        wait(attempt)
    eval_losses = {record["step"]: record["loss"] for record in attempt.records("eval")}
    return Run(attempt.losses(), eval_losses, sum(step["milliseconds"] for step in attempt.records("step")) / 1000)


def run_trl(model: str, directory: Path) -> Run:
    import torch
    from datasets import Dataset
    from transformers import TrainerCallback
    from trl import SFTConfig, SFTTrainer

    torch.set_num_threads(1)
    run = Run()

    class Timer(TrainerCallback):  # type: ignore[misc]
        def on_step_begin(self, *_arguments: Any, **_options: Any) -> None:
            self.began_at = time.monotonic()

        def on_step_end(self, *_arguments: Any, **_options: Any) -> None:
            run.seconds += time.monotonic() - self.began_at

    config = SFTConfig(
        str(directory / "trl"),
        num_train_epochs=EPOCHS,
        max_length=LENGTH,
        per_device_train_batch_size=MICRO_BATCH,
        per_device_eval_batch_size=EVAL_RECORDS,  # One batch gives the mean over all tokens.
        gradient_accumulation_steps=MICRO_STEPS,
        learning_rate=RATE,
        warmup_steps=WARMUP_STEPS,
        lr_scheduler_type="cosine",
        assistant_only_loss=True,
        eval_strategy="steps",
        eval_steps=EVAL_STEPS,
        eval_on_start=True,
        logging_steps=1,
        model_init_kwargs={"dtype": "float32"},
        use_cpu=True,
        bf16=False,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )
    train, held_out = (
        Dataset.from_json(str(directory / f"{name}.jsonl"), cache_dir=str(directory)) for name in ("train", "eval")
    )
    trainer = SFTTrainer(model, config, train_dataset=train, eval_dataset=held_out, callbacks=[Timer()])
    trainer.train()
    for entry in trainer.state.log_history:
        for name, losses in (("loss", run.losses), ("eval_loss", run.eval_losses)):
            if name in entry:
                losses[entry["step"]] = entry[name]
    return run


def draw_curves(runs: dict[str, Run]) -> None:
    with matplotlib.style.context(["default", {"svg.hashsalt": "deepseekjob", "svg.fonttype": "none"}]):
        figure = Figure(figsize=(9, 3.2), layout="constrained")
        left, right = figure.subplots(1, 2)
        for name, run in runs.items():
            left.plot(run.losses.keys(), run.losses.values())
            right.plot(run.eval_losses.keys(), run.eval_losses.values(), marker="o", label=name)
        left.set(title="Training loss", xlabel="step", ylabel="nats per token")
        right.set(title="Evaluation loss", xlabel="step")
        right.legend()
        figure.savefig(ROOT / "docs" / IMAGE, metadata={"Date": None})


def main() -> None:
    context = fork_server()
    model = snapshot_download(MODEL_ID, allow_patterns=["*.json", "*.txt", "model.safetensors"], ignore_patterns="*/*")
    with tempfile.TemporaryDirectory(prefix="fine-tuning-") as directory:
        write_records(Path(directory))
        runs = {"This trainer": run_built_in_trainer(context, model, Path(directory))}
        with context.Pool(1) as pool:
            runs["SFTTrainer"] = pool.apply(run_trl, (model, Path(directory)))
    lines = [
        "## Fine-tuning compared with TRL",
        "",
        f"`make bench NAME=fine-tuning` on {datetime.now(UTC):%Y-%m-%d}, commit {benchmark_report.get_commit()},",
        f"{benchmark_report.describe_machine()}. Both train all weights of {MODEL_ID} once, in fp32 on one CPU thread,",
        f"for {EPOCHS} epochs of {TRAIN_RECORDS} short conversations."
        f" A step has {MICRO_STEPS} x {MICRO_BATCH} records,",
        f"and the cosine schedule peaks at {RATE:g}. Each trainer has its own shuffle.",
        f"TRL {version('trl')} runs without DeepSpeed and without packing. Neither saves checkpoints.",
        "",
        "| Trainer | Steps | Evaluation loss before | Evaluation loss after | Time in steps |",
        "| --- | --- | --- | --- | --- |",
    ]
    for name, run in runs.items():
        steps = len(run.losses)
        lines.append(
            f"| {name} | {steps} | {run.eval_losses[0]:.4f} | {run.eval_losses[steps]:.4f} | {run.seconds:.0f} s |"
        )
    lines += ["", f"![The training and evaluation losses of both trainers](../{IMAGE})"]
    print("\n".join(lines))
    draw_curves(runs)
    benchmark_report.write("\n".join(lines))
