"""Tests the adapter for torchtitan and torch.distributed.checkpoint with the real training loop."""

import re
from dataclasses import replace
from pathlib import Path

import pytest

from ciuic.ipc.progress import Source
from tests.support.simulated_gpus.attempts import add_saves, move_to_store, run_attempt
from tests.support.simulated_gpus.frameworks import prepare_torchtitan

pytestmark = pytest.mark.suite("frameworks")


def test_a_restart_in_a_new_folder_continues_exactly(tmp_path: Path) -> None:
    program = prepare_torchtitan(tmp_path)
    before = tmp_path / "run-20260101-120000"
    after = tmp_path / "run-20260101-130000"
    settings = {"STEPS": "5", "SAVE_INTERVAL": "2"}
    asynchronous = settings | {"ASYNC_MODE": "async"}
    automatic = tmp_path / "automatic"

    with_automatic = add_saves(program, "automatic", 1, automatic, full_disk_step=3)
    first = run_attempt(tmp_path / "first", with_automatic, ["--output-dir", str(before)], variables=asynchronous)
    assert "The automatic save failed" in first.output
    # The last save has only the model, so it is not a checkpoint.
    assert [(Path(save.path).name, save.step) for save in first.saves] == [("step-2", 2), ("step-4", 4)]
    assert (before / "checkpoint/step-5/.metadata").exists()
    for save, files in first.saves.items():
        assert f"step-{save.step}/.metadata" in files
    for seen in first.observations.values():
        assert (seen.open_saves, seen.findings, seen.stage_is_running) == ((), (), False)
    progress = first.progress[0]
    assert progress is not None and progress.loss is not None
    assert (progress.source, progress.step, progress.total_steps) == (Source.FRAMEWORK, 5, 5)
    assert re.search(rf"step: +5 .*loss: +{progress.loss:.5f}", first.output)

    restored = first.describe_restored(2)
    remote_files = move_to_store(before / "checkpoint/step-2", tmp_path / "store")
    arguments = ["--output-dir", str(after)]
    second = run_attempt(
        tmp_path / "second", program, arguments, restored=restored, remote_files=remote_files, variables=settings
    )
    assert second.progress[0] is not None and second.progress[0].loss == progress.loss
    assert second.fetched_bytes > 0
    for seen in second.observations.values():
        assert seen.first_steps == {restored.identity: 2}
        assert restored.checkpoint in seen.loaded

    restored = replace(restored, checkpoint=str(automatic / "1/step-1"), step=1)
    requesting = add_saves(program, "requested", 3, automatic)
    arguments = ["--output-dir", str(tmp_path / "run-20260101-140000")]
    third = run_attempt(
        tmp_path / "third",
        requesting,
        arguments,
        restored=restored,
        variables=asynchronous,
        automatic_directory=automatic,
    )
    assert (automatic / "1/step-1/__1.metadata").exists() and "Traceback" not in third.output
    assert third.progress[0] is not None and third.progress[0].loss == progress.loss
    assert [save.step for save in third.saves] == [2, 3, 4]
