"""What a commit waits for, and how the other files follow."""

import threading
from datetime import UTC, datetime
from pathlib import Path

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_agent.checkpoints import uploader
from ciuic_agent.checkpoints.source import Ending, UploadContext
from ciuic_agent.saves import backlog, source
from ciuic_agent.saves.attempt import _RemotePod
from ciuic_agent.saves.watch.coordinator import Orders
from ciuic_store.manifest import BLOCK_BYTES
from ciuic_store.parts import CheckpointPart, FileEntry, FileRole, FileVersion, SaveKind, SaveRecord
from ciuic_store.retention import select_deletions
from tests.support.saving_job import SavingJob, list_findings, save_state


@pytest.fixture(autouse=True)
def small_budgets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backlog, "MIN_COMMIT_BYTES", 250)
    monkeypatch.setattr(source, "UPDATE_BYTES", 250)
    monkeypatch.setattr(source, "BACKLOG_SECONDS", 0)


def write_rollouts(job: SavingJob, steps: range, slot: int = 0) -> None:
    """Write a file in every step, so that the directory is never at rest."""
    for step in steps:
        job.pods[slot].script.report(steps=(step,))
        job.pods[slot].script.write(f"rollouts/{step}", "x" * 100)
        job.wait(0.1, polls=1)


def list_rollouts(names: object) -> list[int]:
    return sorted(int(name[9:]) for name in names if name.startswith("rollouts/") and name[9:].isdigit())


@pytest.mark.parametrize("nodes", [1, 2])
def test_commit_has_the_files_of_its_step_and_the_oldest_others(tmp_path: Path, nodes: int) -> None:
    job = SavingJob(tmp_path, nodes=nodes)
    save_state(job, 1)
    write_rollouts(job, range(3, 10))
    job.step(10, seconds=0.1)
    job.script.write("rollouts/DONE", "")
    job.script.write("buffer", "x" * 1000)
    save_state(job, 10)
    assert job.read_stored().keys() == {"last.pt", "buffer", "rollouts/3", "rollouts/4"}
    (warning,) = list_findings(job)
    assert f"{job.script.root}/rollouts," in warning

    job.update_mirror()
    for slot in range(nodes):
        job.replace_pod(slot)
    job.start()
    assert job.pods[0].read_files().keys() == {"last.pt", "buffer", *(f"rollouts/{step}" for step in range(3, 7))}


@pytest.mark.parametrize("ending", [Ending.STOPPED, Ending.SUCCEEDED])
def test_final_update_has_the_whole_backlog(tmp_path: Path, ending: Ending) -> None:
    job = SavingJob(tmp_path)
    save_state(job, 1)
    write_rollouts(job, range(3, 10))
    save_state(job, 10)
    job.stop(ending)
    assert not list_findings(job)
    job.replace_pod()
    job.start()
    assert list_rollouts(job.pods[0].read_files()) == list(range(3, 10))


def test_large_file_arrives_through_commits_alone_and_before_its_marker(tmp_path: Path) -> None:
    job = SavingJob(tmp_path)
    save_state(job, 1)
    video = "a" * BLOCK_BYTES + "b" * BLOCK_BYTES + "c"
    job.script.write("video", video)
    job.script.write("video.done", "")
    job.wait()
    stored = []
    for step in (10, 20, 30):
        save_state(job, step)
        stored.append(job.read_stored().keys() - {"last.pt"})
        inventory = job.run.retention.take_inventory(1, job.lineage, datetime.now(UTC))
        list(job.run.retention.delete_checkpoints(select_deletions(inventory, job.keep), lambda: True))
        job.run.retention.delete_unused_chunks(inventory, lambda: True)
    assert stored == [set(), set(), {"video", "video.done"}]
    assert job.read_stored()["video"] == video
    assert not list_findings(job)


def test_only_files_that_a_resume_can_do_without_may_wait() -> None:
    def entry(time_ns: int, role: FileRole = FileRole.OTHER, size_bytes: int = 1, **fields: object) -> FileEntry:
        return FileEntry(FileVersion(size_bytes, time_ns), role, **fields)

    awaited = {
        "epoch-3.pt": entry(9, FileRole.SAVE, step=30),
        "epoch-3.done": entry(9, FileRole.AUXILIARY, size_bytes=0, step=30),
        "best.pt": entry(4, FileRole.OLDER_SAVE, step=20),
        "best.json": entry(4, step=20),
        "split.json": entry(1, is_early=True),
        "model-1-of-2.safetensors": entry(5),
        "model-2-of-2.safetensors": entry(5),
        "export-2.pt": entry(5),
    }
    others = {
        "epoch-1.pt": entry(2, FileRole.OLDER_SAVE, step=10),
        "export-1.pt": entry(3),
        "samples/1.png": entry(6),
        "samples.done": entry(6, size_bytes=0),
        "DONE": entry(9, FileRole.AUXILIARY, size_bytes=0, step=30),
    }
    steps = {"epoch-1.pt": 10, "best.pt": 20, "epoch-3.pt": 30}
    part = CheckpointPart(
        checkpoint=CheckpointId(30, 1),
        token="token",
        kind=SaveKind.OBSERVED,
        root="/out",
        name="",
        slots=(0,),
        nodes=1,
        world_size=1,
        files=awaited | others,
        saves={name: SaveRecord(SaveKind.OBSERVED, CheckpointId(step, 1), 1) for name, step in steps.items()},
    )
    reported = [f"/out/{name}" for name in sorted(part.files) if name.startswith(("export", "model"))]
    assert backlog.list_deferrable(part, reported) == list(others)


def test_update_of_pod_0_does_not_delay_the_commit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(uploader, "SHARD_POLL_SECONDS", (0.01, 0.01))
    job = SavingJob(tmp_path, nodes=2)
    job.is_store_up = False
    save_state(job, 10)
    first, second = (pod.saves for pod in job.pods)
    committed = threading.Event()

    def upload_long_update(is_needed: object) -> bool:
        second.upload(second.list_pending()[0], lambda shard: job.run.writer.put_shard(*shard), lambda: True)
        return committed.wait(10)

    monkeypatch.setattr(first, "upload_update", upload_long_update)
    worker = uploader.Uploader(
        source=first,
        repository=job.run,
        claim=lambda: True,
        owns=lambda attempt: True,
        on_commit=committed.set,
        deletion_seconds=0,
    )
    worker.set_context(UploadContext(attempt=1, shard_count=2, lineage=job.lineage))
    assert worker.work_once() and not job.list_steps()
    assert worker.work_once() and job.list_steps() == [10]


def test_pod_without_a_file_of_the_save_postpones_its_own_files(tmp_path: Path) -> None:
    job = SavingJob(tmp_path, nodes=2)
    save_state(job, 1)
    write_rollouts(job, range(3, 10), slot=1)
    save_state(job, 10)
    assert list_rollouts(job.read_stored()) == [3, 4]


def test_last_commit_does_not_wait_for_a_pod_whose_ranks_have_not_started(tmp_path: Path) -> None:
    job = SavingJob(tmp_path, nodes=2)
    remote = _RemotePod(job.pods[0].group, 1, 1)
    assert remote.look(Orders()) is None
    job.pods[1].saves.attempt._directory = tmp_path
    assert remote.look(Orders()) is not None
