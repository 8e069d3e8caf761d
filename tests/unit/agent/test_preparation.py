"""The problem that a pod reports while it repeats its preparation."""

from pathlib import Path
from unittest.mock import Mock

from ciuic_agent.project import preparation
from ciuic_agent.project.errors import PreparationError
from tests.support.builders import agent_config


async def test_problem_stays_until_a_retry_gets_further(monkeypatch, tmp_path: Path) -> None:
    tries = [["1 GiB"], ["1 GiB"], ["1 GiB", "2 GiB"]]

    def fetch(config, announce, has_run) -> None:
        for detail in tries.pop(0):
            announce("Downloading", detail)
        if tries:
            raise PreparationError("503", "Check the store.", is_permanent=False)

    monkeypatch.setattr(preparation, "fetch_datasets", fetch)
    monkeypatch.setattr(preparation, "RETRY_SECONDS", (0.001, 0.001))
    states = []
    config = agent_config(datasets_directory=str(tmp_path))
    project = preparation.Project(config, {}, Mock(), {}, lambda: states.append(project.state))
    await project.prepare(has_run=False)
    failed = ("", "Downloading: 1 GiB", True)
    repeated = ("Downloading", "1 GiB", True)
    assert [state and (state.message, state.detail, state.problem is not None) for state in states] == [
        ("Downloading", "1 GiB", False),
        *(failed, repeated) * 2,
        ("Downloading", "2 GiB", False),
        None,
    ]
