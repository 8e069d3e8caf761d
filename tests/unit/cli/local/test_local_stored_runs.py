"""How a local run is handed from one machine to the next, with a directory as the store."""

import os
import shutil
import threading
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from ciuic_api.status.job import State
from ciuic_cli.local import manifest, release, stored_run
from ciuic_cli.local.run import Run, predict_start
from ciuic_store.backends.base import StoreUnreachableError
from deepseekjob import ClientError
from deepseekjob.cluster.machine import Machine, find_root
from tests.unit.cli.local_projects import COMPLETE, SAVED, build_job, claim, open_and_close, project, record_end

__all__ = ["project"]
pytestmark = pytest.mark.usefixtures("project")


@pytest.fixture
def store(tmp_path: Path) -> str:
    (tmp_path / "store/local/job").mkdir(parents=True)
    return str(tmp_path / "store")


def start(store: str, line: str = "python train.py", **options: Any) -> Run:
    return open_and_close(line, **{"name": "job", "store": store} | options)


def hand_over(run: Run) -> None:
    assert run.location is not None
    release.release_run(run.location.config, run.job.uid)


def change_machine(name: str) -> None:
    Path("..", name).mkdir(exist_ok=True)
    os.chdir(Path("..", name))


def test_new_run_is_private_until_its_owner_shares_it(store: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(manifest, "_find_device", lambda path: path)  # The store is on another disk.
    Path(store, "local/job").rmdir()
    Path(store, "local").rmdir()
    Path(store).chmod(0o777)
    claim(start(store))
    run = Path(store, "local/job")
    assert {path.stat().st_mode & 0o777 for path in (run, *run.iterdir()) if path.is_dir()} == {0o700}
    assert run.parent.stat().st_mode & 0o777 == 0o777, "others can still begin their own runs"
    run.chmod(0o750)
    start(store)
    assert run.stat().st_mode & 0o777 == 0o750


def test_run_that_is_not_released_is_taken_over_only_with_resume(store: str) -> None:
    first = claim(start(store))
    change_machine("second")
    with pytest.raises(ClientError, match="still running elsewhere"):
        start(store)
    run = start(store, resume="job")
    assert run.is_continued and run.job.take_over == first.job.uid != run.job.uid


@pytest.mark.parametrize("has_checkpoint", [False, True])
def test_released_run_continues_with_the_same_command_or_has_nothing_to_lose(store: str, has_checkpoint: bool) -> None:
    hand_over(claim(start(store), has_checkpoint=has_checkpoint))
    change_machine("second")
    run = start(store)
    assert run.is_continued is has_checkpoint and not run.job.take_over
    assert run.body["spec"]["checkpoint"]["run"] == "local/job"  # The planner continues only a run that is named.
    if has_checkpoint:
        with pytest.raises(ClientError, match="another command"):
            start(store, env={"RATE": "2"})
    else:
        start(store, env={"RATE": "2"})


@pytest.mark.parametrize("has_checkpoint", [False, True])
def test_run_that_has_completed_elsewhere_is_not_trained_again(store: str, has_checkpoint: bool) -> None:
    record_end(claim(start(store), has_checkpoint=has_checkpoint), State.COMPLETE)
    change_machine("second")
    assert start(store).job.status.state is State.COMPLETE
    with pytest.raises(ClientError, match="another command"):
        start(store, "python other.py")


def test_completion_of_an_earlier_owner_does_not_count(store: str) -> None:
    record_end(claim(start(store)), State.COMPLETE)
    change_machine("second")
    hand_over(claim(start(store, resume="job"), attempt=2))
    change_machine("third")
    run = start(store)
    assert run.is_continued and run.job.status.state is not State.COMPLETE


def test_run_that_was_killed_before_it_recorded_progress_continues_on_its_machine(store: str) -> None:
    claim(start(store))
    assert start(store).is_continued


def test_machine_does_not_go_back_behind_what_another_one_has_trained(store: str) -> None:
    first = claim(start(store, leaves=SAVED, resume_args="--load"))
    change_machine("second")
    second = claim(start(store, resume="job"), attempt=2)
    hand_over(first)  # A late release of the earlier owner changes nothing.
    assert second.location is not None
    stored = stored_run.read_stored_run(second.location)
    assert stored is not None and not stored.owner.is_released
    hand_over(second)
    change_machine("project")
    with pytest.raises(ClientError, match="has continued run job elsewhere"):
        start(store)
    run = start(store, resume="job")
    assert run.job.take_over == second.job.uid and run.job.uid != first.job.uid
    assert run.job.status.attempt == 0 and run.body["spec"]["checkpoint"]["resumeArgs"] == ["--load"]


@pytest.mark.parametrize("status", [SAVED, COMPLETE], ids=["completed elsewhere", "completed here"])
def test_completion_on_either_machine_counts(store: str, status: dict[str, Any]) -> None:
    claim(start(store, leaves=status))
    change_machine("second")
    record_end(claim(start(store, resume="job"), attempt=2), State.COMPLETE if status is SAVED else State.FAILED)
    change_machine("project")
    assert start(store).job.status.state is State.COMPLETE


def test_unreadable_store_is_not_taken_for_an_empty_one(store: str, monkeypatch: pytest.MonkeyPatch) -> None:
    first = start(store, leaves=SAVED)
    monkeypatch.setattr(stored_run, "open_store", Mock(side_effect=StoreUnreachableError("no route")))
    assert start(store).job.uid == first.job.uid  # The saves on this machine may be enough.
    change_machine("second")
    with pytest.raises(ClientError, match="cannot be read: no route"):
        start(store)


@pytest.mark.parametrize("is_silent", [False, True])
def test_store_that_fails_or_hangs_is_reported(store: str, monkeypatch: pytest.MonkeyPatch, is_silent: bool) -> None:
    run = claim(start(store))
    has_ended = threading.Event()

    def fail(_config: object) -> None:
        if is_silent:
            has_ended.wait(60)
        raise StoreUnreachableError("no route")

    monkeypatch.setattr(release, "report_warning", warn := Mock())
    hand_over(run)
    assert not warn.called
    for module, limit in ((release, "RELEASE_SECONDS"), (stored_run, "READ_SECONDS")):
        monkeypatch.setattr(module, "open_store", fail)
        if is_silent:
            monkeypatch.setattr(module, limit, 0)
    hand_over(run)
    with pytest.raises(ClientError, match="no answer" if is_silent else "no route"):
        start(store)
    has_ended.set()
    assert "--resume" in warn.call_args.args[0]


def test_copy_of_a_project_gets_its_own_run_in_the_store_and_keeps_it(store: str) -> None:
    original = claim(start(store, leaves=SAVED | {"state": "Running"}))
    os.chdir(shutil.copytree(".", "../copy"))
    first, second = start(store).location, start(store).location
    assert original.location is not None and first is not None and second is not None
    assert original.location.uri != first.uri == second.uri


@pytest.mark.parametrize(
    ("status", "expected"), [({}, "Would run"), (SAVED, "Would continue"), (COMPLETE, "already complete")]
)
def test_dry_run_predicts_the_start_and_changes_nothing(store: str, status: dict[str, Any], expected: str) -> None:
    run = start(store, leaves=status)
    before = run.directory.read("job")
    assert expected in predict_start(Machine(find_root()), build_job(name="job", store=store))
    assert run.directory.read("job") == before
