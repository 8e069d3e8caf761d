"""Runs the built-in trainer and TRL, each in a process of its own, and measures their steps.

Every step trains on the whole file, so all trainers do the same work, however they shuffle.
"""

import json
import resource
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.ranks import wait
from tests.support.processes.ranks import call, job

RECORDS = 8
"""This is also the number of records in a pass of TRL at its defaults."""
STEPS = 2
"""Only the last one is timed."""
RATE = 1e-4
LORA_RANK = 16
_LOG_NAME = "steps.jsonl"


class Result(NamedTuple):
    first_loss: float
    step_seconds: float
    """The CPU time of the last step."""
    peak_bytes: int
    """The peak resident memory of the process."""


@contextmanager
def _measure_step(log: Path) -> Iterator[None]:
    start_seconds = time.process_time()
    yield
    peak_bytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
    with (log / _LOG_NAME).open("a") as file:
        print(json.dumps((time.process_time() - start_seconds, peak_bytes)), file=file)


def _read_result(log: Path, first_loss: float) -> Result:
    seconds, peak_bytes = zip(*map(json.loads, (log / _LOG_NAME).read_text().splitlines()), strict=True)
    return Result(first_loss, seconds[-1], max(peak_bytes))


def _time_built_in_steps(log: Path) -> None:
    from ciuic_trainer.trainer import Trainer

    Trainer.train_step = _measure_step(log)(Trainer.train_step)  # type: ignore[method-assign]


def run_built_in(context: ForkServerContext, model: Path, data: Path) -> Result:
    fields = {
        "model": {"pretrained": str(model)},
        "data": {"path": str(data), "heldOutEvery": 0},
        "lora": {"rank": LORA_RANK},
        "epochs": STEPS,
        "accumulation": {"steps": RECORDS},
        "learningRate": {"peak": RATE},
        "export": {"format": "Disabled"},
    }
    with tempfile.TemporaryDirectory() as directory:
        log = Path(directory)
        with job(context, log / "job", fields, world_size=1) as running:
            attempt = running.start(1, patch=partial(_time_built_in_steps, log))
            wait(attempt)
        return _read_result(log, attempt.losses()[1])


def run_trl(context: ForkServerContext, model: Path, data: Path, tuning: dict[str, Any]) -> Result:
    """Run TRL's SFTTrainer. `tuning` has arguments of SFTConfig, which otherwise keeps its defaults for speed."""
    with tempfile.TemporaryDirectory() as directory:
        log = Path(directory)
        return _read_result(log, call(context, _train_with_trl, model, data, tuning, log))


def tokenize_with_datasets(model: Path, data: Path, cache: Path) -> Any:
    """Return a dataset with the `input_ids` and the `assistant_masks` of each conversation."""
    from datasets import Dataset
    from transformers import AutoTokenizer
    from trl.chat_template_utils import get_training_chat_template

    tokenizer = AutoTokenizer.from_pretrained(model)
    tokenizer.chat_template = get_training_chat_template(tokenizer)
    encode = partial(tokenizer.apply_chat_template, return_dict=True, return_assistant_tokens_mask=True)
    dataset = Dataset.from_json(str(data), cache_dir=str(cache))
    return dataset.map(lambda row: encode(row["messages"]), remove_columns="messages")


def _train_with_trl(model: Path, data: Path, tuning: dict[str, Any], log: Path) -> float:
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

    config = SFTConfig(
        str(log),
        num_train_epochs=STEPS,
        learning_rate=RATE,
        assistant_only_loss=True,
        logging_steps=1,
        model_init_kwargs={"dtype": "float32"},
        use_cpu=True,
        bf16=False,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        **tuning,
    )
    config.gradient_accumulation_steps = RECORDS // config.per_device_train_batch_size
    trainer = SFTTrainer(
        str(model),
        config,
        train_dataset=Dataset.from_json(str(data), cache_dir=str(log)),
        peft_config=LoraConfig(r=LORA_RANK, lora_alpha=2 * LORA_RANK, target_modules="all-linear"),
        callbacks=[Timer()],
    )
    trainer.train()
    return float(trainer.state.log_history[0]["loss"])
