"""Reports the Hugging Face Trainer's `output_dir` to the agent and resumes the Trainer from the restored checkpoint."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ciuic_trainer.ipc import workers
from ciuic_trainer.ipc.checkpoint_directory import (
    ACKNOWLEDGMENT_FILE,
    DIRECTORY_ENV,
    RESUME_ENV,
    TrainerInfo,
    read_trainer_info,
    write_trainer_info,
)

from . import patching

ACKNOWLEDGMENT_TIMEOUT_SECONDS = 30.0


def install() -> None:
    """Wrap `Trainer.train` when it is imported, if the job uses a checkpoint directory."""
    if RESUME_ENV in os.environ:
        patching.after_import("transformers.trainer", lambda module: patching.wrap(module.Trainer, "train", _train))


def _train(original: Callable[..., Any], trainer: Any, *args: Any, **kwargs: Any) -> Any:
    restored = os.environ.get(RESUME_ENV, "")
    try:
        should_resume = _register(trainer.args) and restored and Path(restored, "trainer_state.json").is_file()
    except (OSError, AttributeError, KeyError, TypeError, ValueError) as error:
        print(f"DeepSeekJob: cannot manage the Trainer's checkpoints: {error!r}", file=sys.stderr)
        should_resume = False
    if should_resume:
        print(f"DeepSeekJob: resuming the Trainer from {restored}", file=sys.stderr)
        if args:
            args = (restored, *args[1:])
        else:
            kwargs["resume_from_checkpoint"] = restored
    return original(trainer, *args, **kwargs)


def _register(arguments: Any) -> bool:
    """Register a call of `train` and return whether it is the first one, to which the job's checkpoints belong."""
    attempt_dir, local_rank = Path(os.environ[workers.ATTEMPT_DIR]), max(0, int(os.environ.get("LOCAL_RANK", "0")))
    first = read_trainer_info(attempt_dir, local_rank)
    if first is not None:
        write_trainer_info(attempt_dir, local_rank, first._replace(repeated=True))
        return False
    output_dir = Path(arguments.output_dir).resolve()
    write_trainer_info(attempt_dir, local_rank, TrainerInfo(str(output_dir), _find_problem(arguments, output_dir)))
    # The agent must list the existing files before the Trainer adds any.
    deadline = time.monotonic() + ACKNOWLEDGMENT_TIMEOUT_SECONDS
    while not (attempt_dir / ACKNOWLEDGMENT_FILE).exists() and time.monotonic() < deadline:
        time.sleep(0.02)
    return True


def _find_problem(arguments: Any, output_dir: Path) -> str:
    directory = os.environ.get(DIRECTORY_ENV)
    if directory and not output_dir.is_relative_to(Path(directory).resolve()):
        return f"The Trainer saves to {output_dir}, which is outside checkpoint.directory ({directory}). Remove that field."
    if arguments.save_strategy == "no":
        return 'The Trainer saves no checkpoints because save_strategy is "no". Set it to "steps" and set save_steps.'
    if getattr(arguments, "save_only_model", False):
        return "The Trainer cannot resume from its checkpoints because save_only_model is set. Remove that option."
    restored = os.environ.get(RESUME_ENV)
    if restored and Path(restored, "trainer_state.json").is_file() and Path(restored).resolve().parent != output_dir:
        # A later stage cannot be distinguished from an output_dir with a timestamp, which must resume.
        return (
            "The Trainer resumes from a checkpoint of a different output_dir. If the script skipped a finished stage,"
            " the training is wrong: run each stage as a separate job. Otherwise, use a fixed output_dir."
            f" The checkpoint is {restored}, and output_dir is {output_dir}."
        )
    return ""
