"""Tests of how directory checkpoints are staged, archived and rolled back on a real file system."""

import errno
import io
import json
import mmap
import os
import pickle
import shutil
import sqlite3
import tarfile
import time
import zipfile
from contextlib import closing
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from ciuic.ipc.checkpoint_directory import Comparison, Observations
from ciuic_agent.directories.contents import FileReader, Kind
from ciuic_agent.directories.parts import PartInventory
from ciuic_agent.directories.processes import ProcessObserver
from ciuic_agent.directories.restore import DirectoryPreparer
from ciuic_agent.directories.restore_plan import Downloader, plan_locally
from ciuic_agent.directories.resume import ReadMonitor, ResumeObserver
from ciuic_agent.directories.volume import StagedPart, Volume
from ciuic_api.wire.lineage import CheckpointId
from ciuic_api.wire.messages import Directive, StateVerdict
from ciuic_store.archive import ArchiveReader, FileChangedError, Part, SeriesEvidence, SeriesRule
from tests.support.checkpoint_files import read_tree, write_file


def make_config(job_uid: str = "uid", run: str = "run", **settings: Any) -> Mock:
    settings = {"checkpoint_directory": "", "excluded_paths": (), "volume_limits": {}, **settings}
    return Mock(job_uid=job_uid, nodes=1, ranks_per_node=1, store=Mock(bucket="bucket", prefix=run), **settings)


def start_job(root: Path, job_uid: str = "uid", run: str = "run", **settings: Any) -> Volume:
    volume = Volume(root, make_config(job_uid, run, **{"checkpoint_directory": str(root), **settings}))
    volume.join(1, 0)
    return volume


def stage_files(volume: Volume, step: int, saved: list[str], carried: list[str], **fields: Any) -> StagedPart:
    listing = volume.list_files()
    part = Part(
        world_size=1,
        checkpoint=CheckpointId(step, 1),
        root=str(volume.root),
        name=saved[0].partition("/")[0],
        slots=(0,),
        files={name: listing[f"{volume.root}/{name}"] for name in (*saved, *carried)},
        carried=frozenset(carried),
        **fields,
    )
    record = volume.stage(part, {name for name in saved if "/" in name}, lambda _: None)
    assert record is not None
    return record


def stage(volume: Volume, step: int, *carried: str) -> StagedPart:
    """Save and stage a numbered file, which is linked, and a pointer, which is copied."""
    write_file(volume.root / f"step-{step}/model", f"weights {step}")
    write_file(volume.root / "latest", f"step-{step}")
    series = {"step-{}": SeriesRule(0, (), SeriesEvidence.CHECKPOINT)}
    saved = [f"step-{step}/model", "latest"]
    return stage_files(volume, step, saved, list(carried), series=series, is_training_state=True)


def write_later(path: Path, content: str | bytes) -> None:
    """Write a file with a later time than the checkpoint, however coarse the clock of the file system is."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(content.encode() if isinstance(content, str) else content)
    os.utime(path, ns=(time.time_ns() + 10**7,) * 2)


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
    preparer = DirectoryPreparer(directive=directive, plan=plan, downloader=Downloader(None, lambda: True))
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


@pytest.mark.parametrize("has_successor", [False, True])
def test_checkpoint_that_the_script_has_deleted_returns_only_for_a_later_save(
    tmp_path: Path, has_successor: bool
) -> None:
    volume = start_job(tmp_path / "output")
    record = stage(volume, 10)
    shutil.rmtree(volume.root / "step-10")
    (volume.root / "latest").unlink()
    if has_successor:
        write_later(volume.root / "step-20/model", "cut")
    restart(volume, 2, record)
    assert read_tree(volume.root) == ({"latest": b"step-10", "step-10/model": b"weights 10"} if has_successor else {})


def test_any_pod_moves_the_unfinished_save_that_the_leader_has_seen(tmp_path: Path) -> None:
    leader, other = (start_job(tmp_path / "output", checkpoint_directory="") for _ in range(2))
    write_file(leader.root / "step-20/model", "half")
    leader.claim([f"{leader.root}/step-20"])
    leader.record_claims()
    leader.record_unfinished({f"{leader.root}/step-20"})
    restart(other, 2, None)
    assert list_moved(tmp_path) == ["2/step-20"]


def test_restart_moves_later_saves_and_leaves_everything_else(tmp_path: Path) -> None:
    volume = start_job(tmp_path / "output")
    stage(volume, 5)
    for name in ("train.log", "best.pt", "RUNNING"):
        write_file(volume.root / name, "first\n")
    record = stage(volume, 10, "train.log", "best.pt", "RUNNING")
    others = ("step-30.tmp/model", "final/model", "samples-20/a", "other/step-20/model", "train.log", "best.pt")
    for name in ("step-20/model", "latest", *others):
        write_later(volume.root / name, "later\n")
    (volume.root / "step-40").mkdir()
    (volume.root / "RUNNING").unlink()
    restart(volume, 2, record)
    expected = {"latest": b"step-10", "step-5/model": b"weights 5", "step-10/model": b"weights 10"}
    assert read_tree(volume.root) == expected | dict.fromkeys(others, b"later\n")
    assert list_moved(tmp_path) == ["2/latest", "2/step-20"] and not (volume.root / "step-40").exists()


def test_complete_save_that_no_agent_has_seen_stays(tmp_path: Path) -> None:
    volume = start_job(tmp_path / "output")
    record = stage(volume, 10)
    write_later(volume.root / "step-20/model", "weights 20")
    write_later(volume.root / "latest", "step-20")
    expected = read_tree(volume.root)
    restart(volume, 2, record)
    assert read_tree(volume.root) == expected
    stage(volume, 30)
    restart(volume, 3, record)
    assert sorted(path.name for path in volume.root.iterdir()) == ["latest", "step-10"], "this time it was passed over"


def test_checkpoint_of_which_only_some_files_were_overwritten_is_restored(tmp_path: Path) -> None:
    volume, names = start_job(tmp_path / "output"), ["model", "optimizer"]
    for name in names:
        write_file(volume.root / name, "step 10")
    record = stage_files(volume, 10, names, [], is_training_state=True)
    write_later(volume.root / "model", "step 20")
    restart(volume, 2, record)
    assert read_tree(volume.root) == dict.fromkeys(names, b"step 10")


def test_second_save_is_recognized_by_a_comparison_with_the_first(tmp_path: Path) -> None:
    volume = start_job(tmp_path / "output")
    write_file(volume.root / "v2/epoch1/model", "weights")
    record = stage_files(volume, 50, ["v2/epoch1/model"], [], is_training_state=True)
    write_later(volume.root / "v2/epoch2/model", "d")
    restart(volume, 2, record)
    assert [path.name for path in volume.root.glob("v2/*")] == ["epoch1"]


@pytest.mark.parametrize("is_torn", [False, True])
def test_finished_results_stay_and_only_a_torn_one_is_restored(tmp_path: Path, is_torn: bool) -> None:
    volume, names = start_job(tmp_path / "output"), ["state.json", "shard-1.bin", "results.jsonl"]
    for name in names:
        write_file(volume.root / name, '{"done": 1}\n')
    write_file(volume.root / "shard-1.bin", "\0")
    record = stage_files(volume, 1, names, [])
    write_later(volume.root / "shard-2.bin", "finished")
    write_later(volume.root / "results.jsonl", '{"done": 1}\n{"done": 2}\n{"do')
    write_later(volume.root / "state.json", '{"do' if is_torn else '{"done": 2}')
    expected = read_tree(volume.root)
    restart(volume, 2, record)
    if is_torn:
        expected["state.json"] = b'{"done": 1}\n'
    assert read_tree(volume.root) == expected


def test_only_unfinished_saves_are_moved_without_a_checkpoint(tmp_path: Path) -> None:
    volume = start_job(tmp_path / "output")
    for name in ("checkpoint-10/config.json", "shard-1.bin", "log.jsonl"):
        write_file(volume.root / name)
    write_later(volume.root / "cut-off.pt", b"PK\x03\x04\x00\x00")
    volume.record_unfinished({f"{volume.root}/checkpoint-10"})
    restart(volume, 2, None)
    assert sorted(path.name for path in volume.root.iterdir()) == ["log.jsonl", "shard-1.bin"]


def test_discovered_directory_lists_only_claims_and_keeps_them(tmp_path: Path) -> None:
    volume = start_job(tmp_path / "data", checkpoint_directory="", excluded_paths=("cache",))
    for name in ("step-20/model", "colleague/notes", "step-10/cache/x", "step-10/run.lock"):
        write_file(volume.root / name)
    assert volume.claim([f"{volume.root}/step-10", f"{volume.root}/latest", f"{volume.root}/../elsewhere"])
    volume.record_claims()
    record = stage(volume, 10)
    replacement = Volume(volume.root, make_config(excluded_paths=("cache",)))
    assert sorted(replacement.list_files()) == [f"{volume.root}/latest", f"{volume.root}/step-10/model"]
    restart(replacement, 2, record)
    assert (volume.root / "step-20/model").exists(), "another writer's save of the same series"


def test_staged_files_leave_room_for_the_next_save(tmp_path: Path) -> None:
    """The volume holds two and a half saves, and nothing is uploaded."""
    volume, inventory = start_job(tmp_path / "output", volume_limits={"/": 250_000}), PartInventory(has_store=True)
    for step in range(1, 5):
        (volume.root / "next").write_bytes(bytes(100_000))
        assert volume.has_room(0, 0)
        (volume.root / "next").replace(volume.root / "last")
        stage_files(volume, step, ["last"], [])
        inventory.refresh([volume], 0)
        inventory.make_room()
        assert volume.list_parts() == [CheckpointId(step, 1)]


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
    record = stage(volume, 1)
    write_file(root / "step-2/model")
    restart(volume, 2, record)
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
    array_header = b"{'descr': '<f4', 'fortran_order': False, 'shape': (2, 3), }\n"
    (tmp_path / "array").write_bytes(b"\x93NUMPY\x01\x00" + bytes([len(array_header), 0]) + array_header + bytes(24))
    check_end = FileReader().check_end
    for path in tmp_path.iterdir():
        assert check_end(str(path)) is True
        for size_bytes in (path.stat().st_size - 1, path.stat().st_size - 8):
            os.truncate(path, size_bytes)
            assert check_end(str(path)) is False
    write_file(tmp_path / "model.pt", "another format")
    assert check_end(str(tmp_path / "model.pt")) is None


def test_kind_of_a_file_comes_from_its_content(tmp_path: Path) -> None:
    with closing(sqlite3.connect(tmp_path / "database")) as database:
        database.execute("create table trials (score)")
    assert FileReader().read_content(str(tmp_path / "database")).kind is Kind.DATABASE
    for content, kind in (
        (pickle.dumps({"step": 1}), Kind.BINARY),
        (b"\x89PNG\r\n", Kind.MEDIA),
        (b"step-10", Kind.VALUE),
        ("损失 0.5\n".encode() * 1000, Kind.LINES),
    ):
        (tmp_path / "train.log").write_bytes(content)
        assert FileReader().read_content(str(tmp_path / "train.log")).kind is kind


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
    volume = start_job(tmp_path / "output")
    plan = plan_locally(make_config(), volume, stage(volume, 10))
    assert plan is not None
    observer, path = ResumeObserver(plan, 0), volume.root / "step-10/model"
    observer.poll_reads(has_stepped=use == "read after a step", running_seconds=60)
    path.read_text()
    if use == "backup before a save":
        path.write_text("new weights")
    observer.poll_reads(has_stepped=True, running_seconds=61)
    assert observer.describe(ProcessObserver(tmp_path, 1), has_saved=True).was_read == (use == "load")
    observer.close()


def test_equal_state_proves_a_load_after_the_steps_of_an_earlier_process(tmp_path: Path) -> None:
    volume = start_job(tmp_path / "output")
    plan = plan_locally(make_config(), volume, stage(volume, 10))
    assert plan is not None
    observer, processes = ResumeObserver(plan, 0), ProcessObserver(tmp_path, 1)
    observer.poll_reads(has_stepped=True, running_seconds=60)
    smoke_test = Observations(comparison=Comparison(StateVerdict.UNKNOWN))
    processes.observations = [smoke_test, Observations(local_rank=0, comparison=Comparison(StateVerdict.MATCH))]
    evidence = observer.describe(processes, has_saved=False)
    assert evidence.was_read and evidence.state is StateVerdict.MATCH
    observer.close()


def test_new_run_does_not_own_the_files_of_the_completed_one(tmp_path: Path) -> None:
    saved = tmp_path / "output/checkpoint-500"
    completed = Volume(saved.parent, make_config("first"))
    completed.join(1, 0)
    saved.write_text("weights")
    completed.claim([str(saved)])
    completed.record_claims()
    assert list(Volume(saved.parent, make_config("second")).list_files()) == [str(saved)]
    assert not Volume(saved.parent, make_config("second"), run_start=2).list_files()
