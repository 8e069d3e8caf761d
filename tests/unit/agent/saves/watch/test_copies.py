"""Tests that a pod's copy of another pod's file does not outlive its original."""

import shutil
from pathlib import Path

import pytest

from ciuic_agent.saves import disk
from ciuic_agent.saves.processes import Access
from ciuic_agent.saves.watch import coordinator
from ciuic_store.parts import read_version
from tests.support.saving_job import SavingJob, save_state


def restart_with_copies(job: SavingJob, *names: str, owner: int = 0) -> None:
    job.step(1)
    script = job.pods[owner].script
    for name in names:
        with script.saving(name):
            script.write(name, "old")
    job.step(2)
    job.end()
    job.start()
    assert all(pod.read_files() == dict.fromkeys(names, "old") for pod in job.pods)


@pytest.mark.parametrize("owner", [0, 1])
def test_copy_goes_once_both_pods_have_trained_and_returns_at_a_restart(tmp_path: Path, owner: int) -> None:
    job = SavingJob(tmp_path, nodes=2)
    restart_with_copies(job, "best.pt", "vocab.pt", owner=owner)
    writer, reader = job.pods[owner], job.pods[1 - owner]
    writer.script.report(steps=(3,))
    with writer.script.saving("best.pt"):
        writer.script.write("best.pt", "new")
    job.wait(polls=6)
    assert reader.read_files() == {"best.pt": "old", "vocab.pt": "old"}
    job.step(4)
    assert reader.read_files() == {"vocab.pt": "old"}
    job.stop()
    job.start()
    assert writer.read_files() == reader.read_files() == {"best.pt": "new", "vocab.pt": "old"}


def test_copy_that_the_pod_writes_stays(tmp_path: Path) -> None:
    job = SavingJob(tmp_path, nodes=2)
    names = ("changed", "open", "other")
    restart_with_copies(job, *names)
    reader = job.pods[1]
    reader.script.write("changed", "own")
    reader.script.open_files[str(reader.root / "open")] = Access.APPEND
    for name in names:
        job.script.write(name, "new")
    job.step(3)
    job.step(4)
    assert reader.read_files() == {"changed": "own", "open": "old"}


def test_copy_of_a_final_update_stays_until_the_next_change(tmp_path: Path) -> None:
    job = SavingJob(tmp_path, nodes=2)
    job.script.write("notes", "saved")
    save_state(job, 1)
    job.script.write("notes", "final")
    job.end()
    job.start()
    job.step(3)
    job.step(4)
    assert job.pods[1].read_files()["notes"] == "final"
    job.script.write("notes", "later")
    job.wait(polls=6)
    assert "notes" not in job.pods[1].read_files()


def test_deleted_directory_is_passed_on_in_bounded_orders(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(coordinator, "MAX_ORIGINALS", 4)
    job = SavingJob(tmp_path, nodes=3)
    restart_with_copies(job, "last.pt", *(f"step-1/{number}.pt" for number in range(10)))
    shutil.rmtree(job.script.root / "step-1")
    for step in range(3, 9):
        job.step(step)
        assert len(job.coordinator.orders.originals) <= 4
    assert all([path.name for path in pod.root.iterdir()] == ["last.pt"] for pod in job.pods)
    assert not job.coordinator.orders.originals


def test_copy_stays_if_it_may_be_the_original(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    job = SavingJob(tmp_path, nodes=2)
    restart_with_copies(job, "best.pt")
    monkeypatch.setattr(disk.Disk, "find_volume", lambda *_: disk.UNKNOWN_VOLUME)
    job.script.write("best.pt", "new")
    job.step(3)
    job.step(4)
    assert job.pods[1].read_files() == {"best.pt": "old"}


def test_copy_outside_all_roots_is_removed_only_after_an_answer(tmp_path: Path) -> None:
    job = SavingJob(tmp_path, nodes=2)
    restart_with_copies(job, "last.pt")
    path = tmp_path / "best.pt"
    path.write_text("old")
    copies = job.pods[1].watcher.copies
    version = copies.versions[str(path)] = read_version(path)
    for answer in (None, version):
        assert not copies.check(str(path), lambda *_, answer=answer: answer, has_own_disk=True)
    assert copies.check(str(path), lambda *_: version._replace(size_bytes=9), has_own_disk=True)
    job.step(3)
    assert not path.exists()
