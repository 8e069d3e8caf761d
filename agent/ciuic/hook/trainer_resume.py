"""Reports the Hugging Face Trainer's `output_dir` to the agent and resumes the Trainer from the restored checkpoint."""

from __future__ import annotations

import os
import re
import sys
import time
import zlib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from ciuic.ipc import workers
from ciuic.ipc.checkpoint_directory import (
    ACKNOWLEDGMENT_FILE,
    DIRECTORY_ENV,
    JOB_UID_ENV,
    RESUME_ENV,
    TrainerInfo,
    find_state_dir,
    read_trainer_info,
    write_trainer_info,
)

from . import patching

ACKNOWLEDGMENT_TIMEOUT_SECONDS = 30.0
LATER_STAGE_PROBLEM = (
    "The script has begun a later training stage, but only its first call of Trainer.train is checkpointed and resumed."
    " Run each training stage as a separate job."
)
_TIMESTAMP = (
    r"(?<!\d)(1\d{9}(\.\d+)?|(v\d+-)?20\d\d[-_./]?[01]\d[-_./]?[0-3]\d([-_T /.]?\d\d([-_:.]?\d\d){1,2})?)(?!\d)"
)
"""Matches a Unix time, or a date with an optional time and the run counter that ms-swift puts before it."""
_STAGE_ARGUMENTS = ("learning_rate", "max_steps", "num_train_epochs", "per_device_train_batch_size")


def install() -> None:
    """Wrap `Trainer.train` when it is imported, if the job uses a checkpoint directory."""
    if RESUME_ENV in os.environ:
        patching.after_import("transformers.trainer", lambda module: patching.wrap(module.Trainer, "train", _train))


def _train(original: Callable[..., Any], trainer: Any, *args: Any, **kwargs: Any) -> Any:
    restored = os.environ.get(RESUME_ENV, "")
    requested = args[0] if args else kwargs.get("resume_from_checkpoint")
    try:
        checkpoint = Path(restored) if restored and Path(restored, "trainer_state.json").is_file() else None
        records = _register(trainer, checkpoint, is_requested=str(requested) == restored)
    except Exception as error:  # noqa: BLE001 - the script must run even if the hook cannot
        print(f"DeepSeekJob: cannot manage the Trainer's checkpoints: {error!r}", file=sys.stderr)
        checkpoint, records = None, []
    if records and checkpoint:
        print(f"DeepSeekJob: resuming the Trainer from {restored}", file=sys.stderr)
        if args:
            args = (restored, *args[1:])
        else:
            kwargs["resume_from_checkpoint"] = restored
    result = original(trainer, *args, **kwargs)
    for record in records:  # This precedes any file that makes the script skip the stage after a restart.
        _create_record(record)
    return result


@patching.guarded
def _create_record(path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch()


def _register(trainer: Any, checkpoint: Path | None, *, is_requested: bool) -> list[Path]:
    """Register a call of `train`, and return the files to create when it has finished.

    The list is empty if the run's checkpoints belong to another stage. A restarted script may skip a finished stage, so
    being the first call is not enough.
    """
    attempt_dir, local_rank = Path(os.environ[workers.ATTEMPT_DIR]), max(0, int(os.environ.get("LOCAL_RANK", "0")))
    first = read_trainer_info(attempt_dir, local_rank)
    if first is not None:
        write_trainer_info(attempt_dir, local_rank, TrainerInfo(first.output_dir, LATER_STAGE_PROBLEM, True))
        return []
    output_dir = Path(trainer.args.output_dir).resolve()
    previous_dir = checkpoint.resolve().parent if checkpoint else output_dir
    stage, job_uid = _hash_stage(trainer), os.environ[JOB_UID_ENV]
    records = [find_state_dir(root, job_uid) / "finished" / stage for root in (output_dir, previous_dir)]
    finished = {path.name for record in records for path in record.parent.glob("*")}
    mismatch = ""
    if finished and stage not in finished:
        mismatch = LATER_STAGE_PROBLEM
    elif not is_requested and re.sub(_TIMESTAMP, "#", str(output_dir)) != re.sub(_TIMESTAMP, "#", str(previous_dir)):
        mismatch = (
            "The Trainer is not resumed or checkpointed because its output_dir changed, so it may be another training"
            f" stage. Run each stage as a separate job with a fixed output_dir, or pass {RESUME_ENV} as"
            f" resume_from_checkpoint. The directory was {previous_dir} and is now {output_dir}."
        )
    problem = mismatch or _find_problem(trainer.args, output_dir)
    write_trainer_info(attempt_dir, local_rank, TrainerInfo(str(output_dir), problem, bool(mismatch)))
    # The agent must list the existing files before the Trainer adds any.
    deadline = time.monotonic() + ACKNOWLEDGMENT_TIMEOUT_SECONDS
    while not (attempt_dir / ACKNOWLEDGMENT_FILE).exists() and time.monotonic() < deadline:
        time.sleep(0.02)
    return [] if mismatch else records


def _hash_stage(trainer: Any) -> str:
    """Hash the settings that usually differ between stages but stay the same after a restart."""
    settings = [type(trainer).__name__, *(getattr(trainer.args, name, None) for name in _STAGE_ARGUMENTS)]
    with suppress(Exception):  # A streaming dataset has no length.
        settings.append(len(trainer.train_dataset))
    with suppress(AttributeError):
        settings.append([parameter.requires_grad for parameter in trainer.model.parameters()])
    return str(zlib.crc32(repr(settings).encode()))


def _find_problem(arguments: Any, output_dir: Path) -> str:
    directory = os.environ.get(DIRECTORY_ENV)
    if directory and not output_dir.is_relative_to(Path(directory).resolve()):
        return f"The Trainer saves to {output_dir}, which is outside checkpoint.directory ({directory}). Remove that field."
    if arguments.save_strategy == "no":
        return 'The Trainer saves no checkpoints because save_strategy is "no". Set it to "steps" and set save_steps.'
    if getattr(arguments, "save_only_model", False):
        return "The Trainer cannot resume from its checkpoints because save_only_model is set. Remove that option."
    return ""
