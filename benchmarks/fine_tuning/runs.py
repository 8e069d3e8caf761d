"""Runs the built-in trainer and its peers, each in processes of its own, and measures their steps.

Every step trains on the whole file, so all trainers do the same work, however they shuffle.
"""

import json
import os
import resource
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.ranks import wait
from tests.support.processes.ranks import call, job
from tools.processes.api_server import free_ports

RECORDS = 16
STEPS = 3
"""The first one is not timed."""
RATE = 1e-4
LORA_RANK = 16
DEFAULT_BATCH = 8
"""The records per pass of transformers' Trainer and of TRL."""
TUNED_ZERO = {"stage3_param_persistence_threshold": 10**9, "stage3_prefetch_bucket_size": 0, "overlap_comm": False}
"""These settings gather the weights once per step."""


@dataclass(frozen=True)
class Task:
    model: Path
    data: Path
    ranks: int
    has_lora: bool = False


class Tuning(NamedTuple):
    """A tuned peer takes one record per pass, which avoids all padding and masks."""

    recomputes: bool


class Result(NamedTuple):
    first_loss: float
    step_seconds: float
    """The mean CPU time of a step, summed over the ranks."""
    peak_bytes: int
    """The peak resident memory of the largest rank."""


@contextmanager
def _measure_step(log: Path) -> Iterator[None]:
    start_seconds = time.process_time()
    yield
    peak_bytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
    with (log / f"{os.getpid()}.steps").open("a") as file:
        print(json.dumps((time.process_time() - start_seconds, peak_bytes)), file=file)


def _read_result(log: Path, first_loss: float) -> Result:
    ranks = [list(map(json.loads, path.read_text().splitlines())) for path in log.glob("*.steps")]
    step_seconds = sum(statistics.mean(seconds for seconds, _ in steps[1:]) for steps in ranks)
    return Result(first_loss, step_seconds, max(steps[-1][1] for steps in ranks))


def _time_built_in_steps(log: Path) -> None:
    from ciuic_trainer.trainer import Trainer

    Trainer.train_step = _measure_step(log)(Trainer.train_step)  # type: ignore[method-assign]


def run_built_in(context: ForkServerContext, task: Task, activation_checkpointing: str | None = None) -> Result:
    fields = {
        "model": {"pretrained": str(task.model)},
        "data": {"path": str(task.data), "heldOutEvery": 0},
        "lora": {"rank": LORA_RANK} if task.has_lora else None,
        "epochs": STEPS,
        "accumulation": {"steps": RECORDS // task.ranks},
        "learningRate": {"peak": RATE},
        "activationCheckpointing": activation_checkpointing,
        "export": {"format": "Disabled"},
    }
    with tempfile.TemporaryDirectory() as directory:
        log = Path(directory)
        with job(context, log / "job", fields, world_size=task.ranks) as running:
            attempt = running.start(1, patch=partial(_time_built_in_steps, log))
            wait(attempt)
        return _read_result(log, attempt.losses()[1])


def run_peer(context: ForkServerContext, task: Task, tuning: Tuning | None = None) -> Result:
    """Run TRL for LoRA, and plain ZeRO-3 otherwise. Without `tuning`, the peer keeps its defaults."""
    train: Callable[..., float] = _train_with_trl
    if not task.has_lora:
        train = partial(_train_with_zero, port=free_ports(1)[0])
    with tempfile.TemporaryDirectory() as directory, ThreadPoolExecutor(task.ranks) as pool:
        log = Path(directory)
        losses = pool.map(lambda rank: call(context, train, task, tuning, log, rank), range(task.ranks))
        return _read_result(log, statistics.mean(losses))


def tokenize_with_datasets(model: Path, data: Path, cache: Path) -> Any:
    """Return a dataset with the `input_ids` and the `assistant_masks` of each conversation."""
    from datasets import Dataset
    from transformers import AutoTokenizer

    tokenizer = AutoTokenizer.from_pretrained(model)
    encode = partial(tokenizer.apply_chat_template, return_dict=True, return_assistant_tokens_mask=True)
    dataset = Dataset.from_json(str(data), cache_dir=str(cache))
    return dataset.map(lambda row: encode(row["messages"]), remove_columns="messages")


def _train_with_trl(task: Task, tuning: Tuning | None, log: Path, _rank: int) -> float:
    from datasets import Dataset
    from peft import LoraConfig
    from transformers import TrainerCallback
    from trl import SFTConfig, SFTTrainer

    class Timer(TrainerCallback):  # type: ignore[misc]
        def on_step_begin(self, *_arguments: Any, **_options: Any) -> None:
            self.step = _measure_step(log)
            self.step.__enter__()

        def on_step_end(self, *_arguments: Any, **_options: Any) -> None:
            self.step.__exit__(None, None, None)

    batch_size = 1 if tuning else DEFAULT_BATCH
    config = SFTConfig(
        str(log),
        num_train_epochs=STEPS,
        max_length=None,  # The default would cut the conversations.
        per_device_train_batch_size=batch_size,
        gradient_accumulation_steps=RECORDS // batch_size,
        activation_checkpointing=tuning and tuning.recomputes,
        learning_rate=RATE,
        assistant_only_loss=True,
        logging_steps=1,
        model_init_kwargs={"dtype": "float32"},
        use_cpu=True,
        bf16=False,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )
    trainer = SFTTrainer(
        str(task.model),
        config,
        train_dataset=Dataset.from_json(str(task.data), cache_dir=str(log)),
        peft_config=LoraConfig(r=LORA_RANK, lora_alpha=2 * LORA_RANK, target_modules="all-linear"),
        callbacks=[Timer()],
    )
    trainer.train()
    return float(trainer.state.log_history[0]["loss"])


def _train_with_zero(task: Task, tuning: Tuning | None, log: Path, rank: int, *, port: int) -> float:
    """Train one rank with DeepSpeed and transformers alone. The mean of the ranks' results is the first loss."""
    import deepspeed
    import torch
    from transformers import AutoModelForCausalLM
    from trl.trainer.sft_trainer import DataCollatorForLanguageModeling

    from ciuic_trainer.data.batch import IGNORED_LABEL
    from ciuic_trainer.engine.adapter import init_distributed

    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(task.ranks))
    torch.distributed.init_process_group("gloo", f"tcp://127.0.0.1:{port}", rank=rank, world_size=task.ranks)
    init_distributed("gloo")

    records = tokenize_with_datasets(task.model, task.data, log / str(rank)).to_list()
    labels = sum(sum(record["assistant_masks"]) for record in records)
    for record in records:
        pairs = zip(record["input_ids"], record["assistant_masks"], strict=True)
        record["labels"] = [token if is_answer else IGNORED_LABEL for token, is_answer in pairs]
    share = records[rank :: task.ranks]
    batch_size = 1 if tuning else DEFAULT_BATCH
    collate = DataCollatorForLanguageModeling(pad_token_id=0)
    batches = [collate(share[first : first + batch_size]) for first in range(0, len(share), batch_size)]

    model = AutoModelForCausalLM.from_pretrained(task.model, dtype=torch.float32).train()
    if tuning and tuning.recomputes:
        model.activation_checkpointing_enable()
    config = {
        "train_micro_batch_size_per_gpu": batch_size,
        "gradient_accumulation_steps": len(batches),
        "gradient_clipping": 1.0,
        # transformers derives this size from the model if its DeepSpeed configuration says "auto".
        "zero_optimization": {"stage": 3, "reduce_bucket_size": model.config.hidden_size**2},
    }
    if tuning:
        config["zero_optimization"] = {"stage": 3, "reduce_bucket_size": model.num_parameters()} | TUNED_ZERO
    optimizer = torch.optim.AdamW(model.parameters(), RATE, fused=True)
    engine, *_ = deepspeed.initialize(model=model, optimizer=optimizer, config=config)

    losses = [0.0] * STEPS
    for step in range(STEPS):
        with _measure_step(log):
            for batch in batches:
                loss = engine(**batch, use_cache=False, num_items_in_batch=labels / task.ranks).loss
                engine.backward(loss, scale_wrt_gas=False)
                engine.step()
                losses[step] += loss.item()
    return losses[0]
