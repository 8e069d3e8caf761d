"""Train a causal language model with the Hugging Face Trainer, in the style of the `run_clm.py` example.

Every row of the comparison runs this file unchanged. It resumes from the last checkpoint in its output directory.
"""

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


@dataclass
class Inputs:
    model_name_or_path: str
    train_file: str
    step_log: str
    wait_seconds: float
    frozen_module: str
    block_size: int = 128


@dataclass
class TimedSteps(TrainerCallback):  # type: ignore[misc]
    """Makes each step wait, as it would for a GPU. Rank 0 appends the step's number and time to a file."""

    wait_seconds: float
    path: Path

    def on_pre_optimizer_step(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        time.sleep(self.wait_seconds)

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if state.is_world_process_zero:
            with self.path.open("a") as file:
                file.write(f"{state.global_step} {time.time()}\n")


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
        callbacks=[TimedSteps(inputs.wait_seconds, Path(inputs.step_log))],
    )
    trainer.train(resume_from_checkpoint=last_checkpoint)


if __name__ == "__main__":
    train()
