"""The agent combines what the processes of its pod have reported."""

from dataclasses import replace
from pathlib import Path

import pytest

from ciuic.ipc.checkpoint_directory import Observations, OptimizerSettings, TrainingStage
from ciuic_agent.saves.processes import ProcessObserver


@pytest.mark.parametrize("order", [1, -1])
def test_stage_has_the_optimizers_of_rank_0_whichever_rank_has_reported_last(tmp_path: Path, order: int) -> None:
    first = TrainingStage("1", "Test", optimizers=(OptimizerSettings(1, ()),))
    observer = ProcessObserver(tmp_path, 2)
    observer.observations = [Observations(stages=(stage,)) for stage in (first, replace(first, optimizers=()))][::order]
    assert observer.list_stages() == [first]
