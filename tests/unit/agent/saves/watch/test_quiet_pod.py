"""Tests that a pod whose ranks only train scans rarely, and still notices each save at once."""

import os
import time
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from ciuic_agent.checkpoints.source import Ending
from ciuic_agent.saves.processes import Access
from ciuic_agent.saves.watch.watcher import IDLE_SCAN_SECONDS
from ciuic_store.parts import FILE_TIME_LAG_SECONDS, FileRole
from tests.support.saving_job import SavingJob, save_state

STEP_SECONDS = 0.75
"""Each step has three polls."""


@pytest.fixture(autouse=True)
def no_syncs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fsync", lambda _: None)


def train(job: SavingJob, steps: int) -> int:
    """Take steps that only write to a log, and return the last one."""
    step = max(job.script.activity.steps, default=0)
    for _ in range(steps):
        step += 1
        job.script.write("train.log", f"step {step}\n", "a", keep_open=Access.APPEND)
        job.step(step, STEP_SECONDS)
    return step


def become_quiet(job: SavingJob) -> int:
    """Train until the next scan is seconds away, and return the last step."""
    step = train(job, 20)
    while job.now - job.pods[0].watcher.tracker.scan.now > STEP_SECONDS:
        step = train(job, 1)
    assert job.now - job.pods[0].watcher._busy_at > 10
    return step


@pytest.mark.parametrize("has_saved", [False, True])
def test_scans_are_rare_and_keep_the_stored_log_current(tmp_path: Path, has_saved: bool) -> None:
    job = SavingJob(tmp_path)
    if has_saved:
        save_state(job, 1)
    last = become_quiet(job)
    watcher = job.pods[0].watcher
    job.script.after_listing = scans = Mock()
    train(job, 40)
    assert 0 < scans.call_count <= 40 * STEP_SECONDS / IDLE_SCAN_SECONDS
    assert watcher.view.lowest_step == last + 40
    update = watcher.describe_update()
    assert update is not None
    stored = (job.script.root / "train.log").read_text()[: update.files["train.log"].version.size_bytes]
    assert f"step {last + 32}\n" in stored


@pytest.mark.parametrize("nodes", [1, 2])
def test_reported_save_is_taken_at_the_next_step(tmp_path: Path, nodes: int) -> None:
    job = SavingJob(tmp_path, nodes=nodes)
    save_state(job, 1)
    step = become_quiet(job)
    with job.script.saving("last.pt"):
        job.script.write("last.pt", "new")
    job.step(step + 1, STEP_SECONDS)
    assert job.list_steps()[-1] == step and job.read_stored()["last.pt"] == "new"


@pytest.mark.parametrize(
    ("settings", "names"),
    [
        ({}, ["state.pkl"]),
        ({}, ["step-1/state.pkl", "step-1/.complete"]),
        ({"checkpoint_pattern": "state.pkl"}, ["state.pkl"]),
    ],
)
def test_unreported_save_is_taken_at_the_next_step(tmp_path: Path, settings: dict[str, Any], names: list[str]) -> None:
    job = SavingJob(tmp_path, **settings)
    for text in ("first", "overwritten"):
        step = become_quiet(job)
        for name in names:
            job.script.write(name, text)
        job.wait(STEP_SECONDS)
        job.step(step + 1, STEP_SECONDS)
        assert job.list_steps()[-1] == step and job.read_stored()[names[0]] == text


def test_unreported_save_is_not_taken_for_older_than_it_is(tmp_path: Path) -> None:
    job = SavingJob(tmp_path, checkpoint_pattern="state.pkl")
    job.script.report(has_explicit_steps=True)
    become_quiet(job)
    step = train(job, 3)
    job.script.write("state.pkl")
    job.wait(STEP_SECONDS)
    job.step(step + 1, STEP_SECONDS)
    newest = job.pods[0].watcher.newest
    assert newest is not None and newest.saved_step == step


def test_end_of_the_ranks_brings_a_scan(tmp_path: Path) -> None:
    job = SavingJob(tmp_path)
    save_state(job, 1)
    become_quiet(job)
    job.script.write("result.json")
    watcher = job.pods[0].watcher
    watcher.ending = Ending.KILLED
    watcher.poll()
    assert watcher.view.ending is Ending.KILLED and str(job.script.root / "result.json") in watcher.tracker.files


def write_other_file(job: SavingJob, name: str, text: str, slot: int = 0) -> None:
    """Write a file that the hook does not report, and let the real clock move on too."""
    job.pods[slot].script.write(name, text)
    time.sleep(2 * FILE_TIME_LAG_SECONDS)


def save_after_other_file(job: SavingJob, text: str, steps_between: int) -> None:
    """Write `scores.json` in a quiet pod, and begin a save some steps later."""
    become_quiet(job)
    write_other_file(job, "scores.json", text)
    train(job, steps_between)
    job.script.begin_save("last.pt")
    job.script.write("last.pt", text)


@pytest.mark.parametrize("is_pod_replaced", [False, True])
@pytest.mark.parametrize(("steps_between", "expected"), [(0, "old"), (2, "new")])
def test_kill_inside_a_save_undoes_only_the_files_of_its_step(
    tmp_path: Path, steps_between: int, expected: str, is_pod_replaced: bool
) -> None:
    job = SavingJob(tmp_path)
    save_state(job, 1)
    save_after_other_file(job, "old", steps_between=0)
    job.script.finish_save()
    save_after_other_file(job, "new", steps_between)
    job.stop(Ending.KILLED)
    if is_pod_replaced:
        job.replace_pod()
    job.start()
    files = job.pods[0].read_files()
    assert (files["last.pt"], files["scores.json"]) == ("old", expected)


def test_return_to_an_older_checkpoint_keeps_a_file_from_the_steps_before_its_save(tmp_path: Path) -> None:
    job = SavingJob(tmp_path)
    save_state(job, 1)
    for text in ("old", "new"):
        save_after_other_file(job, text, steps_between=2)
        job.script.finish_save()
    train(job, 2)
    job.stop()
    job.start(at_most_step=job.list_steps()[-2])
    files = job.pods[0].read_files()
    assert (files["last.pt"], files["scores.json"]) == ("old", "new")


@pytest.mark.parametrize("is_lasting", [False, True])
def test_file_from_the_steps_before_a_renamed_save_is_no_part_of_it(tmp_path: Path, is_lasting: bool) -> None:
    job = SavingJob(tmp_path, is_lasting=is_lasting)
    save_state(job, 1)
    become_quiet(job)
    write_other_file(job, "scores.json", "old")
    train(job, 2)
    with job.script.saving("last.tmp"):
        job.script.write("last.pt")
    train(job, 2)
    newest = job.pods[0].watcher.newest
    assert newest is not None
    assert [name for name, entry in newest.files.items() if entry.role is FileRole.SAVE] == ["last.pt"]


def test_unreported_file_of_another_pod_is_undone_with_the_save_of_its_step(tmp_path: Path) -> None:
    job = SavingJob(tmp_path, nodes=2)
    save_state(job, 1)
    for text in ("old", "new"):
        become_quiet(job)
        write_other_file(job, "scores.json", text, slot=1)
        train(job, 2)
        write_other_file(job, "random.pkl", text, slot=1)
        with job.script.saving("last.pt"):
            job.script.write("last.pt", text)
    train(job, 2)
    job.stop()
    job.start(at_most_step=job.list_steps()[-2])
    files = job.pods[1].read_files()
    assert (files["last.pt"], files["random.pkl"], files["scores.json"]) == ("old", "old", "new")


@pytest.mark.parametrize("settings", [{}, {"checkpoint_pattern": "state.pkl"}])
def test_late_clock_of_a_mount_completes_no_save(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, settings: dict[str, Any]
) -> None:
    job = SavingJob(tmp_path, **settings)
    monkeypatch.setattr(time, "time", lambda: time.time_ns() / 1e9 + 60)
    become_quiet(job)
    step = train(job, 2)
    job.script.write("state.pkl")
    job.wait(STEP_SECONDS)
    assert not job.list_steps()
    job.step(step + 1, STEP_SECONDS)
    assert job.list_steps() == [step]
