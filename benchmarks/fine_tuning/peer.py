"""Trains with TRL's SFTTrainer, alone or under Unsloth, and logs each step with the built-in trainer's field names.

It imports nothing of this project, so it also runs as a script in a peer's own environment: `python peer.py SETTINGS`,
with the fields of `Settings` as JSON. The script imports its libraries and then waits for a line on standard input, so
that its imports can overlap the run before it.
"""

import importlib
import json
import resource
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from importlib.metadata import version
from pathlib import Path
from typing import Any

LOG_NAME = "steps.jsonl"
LORA_RANK = 16
RATE = 1e-4
SEQUENCE_LENGTH = 4096
PACKED_ATTENTION = "packed"
"""The name of PyTorch's own FlashAttention 2, which needs no package that must be compiled."""


@dataclass(frozen=True, kw_only=True)
class Settings:
    model: str
    data: str
    """A file of JSON lines. Each step trains on all of it, so all trainers do the same work, however they shuffle."""
    directory: str
    steps: int
    has_lora: bool = True
    is_quantized: bool = False
    uses_unsloth: bool = False
    has_triton: bool = True
    config: dict[str, Any] = field(default_factory=dict)
    """Arguments of SFTConfig, which otherwise keeps its defaults for speed."""


@contextmanager
def measure_step(directory: Path) -> Iterator[dict[str, Any]]:
    """Append a record of the step to the log. The caller can add fields to the yielded record."""
    record: dict[str, Any] = {"kind": "step"}
    start_seconds = time.process_time()
    yield record
    record["time"] = time.time()
    record["cpu_seconds"] = time.process_time() - start_seconds
    record["resident_bytes"] = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
    with (directory / LOG_NAME).open("a") as file:
        print(json.dumps(record), file=file)


def read_log(path: Path, kind: str = "step") -> list[dict[str, Any]]:
    """Return the records of one kind, without a last line that is still being written."""
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [record for record in map(json.loads, lines) if record["kind"] == kind]


def _attend(
    _module: Any, query: Any, key: Any, value: Any, _mask: None, *, scaling: float, **options: Any
) -> tuple[Any, None]:
    """Run causal attention within each record of one row. TRL's collator has computed the boundaries."""
    import torch

    tensors = (tensor[0].transpose(0, 1).bfloat16() for tensor in (query, key, value))
    boundaries, longest = options["cu_seq_lens_q"], options["max_length_q"]
    kernel = torch.ops.aten._flash_attention_forward
    return kernel(*tensors, boundaries, boundaries, longest, longest, 0.0, True, False, scale=scaling)[0][None], None


def _prepare_trl(settings: Settings) -> dict[str, Any]:
    """Return the arguments of SFTTrainer that describe the model."""
    from peft import LoraConfig
    from transformers import AttentionInterface, BitsAndBytesConfig

    AttentionInterface.register(PACKED_ATTENTION, _attend)
    if not settings.has_triton:
        vars(importlib.import_module("trl.kernels.chunked_logprob"))["_TRITON_AVAILABLE"] = False
    arguments: dict[str, Any] = {"model": settings.model}
    if settings.has_lora:
        arguments["peft_config"] = LoraConfig(r=LORA_RANK, lora_alpha=2 * LORA_RANK, target_modules="all-linear")
    if settings.is_quantized:
        arguments["quantization_config"] = BitsAndBytesConfig(
            load_in_4bit=True,
            bnb_4bit_quant_type="nf4",
            bnb_4bit_use_double_quant=True,
            bnb_4bit_compute_dtype="bfloat16",
        )
    return arguments


def _prepare_unsloth(settings: Settings) -> dict[str, Any]:
    """Return the arguments of SFTTrainer that describe the model. Unsloth adapts all linear layers by default."""
    loader = importlib.import_module("unsloth").FastLanguageModel
    recomputation = {"use_gradient_checkpointing": settings.config.get("gradient_checkpointing", "unsloth")}
    model, tokenizer = loader.from_pretrained(
        settings.model,
        max_seq_length=SEQUENCE_LENGTH,
        load_in_4bit=settings.is_quantized,
        full_finetuning=not settings.has_lora,
        **recomputation,
    )
    if settings.has_lora:
        model = loader.get_peft_model(model, r=LORA_RANK, lora_alpha=2 * LORA_RANK, **recomputation)
    return {"model": model, "processing_class": tokenizer}


def train(settings: Settings) -> float:
    """Train, log the steps and then a record of the kind `end`, and return the loss of the first step."""
    import torch
    from datasets import Dataset
    from transformers import TrainerCallback
    from trl import SFTConfig, SFTTrainer

    directory = Path(settings.directory)

    class Timer(TrainerCallback):  # type: ignore[misc]
        def on_step_begin(self, *_arguments: Any, **_options: Any) -> None:
            self.step = measure_step(directory)
            self.record = self.step.__enter__()

        def on_step_end(self, *_arguments: Any, **_options: Any) -> None:
            if not config.use_cpu:
                torch.cuda.synchronize()
                self.record["memory_bytes"] = torch.cuda.max_memory_allocated()
                torch.cuda.reset_peak_memory_stats()
            self.step.__exit__(None, None, None)

    arguments = _prepare_unsloth(settings) if settings.uses_unsloth else _prepare_trl(settings)
    records = Dataset.from_list([json.loads(line) for line in Path(settings.data).read_text().splitlines()])
    config = SFTConfig(
        output_dir=str(directory),
        num_train_epochs=settings.steps,
        learning_rate=RATE,
        logging_steps=1,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        **settings.config,
    )
    config.gradient_accumulation_steps = len(records) // config.per_device_train_batch_size
    trainer = SFTTrainer(args=config, train_dataset=records, callbacks=[Timer()], **arguments)
    trainer.train()
    first_loss = float(trainer.state.log_history[0]["loss"])
    end = {
        "kind": "end",
        "first_loss": first_loss,
        "tokens": sum(len(record["input_ids"]) for record in trainer.train_dataset),
        "versions": {name: version(name) for name in _list_packages(settings)},
    }
    with (directory / LOG_NAME).open("a") as file:
        print(json.dumps(end), file=file)
    return first_loss


def _list_packages(settings: Settings) -> list[str]:
    """Return the peer's packages. Unsloth patches the others, so it must be imported first."""
    first = ["unsloth"] if settings.uses_unsloth else []
    last = ["liger_kernel"] if settings.config.get("use_liger_kernel") else []
    return [*first, "trl", "transformers", "torch", *last]


if __name__ == "__main__":
    requested = Settings(**json.loads(sys.argv[1]))
    for package in (*_list_packages(requested), "trl.trainer.sft_trainer"):
        importlib.import_module(package)
    if sys.stdin.readline():  # The input ends without a line if the benchmark has ended.
        train(requested)
