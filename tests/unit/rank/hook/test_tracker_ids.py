"""The IDs of tracker runs are equal across attempts, and never equal within one.

The suite `frameworks` uses the real clients.
"""

from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from ciuic.hook import trackers
from ciuic.ipc.attempt_directory import ATTEMPT_DIR
from ciuic.ipc.rank_env import RUN_ID
from ciuic.protocol.records import CheckpointId
from ciuic_api.wire.lineage import Attempt, derive_run_id, select_run_id

StartAttempt = Callable[..., Callable[..., Any]]


@pytest.fixture(params=["wandb", "swanlab"])
def library(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def start_attempt(
    library: str, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> StartAttempt:
    """Provide a function that begins an attempt. It returns the library's `init`, which returns its arguments."""

    def start(**variables: str) -> Callable[..., Any]:
        directory: Path = tmp_path_factory.mktemp("attempt")
        for name, value in {RUN_ID: "run", "RANK": "0", ATTEMPT_DIR: str(directory), **variables}.items():
            monkeypatch.setenv(name, value)
        module = SimpleNamespace(init=lambda **arguments: arguments)
        monkeypatch.setattr(trackers, "after_import", lambda name, attach: name == library and attach(module))
        trackers.install()
        return module.init  # type: ignore[no-any-return]

    return start


def test_id_depends_on_the_run_and_the_rank_but_not_on_the_time(start_attempt: StartAttempt) -> None:
    first = start_attempt()(name="tiny-2026-01-02_03:04:05")
    assert first["resume"] == "allow"
    assert start_attempt()(name="tiny-2026-01-02_09:00:00", id=None, resume=True)["id"] == first["id"]
    for variables in ({RUN_ID: "other"}, {"RANK": "1"}):
        assert start_attempt(**variables)(name=first["name"])["id"] != first["id"]


def test_runs_of_one_attempt_are_never_merged(start_attempt: StartAttempt) -> None:
    init = start_attempt()
    folds = [init(name=f"fold-{index}")["id"] for index in (0, 1)]
    assert folds[0] != folds[1] and "id" not in init(name="fold-0")
    assert start_attempt()(name="fold-1")["id"] == folds[1], "a restart may skip finished work"


@pytest.mark.parametrize("arguments", [{"id": "mine"}, {"resume": "never"}, {"resume": False}, {"resume": "must"}])
def test_choice_of_the_script_is_kept(start_attempt: StartAttempt, arguments: dict[str, Any]) -> None:
    assert start_attempt()(**arguments) == arguments


def test_choice_in_a_variable_is_kept(start_attempt: StartAttempt, library: str) -> None:
    assert start_attempt(**{f"{library.upper()}_RUN_ID": "mine"})() == {}


def test_only_a_restored_checkpoint_passes_on_the_id_of_an_earlier_job() -> None:
    attempts = [Attempt(attempt=1, run_id="earlier"), Attempt(attempt=2), Attempt(attempt=3, run_id="\0")]
    assert select_run_id("uid", CheckpointId(10, 1), attempts) == "earlier"
    for restored in (None, CheckpointId(10, 2), CheckpointId(10, 3)):
        assert select_run_id("uid", restored, attempts) == derive_run_id("uid") != derive_run_id("other")
