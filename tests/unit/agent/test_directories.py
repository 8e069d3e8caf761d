"""Tests of how directory checkpoints are recognized, staged and archived."""

import errno
import io
import os
import shutil
import tarfile
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from ciuic_api.wire.lineage import CheckpointId
from ciuic_trainer.agent.directories import layouts
from ciuic_trainer.agent.directories.archive import ArchiveReader, FileChangedError, Part
from ciuic_trainer.agent.directories.volume import Volume
from ciuic_trainer.agent.directories.watcher import DirectoryWatcher, WatchedAttempt
from ciuic_trainer.hook import trainer_resume
from ciuic_trainer.ipc import workers
from ciuic_trainer.ipc.checkpoint_directory import ACKNOWLEDGMENT_FILE, RESUME_ENV, read_trainer_info
from tests.support.checkpoint_files import read_tree, save_deepspeed, save_trainer, write_file, write_torch_file


def list_complete_steps(root: Path) -> list[int]:
    steps = []
    for step, name in layouts.list_candidates(root):
        files = layouts.list_files(root, name)
        layout = layouts.detect_layout(root, name, files)
        if layout and layouts.is_complete(root, name, layout, files, rank_count=2):
            steps.append(step)
    return steps


def test_checkpoints_are_complete_only_after_their_last_file(tmp_path: Path) -> None:
    for rank in (0, 1):
        save_trainer(tmp_path, 1, rank)
    write_file(tmp_path / "checkpoint-1/trainer_state.json", '{"global')
    save_deepspeed(tmp_path, 2, 0)
    write_file(tmp_path / "step-3/__0_0.distcp")
    write_torch_file(tmp_path / "epoch=9-step=4-v1.ckpt", truncated=True)
    write_file(tmp_path / "v2-iter_005/state")
    assert list_complete_steps(tmp_path) == []
    save_trainer(tmp_path, 1, 0)
    save_deepspeed(tmp_path, 2, 1)
    write_file(tmp_path / "step-3/.metadata")
    write_torch_file(tmp_path / "epoch=9-step=4-v1.ckpt")
    write_file(tmp_path / "v2-iter_005/.complete")
    assert list_complete_steps(tmp_path) == [5, 4, 3, 2, 1]


def stage_checkpoint(root: Path) -> ArchiveReader:
    volume, checkpoint, name = Volume(root, "uid"), CheckpointId(1, 1), "checkpoint-1"
    save_trainer(root, 1, 0)
    files = layouts.list_files(root, name)
    part = Part(
        checkpoint=checkpoint, root=str(root), name=name, layout=layouts.Layout.TRAINER, slots=(0,), files=files
    )
    assert volume.stage(part)
    return ArchiveReader(part, volume.get_staging_dir(checkpoint), lambda: True)


@pytest.mark.parametrize("has_links", [True, False])
def test_staged_checkpoint_survives_rotation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_links: bool) -> None:
    if not has_links:
        monkeypatch.setattr(os, "link", Mock(side_effect=OSError(errno.ENOTSUP, "not supported")))
    archive = stage_checkpoint(tmp_path / "output")
    saved = read_tree(tmp_path / "output")
    shutil.rmtree(tmp_path / "output")
    with tarfile.open(fileobj=io.BytesIO(archive.read())) as tar:
        assert {name: file.read() for name in tar.getnames()[1:] if (file := tar.extractfile(name))} == saved


def test_file_that_changes_after_staging_is_not_archived(tmp_path: Path) -> None:
    archive = stage_checkpoint(tmp_path / "output")
    write_file(tmp_path / "output/checkpoint-1/latest", "a different and longer tag")
    with pytest.raises(FileChangedError):
        archive.read()


def test_entries_in_an_unknown_format_are_not_moved(tmp_path: Path) -> None:
    volume = Volume(tmp_path / "output", "uid")
    assert volume.join(1, 0) and not volume.join(1, 1)
    for path in ("checkpoint-5/own.pt", "samples-6/text", "step-7/__0_0.distcp"):
        write_file(volume.root / path)
    volume.move_incomplete_aside(2, -1, set(), nodes=2, ranks_per_node=1)
    assert sorted(read_tree(volume.root)) == ["checkpoint-5/own.pt", "samples-6/text"]


def test_only_the_first_train_call_is_resumed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in (ACKNOWLEDGMENT_FILE, "trainer_state.json"):
        write_file(tmp_path / name)
    for name, value in {workers.ATTEMPT_DIR: str(tmp_path), RESUME_ENV: str(tmp_path), "LOCAL_RANK": "0"}.items():
        monkeypatch.setenv(name, value)
    train, trainer = Mock(), SimpleNamespace(args=SimpleNamespace(output_dir=tmp_path, save_strategy="no"))
    for _ in range(2):
        trainer_resume._train(train, trainer)
    assert [call.kwargs for call in train.call_args_list] == [{"resume_from_checkpoint": str(tmp_path)}, {}]
    info = read_trainer_info(tmp_path, 0)
    assert info is not None and info.repeated and "save_strategy" in info.problem


@pytest.mark.parametrize("stage", ["first", "second"])
def test_changed_output_dir_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, stage: str) -> None:
    write_file(tmp_path / ACKNOWLEDGMENT_FILE)
    save_trainer(tmp_path / "first", 1, 0)
    monkeypatch.setenv(workers.ATTEMPT_DIR, str(tmp_path))
    monkeypatch.setenv(RESUME_ENV, str(tmp_path / "first/checkpoint-1"))
    monkeypatch.setenv("LOCAL_RANK", "0")
    arguments = SimpleNamespace(output_dir=tmp_path / stage, save_strategy="steps")
    trainer_resume._train(Mock(), SimpleNamespace(args=arguments))
    info = read_trainer_info(tmp_path, 0)
    assert info is not None and ("different output_dir" in info.problem) == (stage == "second")


def watch_directory(root: Path) -> DirectoryWatcher:
    watcher = DirectoryWatcher(Mock(nodes=2, ranks_per_node=1, checkpoint_directory=str(root), job_uid="uid"), Mock())
    watcher.attempt = WatchedAttempt(number=1, directory=root)
    watcher._open_volume()
    watcher._poll()
    return watcher


def test_deepspeed_without_zero_requires_the_marker(tmp_path: Path) -> None:
    root = tmp_path / "output"
    watcher = watch_directory(root)
    for step in (1, 2):
        assert not watcher.problem
        write_torch_file(root / f"global_step{step}/mp_rank_00_model_states.pt")
        write_file(root / "latest", f"global_step{step}")
        watcher._scan(ranks_exited=True)
    assert not watcher.pending and ".complete" in watcher.problem
    write_file(root / "global_step2/.complete")
    watcher._scan(ranks_exited=True)
    assert watcher.complete == (CheckpointId(2, 1),) and not watcher.problem


@pytest.mark.parametrize("shared", [True, False])
def test_complete_checkpoints_stay_only_on_a_shared_volume(tmp_path: Path, shared: bool) -> None:
    volume = Volume(tmp_path / "output", "uid")
    for rank in range(2 if shared else 1):
        volume.join(1, rank)
        save_trainer(volume.root, 1, rank)
        save_deepspeed(volume.root, 2, rank)
    write_file(volume.root / "step-3/.complete")
    save_trainer(volume.root, 4, 0)
    save_deepspeed(volume.root, 5, 0)
    volume.move_incomplete_aside(2, -1, {"global_step#"}, nodes=2, ranks_per_node=1)
    assert [step for step, _ in layouts.list_candidates(volume.root)] == ([3, 2, 1] if shared else [])


def test_step_reset_is_reported_until_uploads_continue(tmp_path: Path) -> None:
    watcher = watch_directory(tmp_path / "output")
    for seconds, step in enumerate((10, 20, 5, 30)):
        marker = tmp_path / f"output/step-{step}/.complete"
        write_file(marker)
        os.utime(marker, (seconds, seconds))
        watcher._scan(ranks_exited=True)
        assert ("is not uploaded" in watcher.problem) == (step == 5)
