"""Tests of how directory checkpoints are staged, archived and rolled back on a real file system."""

import errno
import io
import json
import mmap
import os
import shutil
import tarfile
import zipfile
from pathlib import Path
from unittest.mock import Mock

import pytest

from ciuic_agent.directories.changes import ChangeTracker
from ciuic_agent.directories.processes import ProcessObserver, ReadMonitor
from ciuic_agent.directories.restore import DirectoryPreparer, plan_locally
from ciuic_agent.directories.resume import ResumeObserver
from ciuic_agent.directories.volume import StagedPart, Volume, check_end
from ciuic_api.wire.lineage import CheckpointId
from ciuic_api.wire.messages import Directive
from ciuic_store.archive import ArchiveReader, FileChangedError, Part
from tests.support.checkpoint_files import read_tree, write_file


def make_config(job_uid: str = "uid", run: str = "run") -> Mock:
    return Mock(job_uid=job_uid, nodes=1, ranks_per_node=1, store=Mock(bucket="bucket", prefix=run))


def start_job(root: Path, job_uid: str = "uid", run: str = "run") -> Volume:
    volume = Volume(root, make_config(job_uid, run))
    volume.join(1, 0)
    return volume


def stage(volume: Volume, step: int) -> StagedPart:
    """Save and stage a numbered file, which is linked, and a pointer, which is copied."""
    write_file(volume.root / f"step-{step}/model", f"weights {step}")
    write_file(volume.root / "latest", f"step-{step}")
    listing = volume.list_files()
    files = {name: listing[f"{volume.root}/{name}"] for name in (f"step-{step}/model", "latest")}
    part = Part(
        world_size=1,
        checkpoint=CheckpointId(step, 1),
        root=str(volume.root),
        name=f"step-{step}",
        slots=(0,),
        files=files,
    )
    record = volume.stage(part, {f"step-{step}/model"}, lambda _: None)
    assert record is not None
    return record


def read_archive(volume: Volume, record: StagedPart) -> dict[str, bytes]:
    part = record.part
    archive = ArchiveReader(
        part, lambda name: (volume.get_staged_path(part.checkpoint, name), record.staged[name]), lambda: True
    )
    with tarfile.open(fileobj=io.BytesIO(archive.read())) as tar:
        return {name: file.read() for name in tar.getnames()[1:] if (file := tar.extractfile(name))}


def restart(volume: Volume, attempt: int, record: StagedPart | None) -> None:
    plan = plan_locally(make_config(), volume, record) if record else None
    directive = Directive(attempt=attempt, slot=0, parent=attempt - 1, run=True)
    preparer = DirectoryPreparer(
        directive=directive, nodes=1, world_size=1, plan=plan, downloader=None, is_needed=lambda: True
    )
    volume.join(attempt, 0)
    volume.remove_old_attempts(record.part.checkpoint.step if record else -1)
    preparer.roll_back(volume)


def list_moved(base: Path) -> list[str]:
    return sorted("/".join(path.parts[-2:]) for path in base.glob(".ciuic*/*/moved/*/*"))


@pytest.mark.parametrize("has_links", [True, False])
def test_staged_checkpoint_survives_rotation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, has_links: bool) -> None:
    if not has_links:
        monkeypatch.setattr(os, "link", Mock(side_effect=OSError(errno.ENOTSUP, "not supported")))
    volume = start_job(tmp_path / "output")
    record, saved = stage(volume, 1), read_tree(volume.root)
    write_file(volume.root / "latest", "overwritten in place")
    shutil.rmtree(volume.root)
    assert read_archive(volume, record) == saved


def test_linked_file_that_is_overwritten_is_archived_only_from_a_copy(tmp_path: Path) -> None:
    volume = start_job(tmp_path / "output")
    linked, copied = stage(volume, 1), stage(volume, 2)
    volume.unlink_from_original(copied, "step-2/model")
    for step in (1, 2):
        write_file(volume.root / f"step-{step}/model", "different and longer weights")
    assert read_archive(volume, copied)["step-2/model"] == b"weights 2"
    with pytest.raises(FileChangedError):
        read_archive(volume, linked)


def test_restart_moves_later_saves_and_leaves_other_outputs(tmp_path: Path) -> None:
    volume = start_job(tmp_path / "output")
    stage(volume, 5)
    record = stage(volume, 10)
    for name in ("step-20/model", "step-30.tmp/model", "final/model", "train.log", "latest"):
        write_file(volume.root / name, "later")
    (volume.root / "step-40").mkdir()
    restart(volume, 2, record)
    assert sorted(path.name for path in volume.root.iterdir()) == ["final", "latest", "step-10", "step-5", "train.log"]
    assert (volume.root / "latest").read_text() == "step-10"
    assert list_moved(tmp_path) == ["2/latest", "2/step-20", "2/step-30.tmp"]


def test_reapplied_job_moves_only_the_later_saves_of_its_run(tmp_path: Path) -> None:
    root = tmp_path / "output"
    write_file(root / "step-90/model")
    record = stage(start_job(root, "deleted"), 10)
    write_file(root / "step-20/model")
    restart(start_job(root, "reapplied"), 2, record)
    assert sorted(path.name for path in root.glob("step-*")) == ["step-10", "step-90"]


@pytest.mark.parametrize("is_running", [True, False])
def test_files_that_another_job_may_be_writing_stay(tmp_path: Path, is_running: bool) -> None:
    root = tmp_path / "output"
    other, volume = start_job(root, "other", "other-run"), start_job(root)
    os.utime(other.state / "job.json", (0, 0))
    if is_running:
        other.record_heartbeat()
    write_file(root / "step-2/model")
    restart(volume, 2, None)
    assert (root / "step-2").exists() == is_running


def test_crashes_during_a_save_do_not_fill_the_volume(tmp_path: Path) -> None:
    volume = start_job(tmp_path / "output")
    record = stage(volume, 100)
    for step in (400, 500):
        write_file(volume.root / f"step-{step}/model")
    for attempt in range(2, 20):
        restart(volume, attempt, record)
        write_file(volume.root / "step-200/model")
    assert list_moved(tmp_path) == ["17/step-200", "18/step-200", "19/step-200", "2/step-400", "2/step-500"]
    assert len(list(volume.state.glob("attempts/*"))) == 8
    restart(volume, 20, stage(volume, 500))
    assert "2/step-500" not in list_moved(tmp_path), "training has reached that step again"


def test_truncation_is_recognized_in_formats_that_show_it(tmp_path: Path) -> None:
    with zipfile.ZipFile(tmp_path / "model.pt", "w") as archive:
        archive.writestr("data.pkl", "weights")
    header = json.dumps({"weight": {"data_offsets": [0, 8]}}).encode()
    (tmp_path / "model.safetensors").write_bytes(len(header).to_bytes(8, "little") + header + bytes(8))
    for path in tmp_path.iterdir():
        assert check_end(str(path)) is True
        for size_bytes in (path.stat().st_size - 1, 12, 0):
            os.truncate(path, size_bytes)
            assert check_end(str(path)) is False
    write_file(tmp_path / "model.pt", "another format")
    assert check_end(str(tmp_path / "model.pt")) is None


def test_reads_are_told_from_writes_and_from_reads_of_a_staged_link(tmp_path: Path) -> None:
    paths = {name: tmp_path / "output" / name for name in ("read", "mapped", "overwritten", "linked")}
    for path in paths.values():
        write_file(path, "weights")
    os.link(paths["linked"], tmp_path / "staged")
    monitor = ReadMonitor(map(str, paths.values()))
    paths["read"].read_text()
    paths["overwritten"].write_text("new")
    paths["overwritten"].read_text()
    (tmp_path / "staged").read_text()
    with paths["mapped"].open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ):
        monitor.poll()
        monitor.poll()
        assert monitor.read == {str(paths["read"]), str(paths["mapped"])} and monitor.is_exhaustive
    monitor.close()


@pytest.mark.parametrize("use", ["load", "backup before a save", "read after a step"])
def test_only_a_read_before_training_is_a_load(tmp_path: Path, use: str) -> None:
    volume, tracker = start_job(tmp_path / "output"), ChangeTracker(world_size=1)
    plan = plan_locally(make_config(), volume, stage(volume, 10))
    assert plan is not None
    tracker.add_root(str(volume.root), {})
    observer, path = ResumeObserver(plan, tracker, 0), volume.root / "step-10/model"
    observer.poll_reads(has_stepped=use == "read after a step", running_seconds=60)
    path.read_text()
    if use == "backup before a save":
        path.write_text("new weights")
    observer.poll_reads(has_stepped=True, running_seconds=61)
    assert observer.describe(ProcessObserver(tmp_path, 1), has_saved=True).was_read == (use == "load")
    observer.close()
