"""The single rules for a script's directory. `test_save_invariant.py` tests what they guarantee together."""

import errno
import os
import shutil
import subprocess
import sys
from contextlib import nullcontext
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from ciuic.ipc.checkpoint_directory import BatchDigest, Save, Scope, Seed, TrainingStage
from ciuic.protocol.records import CheckpointId
from ciuic_agent.checkpoints.source import Ending
from ciuic_agent.peers import transfer
from ciuic_agent.peers.group import PodGroup
from ciuic_agent.saves import attempt, disk
from ciuic_agent.saves.attempt import UNREACHABLE_PODS
from ciuic_agent.saves.processes import Access, ProcessObserver
from ciuic_agent.saves.restore.plan import build_plan, open_stored
from ciuic_agent.saves.watch import completion, parts
from ciuic_agent.saves.watch.completion import Offer, View, divide_files
from ciuic_agent.saves.watch.coordinator import SILENCE_SECONDS, Assignment
from ciuic_api.wire.messages import RetentionPolicy
from ciuic_store.backends.base import StoreUnreachableError
from ciuic_store.backends.transfers import RangeReader
from ciuic_store.locations import Fetcher
from ciuic_store.manifest import BLOCK_BYTES, DamagedCheckpointError
from ciuic_store.parts import FileEntry, FileVersion
from ciuic_store.repository.chunks import ChunkStore
from ciuic_store.retention import select_deletions
from tests.support.checkpoint_files import read_tree, write_file
from tests.support.saving_job import Pod, SavingJob, list_findings, save_state

MIB = 2**20


@pytest.fixture(autouse=True)
def no_syncs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "fsync", lambda _: None)


def write_old_file(path: Path, text: str) -> None:
    write_file(path, text)
    os.utime(path, (1, 1))


def refuse(*_: object) -> None:
    raise OSError(errno.ENOSYS, "Function not implemented")


def test_silent_pod_is_reported_only_while_calls_to_it_fail(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    job = SavingJob(tmp_path, nodes=2)
    attempt = job.pods[0].saves.attempt
    assert attempt is not None
    attempt._answered_at = float("-inf")
    group = attempt._group = PodGroup()
    group.listeners = {1: Mock()}
    monkeypatch.setattr(transfer, "connect", Mock())
    monkeypatch.setattr(transfer, "post", Mock(side_effect=[b"null", StoreUnreachableError("refused"), b"null"]))
    for is_reported in (False, True, False):
        assert group.call(1, 1, "look", None, bool) is None
        assert (UNREACHABLE_PODS.cause in list_findings(job)) == is_reported


# --- The mirror ---


def test_new_pod_gets_older_saves_logs_and_deletions_but_only_changes_are_uploaded(tmp_path: Path) -> None:
    write_old_file(tmp_path / "disk-0/out/dataset", "given")
    job = SavingJob(tmp_path, excluded_paths=("cache",))
    job.script.write("cache/features")
    for step in (10, 20, 30):
        job.script.write("log", f"{step}\n", "a")
        save_state(job, step, f"epoch_{step}.pt", 1000)
    (job.script.root / "epoch_10.pt").unlink()
    for step in (35, 36, 37):
        job.script.write("log", f"{step}\n", "a")
        job.script.write("sample.png", str(step))
        job.step(step)
        job.update_mirror()
    assert job.list_steps() == [10, 20, 30] and job.count_stored_bytes() < 3050
    expected = job.pods[0].read_files()
    job.replace_pod()
    job.start()
    assert job.pods[0].read_files() == {
        name: expected[name] for name in ("epoch_20.pt", "epoch_30.pt", "log", "sample.png")
    }


def test_log_is_uploaded_once_across_saves_updates_and_pods(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    job = SavingJob(tmp_path)
    uploaded: list[int] = []
    put_chunk = ChunkStore.put_chunk

    def count(chunks: ChunkStore, chunk: str, body: RangeReader) -> None:
        uploaded.append(body.size_bytes)
        put_chunk(chunks, chunk, body)

    monkeypatch.setattr(ChunkStore, "put_chunk", count)
    job.script.write("log", "x" * 2**20, "a")
    for step in (10, 20):
        job.script.write("log", "a" * 5000, "a")
        save_state(job, step, f"epoch_{step}.pt", 1000)
        job.script.write("log", "b" * 5000, "a")
        job.step(step + 5)
        job.update_mirror()
        job.script.write("log", "c" * 5000, "a")
        job.stop()
        job.replace_pod()
        job.start()
    assert job.pods[0].read_files()["log"] == "x" * 2**20 + 2 * ("a" * 5000 + "b" * 5000 + "c" * 5000)
    assert sum(uploaded) < 2**20 + 40_000


def test_appended_results_are_mirrored_without_any_checkpoint(tmp_path: Path) -> None:
    job = SavingJob(tmp_path)
    for expected in ("line\n", "line\nline\n"):
        job.script.write("results.jsonl", "line\n", "a", keep_open=Access.APPEND)
        job.wait(60)
        job.update_mirror()
        job.replace_pod()
        assert job.start() is None and job.pods[0].read_files() == {"results.jsonl": expected}


def test_files_that_stay_open_delay_nothing_and_a_database_is_named(tmp_path: Path) -> None:
    job = SavingJob(tmp_path)
    for step in range(1, 9):
        job.script.write("events", "event;", "a", keep_open=Access.WRITE)
        job.script.write("study.db", str(step), keep_open=Access.UPDATE)
        if step == 5:
            job.script.write("state.pkl")
        job.step(step)
    assert job.read_stored().keys() == {"events", "state.pkl"} and len(job.list_steps()) == 1
    assert "study.db" in list_findings(job)[0]
    before = job.pods[0].read_files()
    job.end()
    job.start()
    assert job.pods[0].read_files() == before


@pytest.mark.parametrize("name", ["progress.json", "sample-{}.png"])
@pytest.mark.parametrize("polls", [1, 3])
def test_files_that_change_in_every_step_are_mirrored_at_a_limited_rate(tmp_path: Path, name: str, polls: int) -> None:
    job = SavingJob(tmp_path)
    for step in range(10, 50):
        job.script.write(name.format(step), str(step))
        job.script.report(steps=(step,))
        job.wait(polls / 2, polls)
    assert 2 <= len(job.list_steps()) <= job.now / 5 + 1


@pytest.mark.parametrize("last_step", [28, 32, 36, 44, 48])
def test_files_of_different_steps_are_not_one_save_although_one_checkpoint_took_them(
    tmp_path: Path, last_step: int
) -> None:
    job = SavingJob(tmp_path)
    for step in range(1, last_step + 1):
        job.script.report(steps=(step,))
        for name, interval in (("policy", 4), ("buffer", 10)):
            if step % interval == 0:
                job.script.write(name, f"{step:03}")
        job.wait(0.5, 2)
    before = job.pods[0].read_files()
    job.end()
    job.start()
    assert job.pods[0].read_files() == before


def test_program_without_steps_needs_one_quiet_period(tmp_path: Path) -> None:
    job = SavingJob(tmp_path)
    for name in ("model", "optimizer"):
        job.script.write(name)
        job.wait(9)
    assert not job.list_steps()
    job.wait(9)
    assert job.read_stored().keys() == {"model", "optimizer"}


def test_program_that_is_never_quiet_is_still_mirrored(tmp_path: Path) -> None:
    job = SavingJob(tmp_path)
    for number in range(32):
        job.script.write(f"{number}/model")
        job.wait(4, polls=4)
    assert len(job.list_steps()) == 2


def test_restored_directories_keep_the_order_of_their_times(tmp_path: Path) -> None:
    job = SavingJob(tmp_path)
    for step, name in ((10, "c"), (20, "a"), (30, "b")):
        save_state(job, step, f"{name}/model")
    times_ns = {path.parent: path.stat().st_mtime_ns for path in job.script.root.glob("*/model")}
    job.replace_pod()
    job.start()
    assert {path: path.stat().st_mtime_ns for path in times_ns} == times_ns


@pytest.mark.parametrize("later_steps", [0, 2])
@pytest.mark.parametrize("loses_disk", [False, True])
def test_declared_save_that_is_open_at_a_kill_stays_until_the_job_falls_back(
    tmp_path: Path, later_steps: int, loses_disk: bool
) -> None:
    job = SavingJob(tmp_path, checkpoint_pattern="step-*")
    for step, access in ((10, None), (20, None), (30, Access.WRITE)):
        job.step(step, 9)
        job.script.write(f"step-{step}/model")
        job.script.write(f"step-{step}/optimizer", str(step), keep_open=access)
        job.wait()
    for later in range(later_steps):  # A thread writes the save.
        job.step(31 + later)
    before = job.pods[0].read_files()
    job.stop(Ending.KILLED)
    if loses_disk:
        job.replace_pod()
    assert job.start() == CheckpointId(30, 1) and job.pods[0].read_files() == before
    assert (part := job.pods[0].watcher.newest) is not None and part.may_be_torn
    job.end(Ending.FAILED)
    assert job.start(at_most_step=29) == CheckpointId(20, 1) and not (job.script.root / "step-30").exists()
    assert (part := job.pods[0].watcher.newest) is not None and not part.may_be_torn


@pytest.mark.parametrize("keep", [None, RetentionPolicy(last=2, follows_script=False)])
def test_each_pod_gets_the_save_before_one_that_may_be_torn(tmp_path: Path, keep: RetentionPolicy | None) -> None:
    job = SavingJob(tmp_path, nodes=2, checkpoint_pattern="step-*", keep=keep)
    job.step(10)
    job.script.write("step-10/model", "whole")
    job.wait()
    job.step(11)
    for step in (20, 30):
        job.step(step)
        job.script.write(f"step-{step}/model", "to", keep_open=Access.WRITE)
        job.wait()
        job.end()
        job.replace_pod(1)
        job.start()
        assert job.pods[1].read_files().items() >= {"step-10/model": "whole", f"step-{step}/model": "to"}.items()
        assert (part := job.pods[1].watcher.newest) is not None and part.saved_step is None


@pytest.mark.parametrize("torn", ["", "to"])
def test_machine_holds_the_version_before_one_that_may_be_torn(tmp_path: Path, torn: str) -> None:
    job = SavingJob(tmp_path, is_lasting=True, checkpoint_pattern="last.pt", host="Machine", store=None)
    job.step(10)
    job.script.write("last.pt", "whole")
    job.wait()
    job.step(11)
    job.step(20)
    job.script.write("last.pt", torn)
    job.end()
    job.pods[0].saves.free_hidden_files(is_complete=False)
    job.replace_pod(keeps_disk=True)
    assert job.start(at_most_step=19) == CheckpointId(10, 1) and job.pods[0].read_files() == {"last.pt": "whole"}


@pytest.mark.parametrize("later_steps", [0, 5])
def test_scan_between_a_kill_and_its_report_does_not_confirm_a_save(tmp_path: Path, later_steps: int) -> None:
    job = SavingJob(tmp_path, checkpoint_pattern="last.pt")
    job.step(10)
    job.script.write("last.pt", keep_open=Access.WRITE)
    job.wait()
    for later in range(later_steps):  # A thread writes the save.
        job.step(11 + later)
    job.script.interrupted = set(job.script.open_files)
    job.script.open_files.clear()
    job.wait()
    assert not job.list_steps()
    job.end()
    assert (part := job.pods[0].watcher.newest) is not None and part.may_be_torn


def test_pod_that_has_failed_long_before_the_restart_takes_part_in_the_last_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = SavingJob(tmp_path, nodes=2)
    monkeypatch.setattr(attempt, "time", SimpleNamespace(monotonic=lambda: job.now))
    failed = job.pods[1].saves.attempt
    assert failed is not None
    failed.handle_ranks_exited(Ending.KILLED)
    job.wait(2 * SILENCE_SECONDS)  # The rank of pod 0 still runs.
    failed.finish()
    assert not failed._is_over()
    job.wait(2 * SILENCE_SECONDS)
    assert failed._is_over()


@pytest.mark.parametrize("is_observed", [False, True])
def test_save_with_fewer_files_than_usual_is_a_save(tmp_path: Path, is_observed: bool) -> None:
    job = SavingJob(tmp_path, nodes=2)
    for step, names in ((10, ("last.pt", "best.pt")), (20, ("last.pt", "best.pt")), (30, ("last.pt",))):
        job.step(step, 9)
        for name in names:
            with job.script.saving(name) if is_observed else nullcontext():
                job.script.write(name, str(step))
        job.wait()
    job.end()
    job.start()
    assert [pod.read_files() for pod in job.pods] == [{"last.pt": "30", "best.pt": "20"}] * 2


@pytest.mark.parametrize("has_marker", [False, True])
def test_marker_counts_although_the_lost_pod_has_not_seen_it(tmp_path: Path, has_marker: bool) -> None:
    job = SavingJob(tmp_path, completion_marker="last/DONE")
    job.script.write("last/model", "old")
    job.script.write("last/DONE")
    job.wait()
    job.script.write("last/model", "new")
    (job.script.root / "last/DONE").unlink()
    job.wait()
    if has_marker:
        job.script.write("last/DONE")
    job.replace_pod(keeps_disk=True)
    job.start()
    assert job.pods[0].read_files()["last/model"] == ("new" if has_marker else "old")


def test_declared_save_that_lacks_the_part_of_a_pod_is_undone(tmp_path: Path) -> None:
    job = SavingJob(tmp_path, nodes=2, checkpoint_pattern="step-*")
    for step, pods in ((10, job.pods), (20, job.pods[:1])):
        job.step(step, 9)
        for slot, pod in enumerate(pods):
            pod.script.write(f"step-{step}/shard-{slot}")
        job.wait()
    job.end(Ending.FAILED)
    assert job.start() == CheckpointId(10, 1) and not (job.script.root / "step-20").exists()


def test_deletion_in_the_last_save_is_mirrored_but_not_while_it_is_replaced(tmp_path: Path) -> None:
    job = SavingJob(tmp_path, checkpoint_pattern="step-*")
    job.step(10)
    for name in ("model", "in-progress"):
        job.script.write(f"step-10/{name}")
    job.wait()
    job.step(11)
    (job.script.root / "step-10/in-progress").unlink()
    for step in (12, 13):
        job.step(step)
    job.update_mirror()
    shutil.rmtree(job.script.root / "step-10")
    job.wait()
    job.update_mirror()
    job.replace_pod()
    job.start()
    assert job.pods[0].read_files().keys() == {"step-10/model"}


def test_final_update_has_a_mapped_file_whose_time_has_not_changed(tmp_path: Path) -> None:
    job = SavingJob(tmp_path)
    job.script.write("rows.bin", "0000")
    save_state(job, 10)
    path = job.script.root / "rows.bin"
    modified_ns = path.stat().st_mtime_ns
    job.script.write("rows.bin", "0110", keep_open=Access.UPDATE)
    os.utime(path, ns=(modified_ns, modified_ns))
    job.script.write("log")
    job.step(12)
    job.stop()
    job.replace_pod()
    job.start()
    assert job.pods[0].read_files()["rows.bin"] == "0110"


def test_mapped_file_is_open_without_a_descriptor(tmp_path: Path) -> None:
    path = tmp_path / "replay buffer.bin"
    path.write_bytes(bytes(8))
    code = (
        "import mmap, os, sys; rows = mmap.mmap(os.open(sys.argv[1], os.O_RDWR), 0); os.closerange(3, 9);"
        " print(flush=True); sys.stdin.read()"
    )
    with subprocess.Popen([sys.executable, "-c", code, path], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None and process.stdout.readline()
        assert ProcessObserver(tmp_path, 1).list_open_files(str(path).__eq__) == {str(path): Access.UPDATE}


def test_database_on_a_shared_volume_does_not_cause_endless_checkpoints(tmp_path: Path) -> None:
    job = SavingJob(tmp_path, nodes=2, is_shared=True)
    for step in (1, 2, 3):
        job.pods[1].script.write("study.db", str(step), keep_open=Access.UPDATE)
        job.step(step, 0.1)
    job.stop()
    assert len(job.list_steps()) <= 2


@pytest.mark.parametrize("writer", [0, 1])
def test_database_that_another_pod_has_stored_does_not_block_later_checkpoints(tmp_path: Path, writer: int) -> None:
    job = SavingJob(tmp_path, nodes=2, is_shared=True)
    job.step(1)
    job.script.write("study.db", "closed")
    job.wait()
    job.step(2, 9)
    job.pods[writer].script.write("study.db", "open", keep_open=Access.UPDATE)
    for step in (3, 4):
        job.step(step, 9)
    job.script.write("state.json")
    job.wait()
    job.step(5, 9)
    steps = job.list_steps()
    job.step(6, 9)
    assert "state.json" in job.read_stored() and job.list_steps() == steps


@pytest.mark.parametrize("nodes", [1, 2])
@pytest.mark.parametrize("ending", [Ending.STOPPED, Ending.KILLED])
@pytest.mark.parametrize("saves_again", [False, True])
@pytest.mark.parametrize("replaces_pod", [False, True])
def test_database_that_was_once_part_of_a_save_keeps_its_later_changes(
    tmp_path: Path, nodes: int, ending: Ending, saves_again: bool, replaces_pod: bool
) -> None:
    job = SavingJob(tmp_path, nodes=nodes)
    script = job.pods[-1].script
    job.step(1)
    script.write("study.db", "closed")
    job.wait()
    job.step(2, 9)
    assert job.list_steps() == [1]
    for step in (3, 4, 5, 6):
        script.write("study.db", f"trial {step}", keep_open=Access.UPDATE)
        if saves_again and step == 5:
            script.write("state.json")
        job.step(step, 9)
    job.stop(ending)
    if replaces_pod:
        job.replace_pod(nodes - 1)
    job.start()
    assert job.pods[-1].read_files()["study.db"] == "trial 6"


def test_last_checkpoint_has_a_volatile_file_that_was_open_at_the_last_scan(tmp_path: Path) -> None:
    job = SavingJob(tmp_path)
    for step in range(1, 6):
        job.script.report(steps=(step,))
        job.script.write("state.json", str(step))
        job.wait(polls=1)
    job.script.write("state.json", "last", keep_open=Access.WRITE)
    job.script.write("notes.txt")
    job.wait(polls=1)
    job.stop()
    assert job.read_stored()["state.json"] == "last"


def test_save_that_is_always_overwritten_too_soon_causes_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = SavingJob(tmp_path, checkpoint_pattern="last.pt")
    hold = job.pods[0].watcher.hold

    def hold_late(assignment: Assignment) -> bool:
        job.script.write("last.pt", "newer")
        return hold(assignment)

    job.step(1)
    job.script.write("last.pt")
    with monkeypatch.context() as patch:
        patch.setattr(job.pods[0].watcher, "hold", hold_late)
        for step in range(2, 20):
            job.step(step)
    assert not job.list_steps()
    assert any("overwrites its save" in cause for cause in list_findings(job))

    job.step(20)
    job.step(21)
    assert job.list_steps()
    assert not list_findings(job)


def test_final_update_keeps_the_previous_version(tmp_path: Path) -> None:
    job = SavingJob(tmp_path)
    save_state(job, 10)
    job.script.write("result", "first")
    job.wait()
    job.update_mirror()
    job.script.write("result", "second")
    job.stop()
    (final,) = tmp_path.glob("store/run/mirror/*/0.final.json")
    final.write_text("damaged")
    job.replace_pod()
    job.start()
    assert job.pods[0].read_files()["result"] == "first"


def test_directory_with_too_many_files_is_named_and_the_rest_is_stored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk, "MAX_FILES", 30)
    job = SavingJob(tmp_path)
    for number in range(40):
        job.script.write(f"data/features/{number // 5}/{number}")
    job.script.write("data/vocabulary")
    save_state(job, 10)
    features = str(job.script.root / "data/features")
    assert job.read_stored().keys() == {"data/vocabulary", "last.pt"} and features in list_findings(job)[0]
    job.stop(Ending.SUCCEEDED)
    assert not job.pods[0].saves.list_missing_results() and features in list_findings(job)[0]


def test_largest_of_several_crowded_directories_is_left_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk, "MAX_FILES", 30)
    job = SavingJob(tmp_path)
    for name, count in (("a", 12), ("b", 13), ("c", 12)):
        for number in range(count):
            job.script.write(f"{name}/{number}")
    save_state(job, 10)
    assert {name.partition("/")[0] for name in job.read_stored()} == {"a", "c", "last.pt"}


def test_save_that_is_renamed_into_place_is_found(tmp_path: Path) -> None:
    job = SavingJob(tmp_path)
    for step in (10, 20):
        job.step(step)
        with job.script.saving("last.tmp"):
            job.script.write("last.tmp", str(step))
        job.wait()
        (job.script.root / "last.tmp").replace(job.script.root / "last.pt")
        job.step(step + 1)
        assert job.read_stored(CheckpointId(step, 1)) == {"last.pt": str(step)}


def test_repeated_save_of_an_earlier_step_is_no_progress(tmp_path: Path) -> None:
    job = SavingJob(tmp_path)
    save_state(job, 30)
    job.end()
    job.start()
    save_state(job, 10)
    newest = job.pods[0].watcher.newest
    assert newest is not None and (newest.checkpoint.step, newest.excess_steps) == (31, 21)
    assert job.pods[0].saves.list_script_steps() == {31: 10}


@pytest.mark.parametrize("writes", [False, True])
def test_later_attempt_reports_the_files_of_an_earlier_one(tmp_path: Path, writes: bool) -> None:
    job = SavingJob(tmp_path)
    if writes:
        job.script.write("log.txt")
    job.stop(Ending.FAILED)
    job.start()
    assert job.pods[0].saves.describe_use().has_outputs == writes


@pytest.mark.parametrize(
    ("settings", "warns"),
    [
        ({"resume_args": ("--resume",)}, False),
        ({"resume_args": ("$(CIUIC_RESUME_FROM)",)}, True),
        ({"resume_args": ("$(CIUIC_RESUME_FROM)",), "checkpoint_pattern": "last.pt"}, False),
    ],
)
def test_first_save_tells_if_the_path_to_resume_from_is_unknown(
    tmp_path: Path, settings: dict[str, Any], warns: bool
) -> None:
    job = SavingJob(tmp_path, **settings)
    save_state(job, 10)
    assert list_findings(job) == [attempt.UNDECLARED_SAVE.cause] * warns
    newest = job.pods[0].saves.describe_use().newest
    assert newest is not None and newest.has_resume_args != warns


def test_first_save_is_reported_together_with_its_description(tmp_path: Path) -> None:
    job = SavingJob(tmp_path)
    saves = job.pods[0].saves
    save_state(job, 10)
    assert saves.describe_use().newest is None and saves.list_reported() == ()
    list_findings(job)  # The end of a scan describes the save.
    assert saves.describe_use().newest is not None and saves.list_reported() == (CheckpointId(10, 1),)


# --- Declared saves ---


def test_pattern_decides_and_a_late_result_does_not_revive_an_older_save(tmp_path: Path) -> None:
    job = SavingJob(tmp_path, checkpoint_pattern="step-*")
    for step, name in ((10, "step-10/model"), (15, "best.pt"), (20, "step-20/model")):
        save_state(job, step, name)
    job.script.write("step-10/score")
    job.step(22)
    job.step(23)
    assert job.list_steps() == [10, 20] and "best.pt" in job.read_stored()


def test_declared_path_survives_an_export_and_an_unreported_overwrite(tmp_path: Path) -> None:
    job = SavingJob(tmp_path)
    job.step(10)
    job.script.begin_save("state")
    job.script.write("state/model", "10")
    job.script.finish_save(is_declared=True)
    save_state(job, 15, "average.safetensors")
    job.step(20)
    job.script.write("state/model", "20")
    job.wait()
    job.step(21)
    assert job.list_steps() == [10, 20] and job.pods[0].watcher.name == str(job.script.root / "state")


def test_pods_that_report_different_steps_make_no_checkpoint(tmp_path: Path) -> None:
    job = SavingJob(tmp_path, nodes=2)
    for step, pod in zip((10, 20), job.pods, strict=True):
        pod.script.report(steps=(step,), reports_saves=True)
        with pod.script.saving("state", Scope.RANK):
            pod.script.write("state/shard", str(step))
    job.step(30, 1000)
    job.end()
    assert job.start() is None


def test_listing_from_before_the_end_of_a_save_is_not_used(tmp_path: Path) -> None:
    job = SavingJob(tmp_path)
    job.step(10)
    with job.script.saving("state", Scope.RANK):
        job.script.write("state/model", "10")
    job.pods[0].watcher.poll()

    def save_again() -> None:
        job.script.after_listing = lambda: None
        with job.script.saving("state", Scope.RANK):
            job.script.write("state/optimizer", "10")

    job.script.after_listing = save_again
    job.coordinator.poll()
    job.wait()
    assert job.read_stored().keys() == {"state/model", "state/optimizer"}


def test_each_pod_contributes_what_the_cache_of_another_one_hides() -> None:
    old = FileEntry(FileVersion(9, 1))
    new = FileEntry(FileVersion(9, 2))
    offers = {
        0: Offer(view=View(), has_save=True, files={"a": new, "b": old, "open": new}),
        1: Offer(view=View(), has_save=True, files={"a": old, "b": new, "c": new}, unfinished=frozenset({"open"})),
    }
    assert divide_files(offers) == {"a": (0, new), "b": (1, new), "c": (1, new)}


def test_slow_pods_upload_the_same_checkpoint(tmp_path: Path) -> None:
    job = SavingJob(tmp_path, nodes=2)
    job.is_store_up = False
    for step in (10, 20, 30, 40, 50):
        save_state(job, step, f"{step}.pt")
        assert [pod.saves.list_pending()[0].checkpoint.step for pod in job.pods] == [10, 10]
    job.is_store_up = True
    job.wait()
    job.wait()
    assert job.list_steps() == [10, 50]


# --- A disk that survives ---


def test_finished_save_that_never_became_a_checkpoint_stays(tmp_path: Path) -> None:
    job = SavingJob(tmp_path)
    save_state(job, 10)
    job.script.write("last.pt", "20")
    job.script.write("final.pt", "20")
    job.replace_pod(keeps_disk=True)
    assert job.start() == CheckpointId(10, 1)
    assert job.pods[0].read_files() == {"last.pt": "20", "final.pt": "20"}


def test_pointer_follows_the_save_that_the_operator_has_chosen(tmp_path: Path) -> None:
    job = SavingJob(tmp_path)
    for step in (10, 100):
        job.script.write(f"result-{step}")
        job.step(step)
        with job.script.saving(f"step-{step}", Scope.RANK):
            job.script.write(f"step-{step}/model")
            job.script.write("newest.txt", str(step))
        job.step(step + 1)
    job.end()
    job.start(at_most_step=10)
    files = job.pods[0].read_files()
    assert files.keys() == {"step-10/model", "newest.txt", "result-10", "result-100"} and files["newest.txt"] == "10"


@pytest.mark.parametrize("loses_disk", [False, True])
def test_unfinished_save_takes_back_only_what_its_own_step_has_overwritten(tmp_path: Path, loses_disk: bool) -> None:
    job = SavingJob(tmp_path)
    job.step(10)
    for name in ("meta.json", "metrics.json"):
        job.script.write(name, "10")
    save_state(job, 10)
    job.script.write("metrics.json", "15")
    job.step(15)
    job.step(20)
    job.script.write("meta.json", "20")
    job.script.begin_save("last.pt")
    job.stop(Ending.KILLED)
    if loses_disk:
        job.replace_pod()
    job.start()
    assert job.pods[0].read_files() == {"last.pt": "10", "meta.json": "10", "metrics.json": "15"}


def test_checkpoint_that_the_script_has_deleted_does_not_return(tmp_path: Path) -> None:
    job = SavingJob(tmp_path, checkpoint_pattern="last.pt")
    save_state(job, 10)
    (job.script.root / "last.pt").unlink()
    job.end()
    job.start()
    assert not job.pods[0].read_files() and job.pods[0].saves.describe_use().newest is None


@pytest.mark.parametrize("has_stage", [True, False])
def test_directory_without_a_save_is_reset_only_for_a_framework(tmp_path: Path, has_stage: bool) -> None:
    job = SavingJob(tmp_path)
    if has_stage:
        root = str(job.script.root)
        job.script.report(stages=(TrainingStage("1", "Test", root),), directories=(root,), reports_saves=True)
    job.wait()
    job.script.write("runs/events", keep_open=Access.APPEND)
    job.step(1)
    for _ in range(3):
        job.end()
        job.start()
    assert [path.name for path in job.script.root.iterdir()] == ([] if has_stage else ["runs"])


@pytest.mark.parametrize("keeps_disk", [True, False])
def test_new_pod_finds_the_batch_that_followed_a_committed_save(tmp_path: Path, keeps_disk: bool) -> None:
    job = SavingJob(tmp_path)
    batch = BatchDigest(10, 0, 1, 7)
    job.step(10)
    with job.script.saving("checkpoint-10", Scope.JOB):
        job.script.write("checkpoint-10/model")
    job.wait()
    assert job.list_steps() == [10]
    job.script.report(batches=(BatchDigest(5, 0, 1, 6), batch))
    job.step(11)
    if not keeps_disk:
        job.update_mirror()
    job.replace_pod(keeps_disk=keeps_disk)
    job.start()
    restarted = job.pods[0].saves.attempt
    assert restarted is not None and restarted.watcher.newest is not None
    assert restarted.restore.read_next_batches(restarted.watcher.newest) == (batch,)


def test_repeated_crashes_fill_no_disk_and_never_delete_a_file_from_before_the_job(tmp_path: Path) -> None:
    job = SavingJob(tmp_path)
    save_state(job, 10)
    job.replace_pod()
    write_old_file(job.script.root / "last.pt", "the only copy")
    for _ in range(8):
        job.start()
        job.step(20)
        job.script.begin_save("last.pt")
        job.script.write("last.pt", "torn")
        job.end()
    moved = sorted(path.read_text() for path in tmp_path.glob("disk-0/.ciuic-out/*/*/*/last.pt"))
    assert moved == ["the only copy", "torn", "torn", "torn"]


def test_nothing_is_undone_if_the_pods_cannot_tell_who_shares_the_volume(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk, "_may_cache_listings", lambda root: True)
    job = SavingJob(tmp_path, nodes=2)
    save_state(job, 10)
    assert list_findings(job) == [attempt.UNKNOWN_SHARING.cause]
    job.script.begin_save("next.pt")
    job.script.write("next.pt", "torn")
    job.end()
    job.start()
    assert [pod.read_files() for pod in job.pods] == [{"last.pt": "10", "next.pt": "torn"}, {"last.pt": "10"}]


# --- Links and copies ---


@pytest.mark.parametrize("change", ["delete", "overwrite"])
def test_save_is_uploaded_although_the_script_has_gone_on(tmp_path: Path, change: str) -> None:
    job = SavingJob(tmp_path)
    save_state(job, 5, "save/model" if change == "overwrite" else "first")
    job.is_store_up = False
    save_state(job, 10, "save/model", 2 * MIB)
    if change == "delete":
        shutil.rmtree(job.script.root / "save")
    else:
        job.script.write("save/model", "torn")
    job.upload()
    assert job.read_stored()["save/model"].strip() == "10"


def test_copies_yield_to_the_script_and_the_original_is_uploaded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk, "USAGE_SECONDS", -1)
    job = SavingJob(tmp_path, volume_limits={str(tmp_path): 9 * MIB})
    job.is_store_up = False
    save_state(job, 10, size_bytes=2 * MIB)
    assert list(tmp_path.rglob("*.copy"))
    job.script.write("log", "x" * 4 * MIB)
    job.wait()
    assert not list(tmp_path.rglob("*.copy"))
    job.upload()
    assert job.list_steps() == [10]


def test_file_that_changes_before_each_upload_is_never_committed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "link", refuse)
    job = SavingJob(tmp_path, volume_limits={str(tmp_path): 5 * MIB})
    job.is_store_up = False
    for step in (10, 20, 30):
        assert not list_findings(job)
        save_state(job, step, size_bytes=2 * MIB)
        assert not list(tmp_path.rglob("held/*"))
        job.script.write("last.pt", "torn".ljust(2 * MIB))
        job.upload()
    assert not job.list_steps() and "keep changing" in list_findings(job)[0]


@pytest.mark.parametrize("ending", list(Ending))
def test_last_save_counts_however_the_script_has_ended(tmp_path: Path, ending: Ending) -> None:
    job = SavingJob(tmp_path, checkpoint_pattern="state.pkl")
    job.step(10)
    job.script.write("state.pkl")
    job.end(ending)
    assert job.list_steps() == [10]


def test_save_of_a_handler_counts_although_it_was_open_at_the_last_scan(tmp_path: Path) -> None:
    job = SavingJob(tmp_path, checkpoint_pattern="state.pkl")
    job.step(10)
    job.script.write("state.pkl", keep_open=Access.WRITE)
    job.wait()
    job.end(Ending.STOPPED)
    assert job.list_steps() == [10]


# --- A framework's older saves ---


def save_with_framework(job: SavingJob, step: int, size_bytes: int = 2) -> None:
    stage = TrainingStage("1", "Test", str(job.script.root))
    job.script.report(steps=(step,), reports_saves=True, is_stage_running=True, stages=(stage,))
    with job.script.saving(f"checkpoint-{step}", Scope.RANK):
        job.script.write(f"checkpoint-{step}/model", str(step).ljust(size_bytes))
    job.wait()


def expire(job: SavingJob) -> list[int]:
    inventory = job.run.retention.take_inventory(len(job.lineage), job.lineage, datetime.now(UTC))
    return sorted(checkpoint.step for checkpoint in select_deletions(inventory, job.keep))


@pytest.mark.parametrize("limit", [None, "keep", "volume"])
def test_store_keeps_the_saves_that_a_framework_keeps(tmp_path: Path, limit: str | None) -> None:
    persistent_paths = (str(tmp_path),) if limit == "volume" else ()
    job = SavingJob(tmp_path, keep=RetentionPolicy(follows_script=limit != "keep"), persistent_paths=persistent_paths)
    for step in range(10, 70, 10):
        if step == 60:
            shutil.rmtree(job.script.root / "checkpoint-20")
        save_with_framework(job, step)
    assert expire(job) == ([10, 20, 30] if limit else [20])
    assert len(job.read_stored()) == (1 if limit else 5)


def test_restart_does_not_wait_for_older_saves_and_does_not_take_them_for_deleted(tmp_path: Path) -> None:
    job = SavingJob(tmp_path)
    for step in (10, 20, 30):
        save_with_framework(job, step, BLOCK_BYTES + 1)
    job.replace_pod()
    job.start()
    assert job.pods[0].read_files().keys() == {"checkpoint-30/model"}
    (job.script.root / "checkpoint-10").rmdir()
    save_with_framework(job, 40)
    assert job.read_stored().keys() == {f"checkpoint-{step}/model" for step in (20, 30, 40)}
    assert job.count_stored_bytes() < 3 * BLOCK_BYTES + MIB

    restarted = job.pods[0].saves.attempt
    assert restarted is not None
    restarted._loaded = None  # The ranks have resumed.
    restarted._fetch_unfetched(tmp_path)
    assert job.pods[0].read_files() == job.read_stored()


def list_saves_by_time(root: Path) -> list[str]:
    """Order the saves as the Trainer does before it deletes the oldest."""
    return [path.name for path in sorted(root.glob("checkpoint-*"), key=lambda path: path.stat().st_mtime_ns)]


def test_older_saves_stay_older_before_and_after_their_download(tmp_path: Path) -> None:
    job = SavingJob(tmp_path)
    for step in (80, 90, 100, 110):
        save_with_framework(job, step, BLOCK_BYTES + 1)
    expected = [f"checkpoint-{step}" for step in (80, 90, 100, 110)]
    job.replace_pod()
    job.start()
    assert list_saves_by_time(job.script.root) == expected

    restarted = job.pods[0].saves.attempt
    assert restarted is not None
    restarted._loaded = None  # The ranks have resumed.
    os.utime(job.script.root / "checkpoint-80")  # Another pod on the volume is just adding its file.
    restarted._fetch_unfetched(tmp_path)
    assert len(job.pods[0].read_files()) == len(expected)
    assert list_saves_by_time(job.script.root) == expected


@pytest.mark.parametrize("name", ["state-{slot}", "rank-{slot}/state"])
def test_older_save_stays_older_when_the_copies_of_other_pods_leave_it(tmp_path: Path, name: str) -> None:
    job = SavingJob(tmp_path, nodes=2)
    for step in (10, 20):
        for slot, pod in enumerate(job.pods):
            stage = TrainingStage("1", "Test", str(pod.root))
            pod.script.report(steps=(step,), reports_saves=True, is_stage_running=True, stages=(stage,))
            with pod.script.saving(f"checkpoint-{step}", Scope.RANK):
                pod.script.write(f"checkpoint-{step}/{name.format(slot=slot)}")
        job.wait()
        job.end()
        job.start()
        assert f"checkpoint-{step}/{name.format(slot=1)}" in job.pods[0].read_files()
    assert f"checkpoint-10/{name.format(slot=1)}" not in job.pods[0].read_files()
    assert list_saves_by_time(job.script.root) == ["checkpoint-10", "checkpoint-20"]


def test_newest_save_is_committed_before_the_skipped_ones_are_uploaded(tmp_path: Path) -> None:
    job = SavingJob(tmp_path)
    job.is_store_up = False
    for step in (10, 20, 30, 40):
        save_with_framework(job, step, BLOCK_BYTES + 1)
    job.is_store_up = True
    job.wait()
    job.wait()
    assert job.read_stored().keys() == {"checkpoint-10/model", "checkpoint-20/model", "checkpoint-40/model"}
    job.update_mirror()
    assert job.count_stored_bytes() == 4 * (BLOCK_BYTES + 1)


# --- Changes by a person ---


@pytest.mark.parametrize("was_torn", [False, True])
def test_save_that_a_person_has_replaced_stays(tmp_path: Path, was_torn: bool) -> None:
    job = SavingJob(tmp_path, checkpoint_pattern="last.pt")
    save_state(job, 10)
    if was_torn:
        job.script.begin_save("last.pt")
        job.script.write("last.pt", "torn")
    job.stop(Ending.KILLED)
    job.replace_pod(keeps_disk=True)
    write_old_file(job.script.root / "last.pt", "5")
    job.start()
    assert job.pods[0].read_files() == {"last.pt": "5"}


def test_job_goes_back_if_a_person_has_deleted_the_newest_save_of_a_framework(tmp_path: Path) -> None:
    job = SavingJob(tmp_path)
    for step in (10, 20):
        save_with_framework(job, step)
    job.stop()
    shutil.rmtree(job.script.root / "checkpoint-20")
    with pytest.raises(DamagedCheckpointError, match="checkpoint-20 was deleted"):
        job.start()


# --- The workspace ---


def write_workspace(pod: Pod, name: str, text: str) -> None:
    pod.script.write(str(pod.workspace / name), text)


def read_workspace(pod: Pod) -> dict[str, str]:
    return {name: data.decode() for name, data in read_tree(pod.workspace).items() if not name.startswith(".ciuic")}


@pytest.mark.parametrize("directory", ["", "workspace-0/workspace/out", "disk-0/out"])
def test_workspace_is_mirrored_without_unchanged_inputs(tmp_path: Path, directory: str) -> None:
    inputs = {"train.py": "code", "config.yaml": "a", "edited.yaml": "a"}
    job = SavingJob(tmp_path, upload_files=inputs, checkpoint_directory=directory and str(tmp_path / directory))
    for name in ("weights/stage-1", "config.yaml", "edited.yaml", "__pycache__/train.pyc"):
        write_workspace(job.pods[0], name, "written")
    (job.pods[0].workspace / "latest").symlink_to("weights")
    job.wait(60)
    job.stop()
    assert not job.list_steps() and job.count_stored_bytes() == 3 * len("written")

    job.upload_files = inputs | {"edited.yaml": "b"}
    job.replace_pod()
    job.start()
    assert (job.pods[0].workspace / "latest").readlink() == Path("weights")
    (job.pods[0].workspace / "latest").unlink()
    expected = {"train.py": "code", "config.yaml": "written", "edited.yaml": "b", "weights/stage-1": "written"}
    assert read_workspace(job.pods[0]) == expected


def test_new_pod_gets_the_changed_mode_of_an_input(tmp_path: Path) -> None:
    job = SavingJob(tmp_path, upload_files={"tool.sh": "code", "train.py": "code"})
    (job.pods[0].workspace / "tool.sh").chmod(0o755)
    for _ in range(2):
        job.wait(60)
        job.stop()
        job.replace_pod()
        job.start()
        assert [os.access(job.pods[0].workspace / name, os.X_OK) for name in ("tool.sh", "train.py")] == [True, False]


def test_observed_save_in_the_workspace_is_a_checkpoint(tmp_path: Path) -> None:
    job = SavingJob(tmp_path, upload_files={}, checkpoint_directory="")
    path = str(job.pods[0].workspace / "out/last.pt")
    save_state(job, 10, path)
    job.step(20)
    job.script.begin_save(path)
    job.script.write(path, "torn")
    job.end()
    for _ in range(2):
        assert job.start() == CheckpointId(10, 1) and read_workspace(job.pods[0]) == {"out/last.pt": "10"}
        job.replace_pod()


@pytest.mark.parametrize("is_shared", [False, True])
def test_pod_gets_back_only_its_own_workspace_and_that_of_pod_0(tmp_path: Path, is_shared: bool) -> None:
    workspace = tmp_path / "workspace-0/workspace"
    job = SavingJob(tmp_path, nodes=3, is_shared=is_shared, upload_files={}, working_directory=str(workspace))
    for slot, pod in enumerate(job.pods):
        pod.script.write(str(workspace / f"log-{slot}"))
        pod.watcher.poll()
        for other in set(job.pods) - {pod}:  # The workspaces have one path, and here also one disk.
            other.watcher.tracker.ignore(pod.watcher.tracker.scan.listing)
    save_state(job, 10)
    (checkpoint,) = job.run.catalog.list_checkpoints()
    fetcher = Fetcher(*open_stored(job.run, checkpoint, lambda: True))
    members = range(3) if is_shared else ()
    plan = build_plan(job.pods[2].config, fetcher, fetcher.read_parts(), 2, members=members)
    owners = {Path(path).name: file.is_own for path, file in plan.files.items()}
    assert owners == {"last.pt": is_shared, "log-0": False, "log-2": True}


def test_finished_pod_gets_no_new_files_of_a_shared_volume(tmp_path: Path) -> None:
    job = SavingJob(tmp_path, nodes=2, is_shared=True)
    job.pods[1].watcher.ending = Ending.SUCCEEDED
    job.wait()
    job.pods[1].watcher.try_to_finish()
    for name in ("a.bin", "b.bin"):
        job.script.write(name, "merged")
    job.end(Ending.SUCCEEDED)
    parts = [pod.watcher.newest for pod in job.pods]
    assert [part and set(part.files) for part in parts] == [{"a.bin", "b.bin"}, set()]


def test_final_updates_wait_for_the_last_rank_when_a_finished_pod_is_gone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = SavingJob(tmp_path, nodes=3, is_shared=True)
    first, gone, last = (pod.watcher for pod in job.pods)
    first.ending = gone.ending = Ending.SUCCEEDED
    job.wait()
    first.try_to_finish()
    assert not first.has_finished, "it stores what the last pod writes"
    monkeypatch.setattr(gone, "look", lambda orders: None)
    job.wait(4 * SILENCE_SECONDS)
    assert job.coordinator.poll()
    assert (last.orders.lacks_pod, first.orders.is_final) == (True, False)
    last.ending = Ending.SUCCEEDED
    job.wait()
    assert first.orders.is_final and last.orders.is_final


# --- A faithful copy ---

CACHE_TAG = "Signature: 8a477f597d28d172789f06886806bc55"


def describe_tree(root: Path) -> dict[str, tuple[int, bytes | None]]:
    paths = (path for path in root.rglob("*") if ".ciuic" not in str(path))
    return {str(path): (path.lstat().st_mode, path.read_bytes() if path.is_file() else None) for path in paths}


@pytest.mark.parametrize("directory", ["", "workspace-0/workspace/out", "disk-0/out"])
def test_new_pod_gets_the_workspace_as_it_was_left(tmp_path: Path, directory: str) -> None:
    inputs = {"train.py": "code", "data.gz": "packed"}
    job = SavingJob(tmp_path, upload_files=inputs, checkpoint_directory=directory and str(tmp_path / directory))
    workspace = job.pods[0].workspace
    for name in ("lib/.git/HEAD", ".cache/data", "env/pyvenv.cfg", "env/__pycache__/a.pyc", "uv.lock", "secret/key"):
        write_workspace(job.pods[0], name, "written")
    write_workspace(job.pods[0], "env/CACHEDIR.TAG", CACHE_TAG)
    write_workspace(job.pods[0], "other/CACHEDIR.TAG", "This is no standard tag.")
    (workspace / "lib/.git/refs/tags").mkdir(parents=True)
    job.wait(60)
    job.update_mirror()
    (workspace / "secret/key").chmod(0o600)
    (workspace / "secret").chmod(0o700)
    (workspace / "data.gz").unlink()
    expected = describe_tree(workspace)
    for name, text in (("build/CACHEDIR.TAG", CACHE_TAG), ("build/object", ""), (".nfs0001", "")):
        write_workspace(job.pods[0], name, text)
    for _ in range(2):
        job.stop()
        job.replace_pod()
        job.start()
        assert describe_tree(workspace) == expected


def test_lock_file_comes_only_from_the_final_update_of_its_own_pod(tmp_path: Path) -> None:
    job = SavingJob(tmp_path, nodes=2)
    for is_lost in (True, False):
        job.script.write("train.pid")
        save_state(job, 10 if is_lost else 20)
        job.update_mirror()
        if not is_lost:
            job.stop()
        job.replace_pod()
        job.start()
        assert ["train.pid" in pod.read_files() for pod in job.pods] == [not is_lost, False]


@pytest.mark.parametrize("new_pods", [(), (1,), (0, 1)])
@pytest.mark.parametrize("has_own", [False, True])
def test_database_and_its_journal_come_from_one_pod(tmp_path: Path, has_own: bool, new_pods: tuple[int, ...]) -> None:
    job = SavingJob(tmp_path, nodes=2)
    save_state(job, 10)
    first = {"m.db": "first", "m.db-wal": "first"}
    for name, text in first.items():
        job.script.write(name, text)
    if has_own:
        job.pods[1].script.write("m.db", "second")
    job.wait()
    for _ in range(2):
        job.stop()
        for slot in new_pods:
            job.replace_pod(slot)
        job.start()
        found = [{name: text for name, text in pod.read_files().items() if name in first} for pod in job.pods]
        assert found == [first, {"m.db": "second"} if has_own else first]


def test_large_mirror_names_its_largest_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(parts, "LARGE_MIRROR_BYTES", 1000)
    job = SavingJob(tmp_path)
    save_state(job, 10, size_bytes=5000)
    job.update_mirror()
    assert not list_findings(job)
    for name, size_bytes in (("data/raw/a", 700), ("data/index", 100), ("samples/a", 300)):
        job.script.write(name, "x" * size_bytes)
    job.wait()
    job.update_mirror()
    assert f"{job.script.root}/data/raw." in list_findings(job)[0]


@pytest.mark.parametrize("pattern", ["*.pt", None])
def test_keep_limits_the_numbered_saves_of_a_loop_or_says_that_it_cannot(tmp_path: Path, pattern: str | None) -> None:
    job = SavingJob(tmp_path, keep=RetentionPolicy(last=2, follows_script=False), checkpoint_pattern=pattern)
    save_state(job, 5, "best.pt")
    (job.script.root / "lowest-loss").symlink_to("epoch-2.pt")
    for epoch in range(1, 7):
        job.wait(completion.LOOP_SAVE_SECONDS)
        save_state(job, 10 * epoch, f"epoch-{epoch}.pt")
    if pattern is None:
        assert len(job.read_stored()) == 8 and "does not limit the files epoch-*.pt" in list_findings(job)[0]
        return
    expected = {"best.pt", "lowest-loss", "epoch-2.pt", "epoch-5.pt", "epoch-6.pt"}
    assert job.read_stored().keys() == expected and not list_findings(job)
    assert len(job.pods[0].read_files()) == 8, "the disk keeps what the script keeps"
    job.stop()
    job.replace_pod()
    job.start()
    assert job.pods[0].read_files().keys() == expected


# --- Saves that overlap ---


@pytest.mark.parametrize("name", ["step-{step}/shard-{slot}", "step-{step}-of-{slot}.pt"])
@pytest.mark.parametrize("write_steps", [(12,), (12, 12), (3, 25)])
def test_open_file_delays_only_its_own_save(tmp_path: Path, name: str, write_steps: tuple[int, ...]) -> None:
    job = SavingJob(tmp_path, nodes=len(write_steps), checkpoint_pattern="step-*")
    for step in range(1, 60):
        job.step(step)
        for slot, pod in enumerate(job.pods):
            if step % 10 == 0:
                pod.script.write(name.format(step=step, slot=slot), "begin", keep_open=Access.WRITE)
            if (begun := step - write_steps[slot]) > 0 and begun % 10 == 0:
                pod.script.write(name.format(step=begun, slot=slot), " end", "a")
        job.wait()
    finished = [step for step in range(10, 60, 10) if step + max(write_steps) < 59]
    assert job.list_steps() == finished
    expected = {name.format(step=step, slot=slot): "begin end" for step in finished for slot in range(len(job.pods))}
    assert job.read_stored() == expected


def test_save_that_the_hook_sees_in_a_thread_does_not_wait_for_the_next_one(tmp_path: Path) -> None:
    job = SavingJob(tmp_path, nodes=2)
    path = str(job.script.root / "step-10.pt")
    job.step(10)
    job.script.write("step-10.pt")
    job.script.report(saves=(Save(path, Scope.FILES, None, (), 10, False, (path,), is_background=True),))
    for pod, step in zip(job.pods, (20, 11), strict=True):
        pod.script.begin_save(f"step-{step}.pt")
        pod.script.report(background_step=step)
    job.step(22, 9)
    assert not job.list_steps(), "pod 1 is still inside the same save"
    job.pods[1].script.report(background_step=20)
    job.step(23, 9)
    assert job.list_steps() == [10]


def test_late_result_in_an_older_save_never_makes_it_the_newest(tmp_path: Path) -> None:
    job = SavingJob(tmp_path, checkpoint_pattern="step-*")
    for step in (10, 20, 30):
        save_state(job, step, f"step-{step}/model")
        job.script.write("step-10/score" if step == 20 else "log")
        job.step(step + 2)
        job.step(step + 3)
    assert job.list_steps() == [10, 20, 30] and job.pods[0].watcher.name.endswith("step-30")


# --- Pods with their own disks ---


@pytest.mark.parametrize("fault", ["crash", "stop", "lost pod"])
def test_appended_results_never_go_back_to_their_first_rows(tmp_path: Path, fault: str) -> None:
    job = SavingJob(tmp_path, nodes=2)
    for batch in range(5):
        for slot, pod in enumerate(job.pods):
            pod.script.write(f"answers-{slot}", f"batch {batch}\n", "a")
        job.wait(30)
        job.update_mirror()
    if fault != "lost pod":
        job.stop(Ending.KILLED)
    if fault != "crash":
        job.replace_pod(1)
    job.start()
    assert [pod.read_files()[f"answers-{slot}"].count("\n") for slot, pod in enumerate(job.pods)] == [5, 5]


@pytest.mark.parametrize("new_pods", [(), (0,), (1,), (0, 1)])
def test_pods_keep_their_files_and_get_the_last_ones_of_pod_0(tmp_path: Path, new_pods: tuple[int, ...]) -> None:
    job = SavingJob(tmp_path, nodes=2)
    job.step(10)
    job.pods[1].script.write("metrics-1", "10")
    job.script.write("gone", "10")
    save_state(job, 10)
    job.end()
    job.start()
    job.step(20)
    job.script.write("last.pt", "20")  # The hook does not see this, so it makes no checkpoint.
    (job.script.root / "gone").unlink()
    job.pods[1].script.write("metrics-1", "20")
    job.stop(Ending.KILLED)
    for slot in new_pods:
        job.replace_pod(slot)
    assert job.start() == CheckpointId(10, 1)
    assert job.pods[0].read_files()["last.pt"] == "20"
    assert job.pods[1].read_files() == {"last.pt": "20", "metrics-1": "20"}


@pytest.mark.parametrize("new_pods", [(), (0, 1)])
def test_all_pods_undo_the_save_that_one_was_inside_and_nothing_else(tmp_path: Path, new_pods: tuple[int, ...]) -> None:
    job = SavingJob(tmp_path, nodes=2)
    for step in (10, 20):
        job.step(step - 5)
        job.pods[1].script.write("score", str(step))
        job.step(step - 4)
        job.step(step)
        for slot, pod in reversed(list(enumerate(job.pods))):
            pod.script.begin_save(f"shard-{slot}")
            pod.script.write(f"shard-{slot}", str(step))
            if (step, slot) != (20, 0):
                pod.script.finish_save()
        job.wait()
        if step == 10:
            job.step(11)
    job.stop(Ending.KILLED)
    for slot in new_pods:
        job.replace_pod(slot)
    job.start()
    assert job.pods[1].read_files() == {"shard-0": "10", "shard-1": "10", "score": "20"}
    assert job.pods[0].read_files()["shard-0"] == "10"


def test_checkpoint_that_pod_0_has_deleted_is_withdrawn_in_all_pods(tmp_path: Path) -> None:
    job = SavingJob(tmp_path, nodes=2, checkpoint_pattern="last.pt")
    save_state(job, 10)
    job.end()
    job.start()
    (job.script.root / "last.pt").unlink()
    job.end()
    job.start()
    assert [(pod.read_files(), pod.saves.describe_use().newest) for pod in job.pods] == [({}, None)] * 2


def test_older_shard_that_pod_0_has_never_had_does_not_count_as_deleted(tmp_path: Path) -> None:
    job = SavingJob(tmp_path, nodes=2, checkpoint_pattern="step-*")
    for step in (10, 20, 30):
        job.step(step)
        for slot, pod in enumerate(job.pods):
            pod.script.write(f"step-{step}-{slot}.pt")
        job.wait()
        job.step(step + 1, 9)
    assert [len(pod.read_files()) for pod in job.pods] == [3, 3]


@pytest.mark.parametrize("has_newer_save", [False, True])
def test_abandoned_upload_is_reported_only_for_the_last_save(tmp_path: Path, has_newer_save: bool) -> None:
    job = SavingJob(tmp_path)
    job.is_store_up = False
    save_state(job, 10)
    saves = job.pods[0].saves
    saves.abandon(saves.list_pending()[0].checkpoint)
    if has_newer_save:
        save_state(job, 20)
    job.end(Ending.SUCCEEDED)
    assert saves.attempt is not None
    saves.attempt.is_final = True
    assert any("is not in the store" in cause for cause in list_findings(job)) != has_newer_save


def test_pod_gets_the_seeds_of_its_ranks_in_any_topology(tmp_path: Path) -> None:
    job = SavingJob(tmp_path, nodes=2, ranks_per_node=2, is_shared=True)
    for slot, pod in enumerate(job.pods):
        seeds = tuple(Seed(rank, "train.py", 0, 0, True, 100 + rank) for rank in (2 * slot, 2 * slot + 1))
        stage = TrainingStage("1", "Test", str(pod.root), seeds=seeds)
        pod.script.report(steps=(10,), reports_saves=True, is_stage_running=True, stages=(stage,))
        with pod.script.saving("checkpoint-10", Scope.RANK):
            pod.script.write(f"checkpoint-10/state-{slot}")
    job.wait()
    (checkpoint,) = job.run.catalog.list_checkpoints()
    fetcher = Fetcher(*open_stored(job.run, checkpoint, lambda: True))

    def list_numbers(slot: int, **size: int) -> list[int]:
        (stage,) = build_plan(replace(job.pods[0].config, **size), fetcher, fetcher.read_parts(), slot).stages
        return [seed.number for seed in stage.seeds]

    assert list_numbers(1) == [102, 103]
    assert list_numbers(3, nodes=4, ranks_per_node=1) == [103]
    assert list_numbers(0, nodes=1) == [100, 101, 102, 103]
