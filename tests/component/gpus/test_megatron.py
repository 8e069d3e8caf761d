"""Tests the Megatron adapter with the real training loop."""

import re
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from ciuic.ipc.progress import Source
from tests.support.simulated_gpus.attempts import Attempt, add_saves, move_to_store, run_attempt
from tests.support.simulated_gpus.frameworks import ASYNCHRONOUS_SAVES, prepare_bridge, prepare_megatron, prepare_swift

pytestmark = pytest.mark.suite("frameworks")

POINTERS = {"latest_checkpointed_iteration.txt", "latest_train_state.pt"}


def read_losses(attempt: Attempt) -> dict[int, str]:
    return {int(step): loss for step, loss in re.findall(r"iteration +(\d+)/.* lm loss: (\S+)", attempt.output)}


@pytest.mark.parametrize(
    "options", [ASYNCHRONOUS_SAVES, ("--pipeline-model-parallel-size", "2")], ids=["data-asynchronous", "pipeline"]
)
def test_a_restart_of_a_fine_tuning_continues_exactly(tmp_path: Path, options: tuple[str, ...]) -> None:
    program = prepare_megatron(tmp_path)
    save = tmp_path / "save"
    first_start = ["--load", str(tmp_path / "base"), "--finetune", "--no-load-optim", "--no-load-rng"]
    arguments = [*options, *first_start, "--save", str(save), "--save-interval", "3", "--train-iters", "6"]
    automatic = tmp_path / "automatic"

    first = run_attempt(tmp_path / "first", add_saves(program, "automatic", 4, automatic, full_disk_step=1), arguments)
    assert "The automatic save failed" in first.output
    assert re.findall(r"Step (\d) has a new common plan", first.output) == ["1"], "step 4 reuses it"
    assert [(Path(item.path).name, item.step) for item in first.saves] == [("iter_0000003", 3), ("iter_0000006", 6)]
    for item, files in first.saves.items():
        assert files >= {*POINTERS, f"{Path(item.path).name}/.metadata"}
    for seen in first.observations.values():
        assert (seen.open_saves, seen.findings, seen.stage_is_running) == ((), (), False)
        assert seen.stages[0].directory == str(save)
    progress = first.progress[0]
    assert progress is not None
    assert (progress.source, progress.step, progress.total_steps) == (Source.FRAMEWORK, 6, 6)
    assert f"{progress.loss:.6E}" == read_losses(first)[progress.metrics_step]

    shutil.rmtree(save / "iter_0000006")
    shutil.copy(save / "iter_0000003/train_state.pt", save / "latest_train_state.pt")
    (save / "latest_checkpointed_iteration.txt").write_text("3")
    remote_files = move_to_store(save / "iter_0000003", tmp_path / "store")
    restored = first.describe_restored(3)
    second = run_attempt(tmp_path / "second", program, arguments, restored=restored, remote_files=remote_files)
    assert read_losses(second) == {step: read_losses(first)[step] for step in (4, 5, 6)}
    assert second.fetched_bytes > 0
    for seen in second.observations.values():
        assert seen.first_steps == {restored.identity: 3}
        assert restored.checkpoint in seen.loaded
    assert str(tmp_path / "second").encode() not in (save / "iter_0000006/.metadata").read_bytes()

    shutil.rmtree(save)
    restored = replace(restored, checkpoint=str(automatic / "4/iter_0000004"), step=4)
    third = run_attempt(tmp_path / "third", add_saves(program, "requested", 5, automatic), arguments, restored=restored)
    assert read_losses(third) == {step: read_losses(first)[step] for step in (5, 6)}
    assert [Path(item.path) for item in third.saves] == [save / "iter_0000005", save / "iter_0000006"]


def test_the_torch_format_is_pooled_and_fetched_when_a_rank_loads_it(tmp_path: Path) -> None:
    program = prepare_megatron(tmp_path)
    save = tmp_path / "automatic/2/iter_0000002"
    arguments = ["--ckpt-format", "torch", "--pipeline-model-parallel-size", "2", "--save", str(tmp_path / "save")]
    arguments += ["--save-interval", "4", "--train-iters", "4"]
    first = run_attempt(tmp_path / "first", add_saves(program, "automatic", 2, tmp_path / "automatic"), arguments)
    assert "cannot be pooled" not in first.output

    remote_files = move_to_store(save, tmp_path / "store", "mp_rank_00_001/*")
    (save / "mp_rank_00_001").rmdir()
    restored = replace(first.describe_restored(4), checkpoint=str(save), step=2)
    second = run_attempt(tmp_path / "second", program, arguments, restored=restored, remote_files=remote_files)
    assert second.fetched_bytes and read_losses(second) == {step: read_losses(first)[step] for step in (3, 4)}


def test_megatron_bridge_continues_exactly_from_an_automatic_save(tmp_path: Path) -> None:
    program = prepare_bridge(tmp_path)
    save = tmp_path / "save"
    automatic = tmp_path / "automatic"
    arguments = [f"checkpoint.save={save}", "checkpoint.save_interval=3", "train.train_iters=6"]

    first = run_attempt(tmp_path / "first", add_saves(program, "automatic", 4, automatic, full_disk_step=1), arguments)
    assert "The automatic save failed" in first.output
    assert [(Path(item.path).name, item.step) for item in first.saves] == [("iter_0000003", 3), ("iter_0000006", 6)]
    for item, files in first.saves.items():
        assert files >= {*POINTERS, f"{Path(item.path).name}/.metadata"}
    for seen in first.observations.values():
        assert (seen.open_saves, seen.findings, seen.stage_is_running) == ((), (), False)
    progress = first.progress[0]
    assert progress is not None
    assert (progress.source, progress.step, progress.total_steps) == (Source.FRAMEWORK, 6, 6)
    assert f"{progress.loss:.6E}" == read_losses(first)[progress.metrics_step]

    shutil.rmtree(save)
    restored = replace(first.describe_restored(3), checkpoint=str(automatic / "4/iter_0000004"), step=4)
    requesting = add_saves(program, "requested", 5, automatic)
    second = run_attempt(tmp_path / "second", requesting, arguments, restored=restored)
    assert read_losses(second) == {step: read_losses(first)[step] for step in (5, 6)}
    assert [Path(item.path) for item in second.saves] == [save / "iter_0000005", save / "iter_0000006"]


def test_megatron_sft_continues_exactly_in_its_next_folder(tmp_path: Path) -> None:
    program = prepare_swift(tmp_path)
    before = tmp_path / "output/v0-20260101-120000"
    after = tmp_path / "output/v1-20260101-130000"
    automatic = tmp_path / "automatic"

    first = run_attempt(
        tmp_path / "first", add_saves(program, "automatic", 1, automatic, full_disk_step=3), [str(before)]
    )
    assert "The automatic save failed" in first.output
    assert [(Path(item.path).name, item.step) for item in first.saves] == [("checkpoint-2", 2), ("checkpoint-4", 4)]
    for seen in first.observations.values():
        assert (seen.open_saves, seen.findings, seen.stage_is_running) == ((), (), False)
    losses = re.findall(r"step (\d) has the loss (\S+)", first.output)
    progress = first.progress[0]
    assert progress is not None and (str(progress.step), repr(progress.loss)) == losses[-1]

    restored = first.describe_restored(2)
    remote_files = move_to_store(before / "checkpoint-2/iter_0000002", tmp_path / "store")
    second = run_attempt(tmp_path / "second", program, [str(after)], restored=restored, remote_files=remote_files)
    assert re.findall(r"step (\d) has the loss (\S+)", second.output) == losses[2:]
    assert second.fetched_bytes > 0
    assert second.observations[0].first_steps == {restored.identity: 2}

    restored = replace(restored, checkpoint=str(automatic / "1/checkpoint-1"), step=1)
    requesting = add_saves(program, "requested", 3, automatic)
    third = run_attempt(
        tmp_path / "third",
        requesting,
        [str(tmp_path / "output/v2-20260101-140000")],
        restored=restored,
        automatic_directory=automatic / "1",
    )
    assert re.findall(r"step (\d) has the loss (\S+)", third.output) == losses[1:]
    assert [item.step for item in third.saves] == [2, 3, 4]
