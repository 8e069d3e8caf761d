"""Train a causal language model with the Hugging Face Trainer, in the style of the `run_clm.py` example.

Every row of the comparison runs this file unchanged. It resumes from the last checkpoint in its output directory.
"""

import json
import signal
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch.distributed
from datasets import load_dataset
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    HfArgumentParser,
    Trainer,
    TrainerCallback,
    TrainingArguments,
    default_data_collator,
)
from transformers.trainer_utils import get_last_checkpoint

from benchmarks.comparison.callbacks import PlacedAutomaticSaves, TakeTurns, TimedSteps
from benchmarks.comparison.turns import Rounds


@dataclass
class Inputs:
    model_name_or_path: str
    train_file: str
    step_log: str
    wait_seconds: float
    frozen_module: str
    turn_directory: str
    rounds: str = ""
    """The fields of `Rounds` as a JSON list, in the paired run."""
    automatic_steps: str = "[]"
    """The steps of the automatic saves as a JSON list, under DeepSeekJob."""
    block_size: int = 128


class FillOptimizerState(TrainerCallback):  # type: ignore[misc]
    """Gives the frozen parameters the two moments of Adam. No step updates them, but each save has them."""

    def on_train_begin(self, args: Any, state: Any, control: Any, *, model: Any, optimizer: Any, **_: Any) -> None:
        for weight in model.parameters():
            if not weight.requires_grad and weight not in optimizer.state:
                moments = {"exp_avg": weight.clone(), "exp_avg_sq": weight.square()}
                optimizer.state[weight] = {"step": torch.tensor(1.0), **moments}


def build_callbacks(inputs: Inputs) -> list[Any]:
    log = TimedSteps(inputs.wait_seconds, Path(inputs.step_log))
    callbacks: list[Any] = [FillOptimizerState(), log]
    automatic_steps = json.loads(inputs.automatic_steps)
    if inputs.rounds:
        rounds = Rounds(*json.loads(inputs.rounds))
        callbacks.append(TakeTurns(rounds, Path(inputs.turn_directory), log, is_bare=not automatic_steps))
    if automatic_steps:
        callbacks.append(PlacedAutomaticSaves(automatic_steps))
    return callbacks


def train() -> None:
    signal.signal(signal.SIGRTMIN, lambda *_: time.sleep(3600))  # The benchmark injects a hang with this signal.
    parser: Any = HfArgumentParser([Inputs, TrainingArguments])
    inputs, arguments = parser.parse_args_into_dataclasses()
    # The Trainer applies this option only on GPUs.
    torch.distributed.set_timeout(arguments.ddp_timeout_delta)  # type: ignore[attr-defined, unused-ignore]
    last_checkpoint = get_last_checkpoint(arguments.output_dir) if Path(arguments.output_dir).is_dir() else None
    tokenizer: Any = AutoTokenizer.from_pretrained(inputs.model_name_or_path)
    model = AutoModelForCausalLM.from_pretrained(inputs.model_name_or_path)
    model.get_submodule(inputs.frozen_module).requires_grad_(False)

    def split_into_blocks(batch: dict[str, Any]) -> dict[str, Any]:
        tokens = tokenizer("\n".join(batch["text"]))["input_ids"]
        size = inputs.block_size
        blocks = [tokens[start : start + size] for start in range(0, len(tokens) - size + 1, size)]
        return {"input_ids": blocks, "labels": blocks}

    with arguments.main_process_first():
        text = load_dataset("text", data_files=inputs.train_file, split="train")
        dataset = text.map(split_into_blocks, batched=True, remove_columns=["text"])
    trainer = Trainer(
        model=model,
        args=arguments,
        train_dataset=dataset,
        processing_class=tokenizer,
        data_collator=default_data_collator,
        # The Trainer's own optimizer would leave out the frozen parameters.
        optimizers=(torch.optim.AdamW(model.parameters(), arguments.learning_rate), None),
        callbacks=build_callbacks(inputs),
    )
    trainer.train(resume_from_checkpoint=last_checkpoint)


if __name__ == "__main__":
    train()
