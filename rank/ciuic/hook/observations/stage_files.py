"""Tells the later stages of an attempt about the earlier ones, through files in the attempt's directory.

A command may run several programs, so memory does not suffice. One file lists the stages that a rank has finished.
Markers name each restored stage that has recurred, or whose checkpoint another stage has overwritten.
"""

from __future__ import annotations

import zlib
from pathlib import Path

from ciuic.ipc.attempt_directory import get_attempt_dir
from ciuic.ipc.checkpoint_directory import MAX_STAGES, TrainingStage
from ciuic.ipc.files import read_json, write_json

from .record import read_local_rank


def add_finished_stage(stage: TrainingStage) -> None:
    """Tell the later stages of this rank and attempt about a finished one."""
    write_json(get_stages_file(), [*list_finished_stages(), stage][-MAX_STAGES:])


def list_finished_stages() -> tuple[TrainingStage, ...]:
    return read_json(get_stages_file(), tuple[TrainingStage, ...]) or ()


def get_stages_file() -> Path:
    return get_attempt_dir() / f"stages-{read_local_rank() or 0}.json"


def get_replaced_marker(stage: TrainingStage) -> Path:
    """Return the file that exists once another stage of this attempt has saved at the path of a stage's checkpoint."""
    return get_marker("replaced", stage)


def get_marker(kind: str, stage: TrainingStage) -> Path:
    return get_attempt_dir() / f"{kind}-{zlib.crc32(stage.identity.encode())}"
