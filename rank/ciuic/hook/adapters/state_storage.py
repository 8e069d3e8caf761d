"""Writes and finds the file with a rank's `ScriptState` for each save.

| Save | Place of the file |
| --- | --- |
| The script's own, or a requested one | Apart from the script's files; see `ciuic.ipc.state_files` |
| An automatic one | In its directory, which is the job's |
| A stored one of a stage without `has_state` | In the checkpoint, if training had changed anything |
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from ciuic.ipc.attempt_directory import get_attempt_dir
from ciuic.ipc.state_files import LINK_NAME, StateKey, list_keys

from ..checkpoints import checkpoints
from ..patching import guarded, passing_errors

FILE_NAME = "deepseekjob_state_{rank}.pt"
PRIVATE_FILES = r"(^|/)deepseekjob_state_[1-9]\d*\.pt$"


@guarded
def declare() -> None:
    """Record that each save of the running stage has these files, so that a missing one is noticed."""
    if (stage := checkpoints.stages.current) is not None:
        checkpoints.stages.replace_current(replace(stage, has_state=True))


def write_into(directory: Path, rank: int, state: Mapping[str, Any]) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    sys.modules["torch"].save(state, directory / FILE_NAME.format(rank=rank))


def write_apart(step: int, rank: int, state: Mapping[str, Any]) -> None:
    """Write the file for a step of the running stage, unless the job takes no checkpoints."""
    if not checkpoints.stages.is_running or not checkpoints.record.is_enabled:
        return
    path = _find_path(step, rank)
    path.parent.readlink().mkdir(parents=True, exist_ok=True)
    path.unlink(missing_ok=True)  # The agent may have linked the file of an earlier save of this step.
    try:
        inspect.unwrap(sys.modules["torch"].save)(state, path)  # The hook's wrapper would report a save.
    except BaseException:
        path.unlink(missing_ok=True)
        raise


@guarded
def delete_older(step: int) -> None:
    """Delete the files before a save that was just reported. The agent has its own links to those that it needs."""
    if checkpoints.stages.is_running:
        directory = get_attempt_dir() / LINK_NAME
        offset = checkpoints.stages.to_job_step(0)
        for key in list_keys(directory):
            if key.offset == offset and key.step < offset + step:
                (directory / key.file_name).unlink(missing_ok=True)


@passing_errors()
def read(checkpoint: Path, step: int, rank: int, world_size: int, embedded: Mapping[int, Any] | None) -> list[Any]:
    """Return the states of rank 0 and then of this rank, or only the first if the number of ranks has changed.

    The result is empty if the checkpoint never had any. `embedded` has those that are in the checkpoint's own file.
    If one is missing and the job resumes the script, this raises an error, from which the job falls back.
    """
    stages = checkpoints.record.briefing.stages
    is_automatic = checkpoints.restored.is_in_automatic_save(str(checkpoint))
    is_apart = not is_automatic and any(stage.has_state and stage.checkpoint == str(checkpoint) for stage in stages)
    directory = checkpoint.parent if is_automatic and checkpoint.suffix == ".ckpt" else checkpoint

    def load(rank: int) -> Any:
        path = _find_path(step, rank) if is_apart else directory / FILE_NAME.format(rank=rank)
        if path.is_file():
            return inspect.unwrap(sys.modules["torch"].load)(str(path), "cpu", weights_only=True, mmap=True)
        if is_apart and checkpoints.resume.injected:
            raise RuntimeError(f"the state of the callbacks and the module of rank {rank} at step {step} is missing")
        return None if is_apart else (embedded or {}).get(rank)

    with checkpoints.loading():
        first = load(0)
        if not rank or (first is not None and first["world_size"] != world_size):
            return [first] if first else []
        own = load(rank)
        return [first or own, own] if own else []


def _find_path(step: int, rank: int) -> Path:
    offset = checkpoints.stages.to_job_step(0)
    return get_attempt_dir() / LINK_NAME / StateKey(offset, offset + step, rank).file_name
