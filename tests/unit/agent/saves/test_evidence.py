"""On a disk that outlives the pod, a restart moves, replaces or deletes a file only with evidence."""

import os
import re
import subprocess
import time
from contextlib import nullcontext
from pathlib import Path

import pytest

from ciuic.ipc.checkpoint_directory import Scope, TrainingStage
from ciuic.protocol.records import CheckpointId
from ciuic_agent.checkpoints.source import Ending
from ciuic_agent.saves import file_policy
from ciuic_agent.saves.processes import Access
from tests.support.checkpoint_files import read_tree
from tests.support.saving_job import SavingJob, list_findings, save_state
from tools.python_environment import ROOT


@pytest.fixture(autouse=True)
def no_syncs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fsync", lambda _: None)


def tear_save(job: SavingJob, step: int, name: str = "last.pt") -> None:
    job.step(step)
    job.script.begin_save(name)
    job.script.write(name, "torn", keep_open=Access.WRITE)
    job.wait()


def complete(job: SavingJob) -> dict[str, bytes]:
    """Let the job succeed, and return the files that remain in its hidden directory."""
    job.stop(Ending.SUCCEEDED)
    for pod in job.pods:
        pod.saves.free_hidden_files(is_complete=True)
    return {name.rpartition("/")[2]: data for name, data in read_tree(job.base / "disk-0/.ciuic-out").items()}


def test_reference_has_one_row_for_each_rule_in_the_same_order() -> None:
    page = (ROOT / "docs/reference/files.md").read_text()
    numbers = re.findall(r'"""Rule (\d+)\.', Path(file_policy.__file__).read_text())
    assert re.findall(r"^\| (\d+) \|", page, re.MULTILINE) == numbers == [str(number) for number in range(1, 11)]
    assert [str(rule.__doc__).split()[1] for rule in file_policy.RULES] == [f"{number}." for number in range(1, 8)]


def test_used_directory_of_a_framework_is_not_emptied(tmp_path: Path) -> None:
    job = SavingJob(tmp_path, is_lasting=True)
    root = str(job.script.root)
    job.script.report(stages=(TrainingStage("1", "Test", root),), directories=(root,), reports_saves=True)
    job.wait()
    job.script.write("events", keep_open=Access.APPEND)
    job.script.write("baseline/model.bin")
    job.step(1)
    for _ in range(3):
        job.end()
        job.start()
    assert job.pods[0].read_files().keys() == {"events", "baseline/model.bin"}


@pytest.mark.parametrize("pattern", [None, "*.pt"])
@pytest.mark.parametrize("is_lost", [False, True])
def test_torn_save_is_undone_and_the_files_of_a_neighbor_stay(
    tmp_path: Path, pattern: str | None, is_lost: bool, caplog: pytest.LogCaptureFixture
) -> None:
    job = SavingJob(tmp_path, is_lasting=True, checkpoint_pattern=pattern)
    theirs = ("other.pt", "notes.txt", "other/latest")
    job.step(10)
    for name in theirs:
        job.script.write(name, "early")
    save_state(job, 10)
    job.step(20)
    for name in (*theirs, "new.pt"):
        job.script.write(name, "final")
    tear_save(job, 20)
    if is_lost:
        job.script.write("last.pt", " and longer", "a")
        job.replace_pod(keeps_disk=True)
    else:
        job.end()
    job.start()
    assert job.pods[0].read_files() == {"last.pt": "10", **dict.fromkeys((*theirs, "new.pt"), "final")}
    assert re.search(r"moved last\.pt from .* because its save was not finished", caplog.text)
    assert not complete(job) and not (tmp_path / "disk-0/.ciuic-out").exists()


@pytest.mark.parametrize(
    ("name", "text", "expected_step"),
    [
        ("other/step.txt", "{}", 20),
        ("other/newest.txt", "step-0{}", 20),
        ("latest", "other/global_step{}77", 20),
        ("latest", "other/step-0{}", 20),
        ("latest", "step-0{}", 10),
        ("newest.txt", "out/step-0{}", 10),
        ("latest_checkpointed_iteration.txt", "{}", 10),
    ],
)
def test_pointer_goes_back_only_if_it_names_the_undone_save(
    tmp_path: Path, name: str, text: str, expected_step: int
) -> None:
    job = SavingJob(tmp_path, is_lasting=True)
    job.step(10)
    job.script.write(name, text.format(10))
    with job.script.saving("step-010", Scope.JOB):
        job.script.write("step-010")
    job.wait()
    job.step(20)
    job.script.write("other/step-020")
    job.script.write(name, text.format(20))
    tear_save(job, 20, "step-020")
    job.end()
    job.start()
    files = job.pods[0].read_files()
    assert "step-020" not in files and files[name] == text.format(expected_step)


@pytest.mark.parametrize("seconds_later", [-3600, 10])
def test_file_that_has_changed_after_the_loss_of_the_agent_stays(tmp_path: Path, seconds_later: int) -> None:
    job = SavingJob(tmp_path, is_lasting=True)
    save_state(job, 10)
    tear_save(job, 20)
    job.replace_pod(keeps_disk=True)
    job.script.write("last.pt", "1000")
    os.utime(job.script.root / "last.pt", (time.time() + seconds_later,) * 2)
    job.start()
    assert job.pods[0].read_files() == {"last.pt": "1000"}


def test_file_that_a_neighbor_adds_to_a_finished_save_is_never_deleted(tmp_path: Path) -> None:
    job = SavingJob(tmp_path, is_lasting=True)
    for step in (10, 20, 30):
        job.step(step)
        with job.script.saving(f"step-{step}", Scope.JOB):
            job.script.write(f"step-{step}/model")
        job.wait()
        job.step(step + 1)
        job.script.write(f"step-{step}/score-{step}.json", "theirs")
        job.wait()
    job.end()
    job.start(at_most_step=10)
    assert "step-20/model" not in job.pods[0].read_files()
    remaining = complete(job).keys() | {name.rpartition("/")[2] for name in job.pods[0].read_files()}
    assert remaining >= {"score-10.json", "score-20.json", "score-30.json"}


def test_unfinished_save_leaves_the_earlier_files_of_its_directory(tmp_path: Path) -> None:
    (tmp_path / "disk-0/out/state").mkdir(parents=True)
    (tmp_path / "disk-0/out/state/README").write_text("mine")
    job = SavingJob(tmp_path, is_lasting=True)
    job.step(10)
    job.script.begin_save("state")
    job.script.write("state/model", "torn")
    job.end()
    job.start()
    assert job.pods[0].read_files() == {"state/README": "mine"}


def test_directory_without_its_marker_is_moved_but_never_deleted_without_evidence(tmp_path: Path) -> None:
    job = SavingJob(tmp_path, is_lasting=True, completion_marker="step-*/DONE")
    job.script.write("step-10/seen", keep_open=Access.WRITE)
    job.script.write("step-10/unseen")
    job.wait()
    job.end()
    job.start()
    assert not list(job.script.root.iterdir())
    assert complete(job).keys() == {".gitignore", "unseen"}


@pytest.mark.parametrize("is_reported", [False, True])
@pytest.mark.parametrize("is_shared", [False, True])
def test_rollback_moves_later_saves_with_their_pointers(tmp_path: Path, is_reported: bool, is_shared: bool) -> None:
    job = SavingJob(tmp_path, nodes=1 + is_shared, is_shared=is_shared, is_lasting=True, checkpoint_pattern="step-*")
    root = job.script.root
    for step in (10, 20, 30):
        job.step(step)
        if is_reported:
            job.script.begin_save(f"step-{step}")
        job.script.write(f"step-{step}/model", str(step))
        if is_reported:
            job.script.finish_save(Scope.JOB)
        for name, text in (("latest", f"step-{step}"), ("newest.txt", f"{step}\n"), ("notes", f"seen {step}")):
            job.script.write(name, text)
        (root / "current").unlink(missing_ok=True)
        (root / "current").symlink_to(f"step-{step}")
        job.wait()
        job.step(step + 1)
    job.end()
    job.script.write("step-20/model", "edited by a person")
    assert job.start(at_most_step=10) == CheckpointId(10, 1)
    assert (root / "current").readlink() == Path("step-10")
    (root / "current").unlink()
    pointers = {"latest": "step-10", "newest.txt": "10\n"}
    assert job.pods[0].read_files() == {
        "step-10/model": "10",
        "step-20/model": "edited by a person",
        "notes": "seen 30",
        **pointers,
    }
    assert ("model" in complete(job)) != is_reported


def test_rollback_replaces_an_undeclared_save_and_keeps_it(tmp_path: Path) -> None:
    job = SavingJob(tmp_path, is_lasting=True)
    for step in (10, 20):
        job.step(step)
        job.script.write("state.pkl", f"{step}".ljust(1000))
        job.wait()
        job.step(step + 1, 9)
    job.end()
    job.start(at_most_step=10)
    assert job.pods[0].read_files()["state.pkl"].strip() == "10" and complete(job)["state.pkl"].strip() == b"20"


def test_restore_leaves_the_save_of_another_job_in_place_and_says_so(tmp_path: Path) -> None:
    job = SavingJob(tmp_path, is_lasting=True)
    job.step(10)
    with job.script.saving("state"):
        job.script.write("state/model", "10")
        job.script.write("state/optimizer", "10")
    job.step(11)
    job.replace_pod()
    job.script.write("state/model", "theirs")
    job.start()
    assert job.pods[0].read_files() == {"state/model": "theirs"}
    assert "has not replaced" in list_findings(job)[0]


def test_restore_neither_moves_nor_follows_the_link_of_a_person(tmp_path: Path) -> None:
    job = SavingJob(tmp_path, is_lasting=True)
    (job.script.root / "state/empty").mkdir(parents=True)
    save_state(job, 10, "state/model")
    job.replace_pod()
    (tmp_path / "elsewhere").mkdir()
    job.script.root.mkdir(parents=True)
    (job.script.root / "state").symlink_to(tmp_path / "elsewhere")
    job.start()
    assert (job.script.root / "state").is_symlink() and not list((tmp_path / "elsewhere").iterdir())


def test_pod_follows_the_deletion_of_a_save_only_for_its_own_files(tmp_path: Path) -> None:
    job = SavingJob(tmp_path, nodes=2, is_lasting=True, checkpoint_pattern="step-*")
    second = job.pods[1].script
    for step in (10, 20):
        job.step(step)
        second.write(f"step-{step}/theirs")
        with second.saving(f"step-{step}/shard"):
            second.write(f"step-{step}/shard")
        job.script.write(f"step-{step}/model")
        job.wait()
        job.step(step + 1)
    subprocess.run(["rm", "-r", job.script.root / "step-10"], check=True)
    job.step(22)
    job.step(23)
    assert job.pods[1].read_files().keys() == {"step-10/theirs", "step-20/theirs", "step-20/shard"}


def test_hidden_directory_ignores_itself_in_git(tmp_path: Path) -> None:
    job = SavingJob(tmp_path, is_lasting=True)
    save_state(job, 10)
    subprocess.run(["git", "init", "-q", tmp_path / "disk-0"], check=True)
    assert subprocess.check_output(["git", "-C", tmp_path / "disk-0", "status", "--porcelain"]) == b"?? out/\n"


@pytest.mark.parametrize("is_reported", [False, True])
def test_evidence_outlasts_an_attempt_but_does_not_grow(tmp_path: Path, is_reported: bool) -> None:
    job = SavingJob(tmp_path, is_lasting=True, checkpoint_pattern="step-*")
    save_state(job, 10, "step-10")
    job.step(20)
    with job.script.saving("step-20") if is_reported else nullcontext():
        job.script.write("step-20")
    job.step(21)
    job.end()
    assert job.start() == CheckpointId(20, 1)
    job.end()
    job.start(at_most_step=10)
    assert job.pods[0].read_files().keys() == {"step-10"}
    assert ("step-20" in complete(job)) is not is_reported


def test_copy_that_the_script_has_changed_is_not_deleted(tmp_path: Path) -> None:
    job = SavingJob(tmp_path, nodes=2, is_lasting=True)
    save_state(job, 10)
    job.end()
    job.start()
    save_state(job, 20)
    job.end()
    job.pods[1].script.write("last.pt", "of a person")
    job.start()
    assert job.pods[1].read_files() == {"last.pt": "of a person"}


def test_new_pod_deletes_an_input_only_if_the_script_had_deleted_that_version(tmp_path: Path) -> None:
    job = SavingJob(tmp_path, upload_files={"same": "a", "edited": "a", "used": "a"})
    for name in ("same", "edited"):
        (job.pods[0].workspace / name).unlink()
    job.wait(60)
    job.stop()
    job.upload_files = {"same": "a", "edited": "b", "used": "a"}
    job.replace_pod()
    job.start()
    assert {path.name for path in job.pods[0].workspace.iterdir()} == {"edited", "used"}


@pytest.mark.parametrize("is_lasting", [False, True])
def test_results_count_as_missing_until_they_would_outlive_the_pod(tmp_path: Path, is_lasting: bool) -> None:
    job = SavingJob(tmp_path, is_lasting=is_lasting)
    saves = job.pods[0].saves
    save_state(job, 10)
    job.script.write("model.bin")
    assert not saves.describe_use().has_stored_results
    job.end(Ending.SUCCEEDED)
    assert saves.attempt is not None
    saves.attempt.watcher.has_finished = True
    assert not saves.describe_use().has_stored_results
    saves.attempt.describe_final_update()
    saves.attempt.finished_token = "final"
    assert saves.list_missing_results() == ([] if is_lasting else [str(job.script.root)])
    assert not saves.describe_use().has_stored_results
    assert saves.upload_update(lambda: True) and not saves.list_missing_results()
    assert saves.describe_use().has_stored_results


def test_update_frees_only_the_chunks_that_no_checkpoint_needs(tmp_path: Path) -> None:
    job = SavingJob(tmp_path)

    def update_notes(text: str) -> None:
        job.script.write("notes", text)
        job.wait(0.3)
        job.update_mirror()

    save_state(job, 10)
    update_notes("first")
    update_notes("other")
    assert job.count_stored_bytes() == len("10") + len("other")
    save_state(job, 20)
    update_notes("third")
    update_notes("final")
    assert job.read_stored() == {"last.pt": "20", "notes": "other"}
    assert job.read_stored(CheckpointId(10, 1)) == {"last.pt": "10"}


def test_restart_in_the_same_pod_leaves_the_workspace_alone(tmp_path: Path) -> None:
    job = SavingJob(tmp_path, is_lasting=True, upload_files={})
    notes = job.pods[0].workspace / "notes"
    notes.write_text("stored")
    save_state(job, 10)
    job.end()
    notes.write_text("newer than the store")
    job.start()
    assert notes.read_text() == "newer than the store"
