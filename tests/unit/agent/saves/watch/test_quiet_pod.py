"""Tests that a pod whose ranks only train scans rarely, and still notices each save at once."""

import os
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from ciuic_agent.checkpoints.source import Ending
from ciuic_agent.saves.processes import Access
from ciuic_agent.saves.watch.watcher import IDLE_SCAN_SECONDS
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
