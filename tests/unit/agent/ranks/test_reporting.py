"""Tests of the startup state that the agent derives from the ranks' progress."""

import dataclasses
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ciuic.ipc import progress
from ciuic.ipc.progress import Progress, ProgressReader, ProgressWriter, Source, create
from ciuic.protocol.phases import Phase
from ciuic_agent.ranks.reporting import StartupState, find_startup_state


def test_slowest_rank_determines_the_startup_state(tmp_path: Path) -> None:
    files = [tmp_path / str(number) for number in range(2)]
    for file in files:
        progress.create(file)
    readers = [ProgressReader(file) for file in files]
    quick, slow = (ProgressWriter(file, 2) for file in files)
    states = [find_startup_state(readers, 7)]
    updates: tuple[Callable[[], None], ...] = (
        lambda: quick.restored(7),
        lambda: quick.enter(Phase.COMPILE),
        lambda: quick.step(8),
        lambda: slow.restored(7),
        lambda: slow.enter(Phase.COMPILE),
        lambda: slow.step(8),
        lambda: slow.enter(Phase.DATA),
    )
    for update in updates:
        update()
        states.append(find_startup_state(readers, 7))
    assert states == [StartupState.LOADING] * 5 + [StartupState.FIRST_STEP] + [StartupState.TRAINING] * 2


def test_script_without_progress_reports_counts_as_training(tmp_path: Path) -> None:
    progress.create(tmp_path / "rank")
    reader = ProgressReader(tmp_path / "rank")
    assert find_startup_state([reader], 0) is StartupState.TRAINING
    ProgressWriter(tmp_path / "rank", 1, phase=Phase.SCRIPT)
    assert find_startup_state([reader], 0) is StartupState.TRAINING


def test_every_field_of_a_progress_record_is_stored(tmp_path: Path) -> None:
    numbers: dict[str, Any] = {field.name: index + 1 for index, field in enumerate(dataclasses.fields(Progress))}
    others = {"phase": Phase.EVAL, "source": Source.COUNTED, "eval_loss": None}
    create(tmp_path / "record")
    writer = ProgressWriter(tmp_path / "record", 1)
    writer._write(**numbers | others)
    assert ProgressReader(tmp_path / "record").read() == writer.current
