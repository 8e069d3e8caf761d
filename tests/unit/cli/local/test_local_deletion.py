"""What `deepseekjob delete` and the start of a new run delete on one machine, and what they must leave."""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from typer.testing import CliRunner

from ciuic_cli.local import run as run_module
from ciuic_cli.local.run import Run
from deepseekjob import ClientError
from deepseekjob.cluster.machine import Machine
from tests.support.checkpoint_files import read_tree
from tests.support.cli_apps import app
from tests.unit.cli.local_projects import COMPLETE, SAVED, claim, open_and_close, project

__all__ = ["project"]
pytestmark = pytest.mark.usefixtures("project")


def delete(arguments: str, answer: str | None = None) -> bool:
    """Run `delete`, and return whether it has succeeded."""
    result = CliRunner().invoke(app, ["delete", "--local", *arguments.split()], input=answer)
    assert isinstance(result.exception, ClientError | SystemExit | None)
    return bool(result.exit_code == 0)


@contextmanager
def running(run: Run) -> Iterator[None]:
    descriptor = run.directory.try_lock()
    assert descriptor is not None
    try:
        yield
    finally:
        os.close(descriptor)


def write_saves(run: Run) -> None:
    """Write a save to `out`, and the hidden files of this run and another one."""
    hidden = [f"{run.job.uid}/{name}" for name in ("0/held/copy", "moved/2/torn", "kept/2/theirs")] + ["other/0/other"]
    for path in (Path("out/model"), *(Path(".ciuic-out", name) for name in hidden)):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.touch()


def list_saves() -> set[str]:
    return {Path(name).name for top in ("out", ".ciuic-out") for name in read_tree(Path(top))}


def store_run(store: Path, name: str = "job") -> Run:
    (store / "local" / name).mkdir(parents=True, exist_ok=True)
    return claim(open_and_close(name=name, store=str(store), leaves=SAVED, checkpoint_directory="out"))


@pytest.mark.parametrize("arguments", ["job", "job --purge"])
def test_deletion_keeps_the_saves_and_what_was_moved_aside(arguments: str) -> None:
    run = open_and_close(name="job", leaves=SAVED, checkpoint_directory="out")
    other = open_and_close(name="other")
    write_saves(run)
    assert delete(arguments)
    assert not run.directory.path.exists() and other.directory.read("job")
    assert list_saves() == {"model", "torn", "theirs", "other"}


@pytest.mark.parametrize("arguments", ["job", "job --purge --yes"])
def test_running_run_is_not_deleted(tmp_path: Path, arguments: str) -> None:
    run = store_run(tmp_path / "store")
    write_saves(run)
    before = read_tree(tmp_path)
    with running(run):
        assert not delete(arguments)
    assert read_tree(tmp_path) == before


def test_store_is_purged_only_on_request_and_after_a_confirmation(tmp_path: Path) -> None:
    store = tmp_path / "store"
    store_run(store, "other")
    of_other = read_tree(store)
    run = store_run(store)
    before = read_tree(store)
    assert not delete("job --purge", answer="y\n")  # A pipe is no terminal.
    assert run.directory.read("job")
    assert delete("job") and not delete(f"job --purge --store {store}")
    assert read_tree(store) == before
    assert delete(f"job --purge --yes --store {store}")
    assert read_tree(store) == of_other


@pytest.mark.parametrize("is_confirmed", [False, True])
def test_answer_at_the_terminal_decides(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_confirmed: bool) -> None:
    run = store_run(tmp_path / "store")
    monkeypatch.setattr("ciuic_cli.commands.delete.sys", Mock(stdin=Mock(isatty=lambda: True)))
    assert delete("job --purge", answer="y\n" if is_confirmed else "\n") is is_confirmed
    assert run.directory.path.exists() is bool(read_tree(tmp_path / "store")) is not is_confirmed


def test_purge_leaves_what_an_earlier_run_has_stored_under_the_same_name(tmp_path: Path) -> None:
    store = tmp_path / "store"
    store_run(store)
    earlier = read_tree(store)
    assert delete("job")
    claim(open_and_close(resume="job", store=str(store)), attempt=2)
    assert delete("job --purge --yes")
    assert read_tree(store) == earlier


def test_purge_waits_until_nothing_writes_to_the_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store_run(tmp_path / "store")
    phases = ["Running", "Pending", "Failed"]
    list_objects = Machine.list_objects

    def list_with_pod(machine: Machine, path: str, selector: str = "") -> list[Any]:
        if not path.endswith("/pods"):
            return list_objects(machine, path, selector)
        assert read_tree(tmp_path / "store")
        return [{"metadata": {"name": "job-0-0"}, "status": {"phase": phases.pop(0)}}]

    monkeypatch.setattr(Machine, "list_objects", list_with_pod)
    monkeypatch.setattr("ciuic_cli.commands.delete.POLL_SECONDS", 0)
    assert delete("job --purge --yes") and not phases and not read_tree(tmp_path / "store")


def test_run_that_has_stored_nothing_is_purged_without_a_question(tmp_path: Path) -> None:
    (tmp_path / "store/local/job").mkdir(parents=True)
    run = open_and_close(name="job", store=str(tmp_path / "store"))
    assert delete("job --purge") and not run.directory.path.exists()


def test_purge_of_an_older_store_leaves_the_run_that_has_the_name_now(tmp_path: Path) -> None:
    store_run(tmp_path / "old")
    assert delete("job")
    run = store_run(tmp_path / "new")
    assert delete(f"job --purge --yes --store {tmp_path}/old")
    assert run.directory.read("job") and read_tree(tmp_path / "new") and not read_tree(tmp_path / "old")


@pytest.mark.parametrize("arguments", ["job", "--older-than 0s"])
def test_copy_of_a_project_cannot_purge_the_run_of_the_original(tmp_path: Path, arguments: str) -> None:
    store_run(tmp_path / "store")
    before = read_tree(tmp_path / "store")
    os.chdir(shutil.copytree(".", "../copy"))
    assert delete("job")
    delete(f"{arguments} --purge --yes --store {tmp_path}/store")
    assert read_tree(tmp_path / "store") == before


def test_purge_by_age_takes_only_old_runs_of_deleted_jobs(tmp_path: Path) -> None:
    store = tmp_path / "store"
    for name in ("existing", "old"):
        store_run(store, name)
    for path in store.rglob("*"):
        os.utime(path, (0, 0))
    store_run(store, "recent")
    assert delete("old recent")
    assert not delete(f"--purge --older-than 1d --store {store}") and read_tree(store / "local/old")
    assert delete(f"--purge --older-than 1d --yes --store {store}")
    assert {Path(name).parts[1] for name in read_tree(store)} == {"existing", "recent"}


@pytest.mark.parametrize("status", [SAVED, {"state": "Failed"}], ids=["continued", "begun again"])
def test_start_clears_the_state_only_of_a_run_without_progress(status: dict[str, Any]) -> None:
    first = open_and_close(name="job", leaves=status, checkpoint_directory="out")
    write_saves(first)
    files = [first.directory.log, first.directory.rotated_log, first.directory.path / "requests.json"]
    for path in files:
        path.write_text("{}")
    is_continued = open_and_close(name="job", checkpoint_directory="out").is_continued
    assert is_continued is (status is SAVED)
    assert [path.exists() for path in files] == [is_continued] * 3
    assert list_saves() == {"model", "torn", "theirs", "other"} | ({"copy"} if is_continued else set())


def test_second_start_of_a_running_run_is_refused_and_changes_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run_module, "LOCK_SECONDS", 0)
    run = open_and_close(name="job")
    before = read_tree(run.directory.path)
    with running(run), pytest.raises(ClientError, match="already running"):
        open_and_close(name="job")
    assert read_tree(run.directory.path) == before


def test_view_is_not_taken_for_a_runner() -> None:
    directory = open_and_close().directory
    with os.fdopen(directory.try_lock(shared=True) or -1):
        assert not directory.is_running()


def test_old_unnamed_run_is_not_deleted_while_it_runs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(run_module, "KEPT_UNNAMED_RUNS", 1)
    oldest = open_and_close()
    os.utime(oldest.directory.path / "job.json", (0, 0))
    with running(oldest):
        for _ in range(3):
            open_and_close(leaves=COMPLETE)
    assert oldest.directory.read("job")
