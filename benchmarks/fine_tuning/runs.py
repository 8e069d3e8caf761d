"""Runs the built-in trainer and TRL on the CPU, each in a process of its own, and measures their steps."""

import tempfile
from functools import partial
from multiprocessing.context import ForkServerContext
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.ranks import wait
from tests.support.processes.ranks import call, job

from . import peer
from .inputs import build_training

RECORDS = 8
"""This is also the number of records in a pass of TRL at its defaults."""
STEPS = 2
"""Only the last one is timed."""


class Result(NamedTuple):
    first_loss: float
    step_seconds: float
    """The CPU time of the last step."""
    peak_bytes: int
    """The peak resident memory of the process."""


def _read_result(log: Path, first_loss: float) -> Result:
    last = peer.read_log(log / peer.LOG_NAME)[-1]
    return Result(first_loss, last["cpu_seconds"], last["resident_bytes"])


def _time_built_in_steps(log: Path) -> None:
    from ciuic_trainer.trainer import Trainer

    Trainer.train_step = peer.measure_step(log)(Trainer.train_step)  # type: ignore[method-assign]


def run_built_in(context: ForkServerContext, model: Path, data: Path) -> Result:
    fields = build_training(model, data, RECORDS, STEPS) | {"lora": {"rank": peer.LORA_RANK}}
    with tempfile.TemporaryDirectory() as directory:
        log = Path(directory)
        with job(context, log / "job", fields, world_size=1) as running:
            attempt = running.start(1, patch=partial(_time_built_in_steps, log))
            wait(attempt)
        return _read_result(log, attempt.losses()[1])


def run_trl(context: ForkServerContext, model: Path, data: Path, tuning: dict[str, Any]) -> Result:
    """Run TRL's SFTTrainer. `tuning` has arguments of SFTConfig."""
    config = {"assistant_only_loss": True, "model_init_kwargs": {"dtype": "float32"}, "use_cpu": True, "bf16": False}
    with tempfile.TemporaryDirectory() as log:
        settings = peer.Settings(model=str(model), data=str(data), directory=log, steps=STEPS, config=config | tuning)
        return _read_result(Path(log), call(context, peer.train, settings))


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
