"""Train a causal language model with the Hugging Face Trainer, in the style of the `run_clm.py` example.

Every compared launcher runs this file unchanged. It resumes from the last checkpoint in its output directory.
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


@dataclass
class Inputs:
    model_name_or_path: str
    train_file: str
    metrics_dir: str
    frozen_module: str
    block_size: int = 128


class MetricsLog(TrainerCallback):  # type: ignore[misc]
    """Appends the time of each step and each save to one file per rank."""

    def __init__(self, path: str) -> None:
        self.path = path

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self.write("step", state.global_step)

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self.write("save", state.global_step)

    def write(self, event: str, step: int) -> None:
        with Path(self.path).open("a") as file:
            file.write(json.dumps({"event": event, "step": step, "at": time.time()}) + "\n")


class FirstSave(TrainerCallback):  # type: ignore[misc]
    """Saves after the first step, which shows that saving works."""

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if state.global_step == 1:
            control.should_save = True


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
        callbacks=[
            MetricsLog(f"{inputs.metrics_dir}/rank-{arguments.process_index}.jsonl"),
            FirstSave(),
        ],
    )
    trainer.train(resume_from_checkpoint=last_checkpoint)
    trainer.save_model()


if __name__ == "__main__":
    train()
