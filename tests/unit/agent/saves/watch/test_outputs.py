"""Tests which directory a plain loop's saves make its output directory, and which of its files come back."""

import os
import tempfile
from datetime import UTC, datetime
from types import SimpleNamespace

import pytest

from ciuic_agent.checkpoints.source import Ending
from ciuic_agent.saves import disk
from ciuic_agent.saves.restore.confinement import PathSigner
from ciuic_agent.saves.resume_files import choose_resume_files
from ciuic_agent.saves.watch import early_files, found_files, walker
from ciuic_store.omissions import Cause
from ciuic_store.results import select_results
from ciuic_store.versions import merge_parts, open_newest_version
from tests.support.checkpoint_files import write_file
from tests.support.saving_job import SavingJob, list_findings
from tests.support.stored_versions import read_newest_files

LIMIT = 1000
DATA = "x" * (LIMIT + 1)


@pytest.fixture(autouse=True)
def low_limit(monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda _: None)
    monkeypatch.setattr(early_files, "MAX_EARLY_BYTES", LIMIT)


def start(tmp_path, monkeypatch, *, image=(), early=None, arguments=(), nodes=1):
    """Start a loop that has written its `early` files and taken a step. Names are relative to the pod's `out`."""
    root = tmp_path / "disk-0/out"
    root.mkdir(parents=True)
    monkeypatch.chdir(root)
    for name in image:
        write_file(root / name, "image")
    named = [str(tmp_path / f"disk-{slot}/out/a") for slot in range(1, nodes)]
    job = SavingJob(tmp_path, nodes=nodes, is_discovered=True, command=("train", *named, *arguments))
    for name, text in (early or {}).items():
        job.script.write(name, text)
    job.step(1)
    return job


def save(job, step, name, seconds=3.0, slot=0):
    job.step(step, seconds)
    job.report_directory(name.rpartition("/")[0] if len(job.pods) == 1 else "a")
    script = job.pods[slot].script
    with script.saving(name):
        script.write(name, str(step))


def checkpoint(job, step, name):
    save(job, step, name)
    job.step(step + 1, 6)


def replace_pod(job):
    """Lose the pod, and return the files that the next one starts with."""
    job.replace_pod()
    job.pods[0].root.mkdir(parents=True)
    os.chdir(job.pods[0].root)
    job.start()
    return read_files(job)


def read_files(job):
    return {name: text for name, text in job.pods[0].read_files().items() if not name.startswith(".ciuic")}


@pytest.mark.parametrize(
    ("name", "settings", "directory"),
    [
        ("a/ckpt/last.pt", {}, "a"),
        ("a/step-2/last.pt", {}, "a"),
        ("a/b/ckpt/last.pt", {"arguments": ["--output=a/b"]}, "a/b"),
        ("a/ckpt/last.pt", {"arguments": ["--data", "a/data"]}, "a/ckpt"),
        ("a/b/ckpt/last.pt", {"image": ["a/deep/train.py"]}, "a/b"),
        ("a/ckpt/last.pt", {"early": {"a/data/x": DATA}}, "a"),
        ("a/ckpt/last.pt", {"early": {"a/.cache/x": DATA}}, "a"),
        ("last.pt", {}, ""),
        ("step-2/last.pt", {}, ""),
        ("run-2/last.pt", {"arguments": ["run-2"]}, "run-2"),
        ("run-2/last.pt", {"early": {"run-2/config.json": "{}"}}, "run-2"),
    ],
)
def test_directory_is_widened_as_far_as_the_command_has_created_everything(
    tmp_path, monkeypatch, name, settings, directory
):
    job = start(tmp_path, monkeypatch, **settings)
    checkpoint(job, 2, name)
    assert job.pods[0].watcher.newest.root == str(job.script.root / directory)


def test_new_pod_gets_all_that_the_command_has_written_except_tools_and_secrets(tmp_path, monkeypatch):
    early = {"a/split.json": "1", "a/tokenizer/vocab.json": "2", "elsewhere/x": "3", "clone/.git/HEAD": "9"}
    job = start(tmp_path, monkeypatch, image=["a/old/input.csv"], early=early)
    later = {"a/buffer.pkl": DATA, "a/logs/deep/metrics.csv": "4", "a/old/new.csv": "5"}
    skipped = (
        "a/.env",
        "a/logs/.netrc",
        ".git/x",
        "a/.tool/x",
        "a/logs/.cache/x",
        "a/env/pyvenv.cfg",
        "a/logs/__pycache__/x",
    )
    for name, text in (later | dict.fromkeys(skipped, "6")).items():
        job.script.write(name, text)
    (job.script.root / "a/samples").mkdir()
    checkpoint(job, 2, "a/last.pt")
    assert replace_pod(job) == early | later | {"a/last.pt": "2"}
    assert (job.script.root / "a/samples").is_dir()

    job.step(3)
    job.script.write("a/logs/deep/second.csv", "7")
    job.script.write("a/split.json", "8")
    job.stop(Ending.STOPPED)
    changed = {"a/logs/deep/second.csv": "7", "a/split.json": "8"}
    assert replace_pod(job) == early | later | {"a/last.pt": "2"} | changed
    assert job.list_steps() == [2], "other files are no progress"


def read_omitted(job):
    omitted = open_newest_version(job.run).omitted.list_all()
    return {os.path.relpath(name, job.script.root): item.reason for item in omitted for name in item.names}


@pytest.mark.parametrize("place", ["", "a/"])
@pytest.mark.parametrize(
    "data",
    [
        {"data/x": DATA, "data/small": "1"},
        {"data/x": DATA[:600], "data/deep/y": DATA[:600]},
        {"data-1": DATA[:600], "data-2": DATA[:600]},
    ],
)
def test_large_early_data_is_left_out_by_entry_with_its_marker(tmp_path, monkeypatch, place, data):
    early = {f"{place}{name}": text for name, text in (data | {"data.done": "", "split.json": "1"}).items()}
    job = start(tmp_path, monkeypatch, early=early, arguments=[f"{place}data"])
    job.script.write(f"{place}data/index")
    checkpoint(job, 2, "a/last.pt")
    job.stop(Ending.KILLED)
    job.start()  # The pod survives, so the next attempt finds the data and writes nothing before its first step.
    checkpoint(job, 4, "a/last.pt")
    assert any("data.done" in cause for cause in list_findings(job)) and job.count_stored_bytes() < 600
    named = {f"{place}{name.partition('/')[0]}" for name in (*data, "data.done")}
    assert read_omitted(job) == dict.fromkeys(named, Cause.DATA)

    index = {f"{place}data/index"} if "data-1" in data else set()
    assert replace_pod(job).keys() == {"a/last.pt", f"{place}split.json"} | index
    assert (job.script.root / f"{place}data").exists() == bool(index)
    checkpoint(job, 6, "a/last.pt")
    assert read_newest_files(job.run).keys() == {"last.pt", "split.json", "data/index"}


def test_early_files_are_withheld_once_the_script_has_failed_with_them(tmp_path, monkeypatch):
    job = start(tmp_path, monkeypatch, early={"data/x": DATA, "state/downloaded": "yes"})
    checkpoint(job, 2, "a/last.pt")
    assert "state/downloaded" in replace_pod(job)
    job.stop(Ending.KILLED)
    job.start()
    assert "state/downloaded" in read_files(job), "a kill says nothing about the files"
    job.stop(Ending.FAILED)
    job.start()
    assert read_files(job).keys() == {"a/last.pt"} and not (job.script.root / "state").exists()
    assert any("starts without" in cause and "downloaded" in cause for cause in list_findings(job))


def test_new_pod_without_a_checkpoint_starts_clean_and_the_earlier_files_stay(tmp_path, monkeypatch):
    job = start(tmp_path, monkeypatch, early={"half.bin": "1"})
    for attempt in (1, 2, 3):
        job.script.write("log", str(attempt))
        job.script.write(f"only-{attempt}")
        job.stop(Ending.STOPPED)
        assert replace_pod(job) == {}
        job.step(1)
    checkpoint(job, 2, "a/last.pt")
    job.run.retention.delete_unused_chunks(
        job.run.retention.take_inventory(4, job.lineage, datetime.now(UTC)), lambda: True
    )
    files = read_newest_files(job.run)
    assert files.keys() == {
        "last.pt",
        "half.bin",
        "only-1",
        "only-2",
        "only-3",
        "log",
        "attempt-1/log",
        "attempt-2/log",
    }
    assert (files["log"], files["attempt-1/log"]) == (b"3", b"1")


def test_half_a_download_of_a_resumed_pod_does_not_come_back(tmp_path, monkeypatch):
    job = start(tmp_path, monkeypatch, early={"data/x": DATA, "split.json": "1"})
    checkpoint(job, 2, "a/last.pt")
    replace_pod(job)
    job.script.write("data/first", "1")
    job.stop(Ending.STOPPED)
    assert replace_pod(job).keys() == {"a/last.pt", "split.json"} and not (job.script.root / "data").exists()


def test_subdirectories_of_tmp_are_kept_if_the_command_works_there(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "disk-0/out"))
    job = start(tmp_path, monkeypatch, early={"logs/x": "1"})
    checkpoint(job, 2, "a/last.pt")
    assert replace_pod(job).keys() == {"a/last.pt", "logs/x"}


@pytest.mark.parametrize(("file_system", "is_stored"), [("ext4", True), ("nfs4", False), ("fuse.ossfs", False)])
def test_argument_on_an_undeclared_network_mount_is_not_searched(tmp_path, monkeypatch, file_system, is_stored):
    mounts = [("/", "fuse.fuse-overlayfs"), (str(tmp_path / "team"), "ext4"), (str(tmp_path / "team"), file_system)]
    partitions = [SimpleNamespace(mountpoint=point, fstype=kind) for point, kind in mounts]
    monkeypatch.setattr(disk.psutil, "disk_partitions", lambda all: partitions)
    job = start(tmp_path, monkeypatch, arguments=[f"--data={tmp_path}/team/data"])
    write_file(tmp_path / "team/data/colleague.txt", "1")
    job.script.write("own.txt", "2")
    checkpoint(job, 2, "a/last.pt")
    names = {name.rpartition("/")[2] for name in job.pods[0].watcher.newest.files}
    assert names == {"last.pt", "own.txt", *["colleague.txt"] * is_stored}


def test_early_file_never_replaces_one_of_the_image(tmp_path, monkeypatch):
    job = start(tmp_path, monkeypatch, image=["train.py", "state"], early={"train.py": "patched"})
    job.script.write("state", "later")
    checkpoint(job, 2, "a/last.pt")
    job.replace_pod()
    for name in ("train.py", "state"):
        write_file(job.pods[0].root / name, "corrected")
        os.utime(job.pods[0].root / name, (1, 1))
    job.start()
    assert read_files(job) == {"train.py": "corrected", "state": "later", "a/last.pt": "2"}


def test_inputs_outside_the_output_directory_are_not_published(tmp_path, monkeypatch):
    names = ("private/rows.csv", "notes", "logs/settings", "a/tokenizer/vocab")
    job = start(tmp_path, monkeypatch, early=dict.fromkeys(names, "1"))
    job.script.write("logs/loss")
    checkpoint(job, 2, "a/last.pt")
    published = select_results(merge_parts(open_newest_version(job.run))).files
    assert {file.name for file in published} == {"last.pt", "tokenizer/vocab", "logs/settings", "logs/loss"}


def test_found_file_of_another_namespace_is_not_restored(tmp_path, monkeypatch):
    job = start(tmp_path, monkeypatch, early={"split.json": "1"})
    checkpoint(job, 2, "a/last.pt")
    verify = PathSigner.verify
    monkeypatch.setattr(PathSigner, "verify", lambda *args: args[2].endswith("/a") and verify(*args))
    assert replace_pod(job).keys() == {"a/last.pt"}
    assert any("split.json is not restored" in cause for cause in list_findings(job))


def test_unchanged_directories_are_not_read_for_each_save(tmp_path, monkeypatch):
    for name, value in (
        ("SMALL_WALK_ENTRIES", 0),
        ("SMALL_DIRECTORY_ENTRIES", 3),
        ("PAUSE_SECONDS_PER_ENTRY", 9),
        ("TICK_NS", 0),
    ):
        monkeypatch.setattr(walker, name, value)
    job = start(tmp_path, monkeypatch, early={f"a/data/{name}": "1" for name in "wxyz"})
    checkpoint(job, 2, "a/last.pt")
    job.script.write("a/data/x", "2")
    checkpoint(job, 4, "a/last.pt")
    assert job.read_stored()["data/x"] == "1"
    job.stop()
    assert read_newest_files(job.run)["data/x"] == b"2"


@pytest.mark.parametrize("directory", ["samples", "."])
@pytest.mark.parametrize("is_discovered", [False, True])
def test_crowded_directory_does_not_stop_the_checkpoints(tmp_path, monkeypatch, is_discovered, directory):
    for module in (disk, found_files):
        monkeypatch.setattr(module, "MAX_FILES", 5)
    job = start(tmp_path, monkeypatch) if is_discovered else SavingJob(tmp_path)
    job.step(2)
    with job.script.saving("a/last.pt"):
        job.report_directory("a")
        job.script.write("a/last.pt")
        for number in range(6):
            job.script.write(f"a/{directory}/{number}.png")
    job.step(3, 6)
    job.stop()
    assert {name.removeprefix("a/") for name in read_newest_files(job.run)} == {"last.pt"}
    assert not is_discovered or read_omitted(job) == {os.path.normpath(f"a/{directory}"): Cause.CROWDED}
    assert any("is not stored" in cause for cause in list_findings(job))


def test_pod_that_has_widened_differently_follows_the_first_pod(tmp_path, monkeypatch):
    job = start(tmp_path, monkeypatch, nodes=2)
    watcher = job.pods[1].watcher
    root = job.pods[1].root
    job.pods[1].script.write("a/ckpt/shard.pt")
    job.pods[1].script.report(directories=(str(root / "a/ckpt"),))
    watcher.poll()
    assert watcher.view.root != str(root / "a/ckpt")
    watcher.look(type(watcher.orders)(root=str(root / "a/ckpt")))
    watcher.poll()
    assert watcher.view.root == str(root / "a/ckpt")


def start_fast_loop(tmp_path, monkeypatch, nodes=1):
    """Return a job with a checkpoint at step 2, after which its script saves faster than the agent takes saves."""
    job = start(tmp_path, monkeypatch, nodes=nodes)
    job.script.write("a/meta.json", "2")
    save(job, 2, "a/last.pt")
    job.step(3, 0.1)
    job.wait(0.1)
    assert job.list_steps() == [2]
    return job


@pytest.mark.parametrize("ends", [False, True])
def test_saves_within_five_seconds_hold_nobody_and_the_newest_is_taken(tmp_path, monkeypatch, ends):
    job = start_fast_loop(tmp_path, monkeypatch)
    for step in (4, 5, 6):
        save(job, step, f"a/epoch-{step}.pt", seconds=1)
        job.wait(0.1)
        assert not job.pods[0].watcher.holds_next_save
    job.step(7, 0.1)
    assert job.list_steps() == [2]
    job.end(Ending.STOPPED) if ends else job.wait(3)
    assert job.list_steps() == [2, 6]
    assert {"epoch-4.pt", "epoch-5.pt", "epoch-6.pt"} <= job.read_stored().keys()


def test_kill_inside_an_overwrite_also_undoes_the_skipped_saves(tmp_path, monkeypatch):
    job = start_fast_loop(tmp_path, monkeypatch)
    save(job, 4, "a/last.pt", seconds=1)
    job.script.write("a/meta.json", "4")
    job.step(5, 1)
    job.script.begin_save("a/last.pt")
    job.script.write("a/last.pt", "torn")
    job.end(Ending.KILLED)
    job.start()
    assert read_files(job) == {"a/last.pt": "2", "a/meta.json": "2"}


def test_lost_pod_undoes_the_skipped_saves_with_their_directories(tmp_path, monkeypatch):
    job = start_fast_loop(tmp_path, monkeypatch, nodes=2)
    for step in (4, 5):
        job.script.write(f"a/step-{step}/tokenizer.json")
        save(job, step, f"a/step-{step}/model.pt", seconds=1)
    job.step(6, 0.1)
    job.update_mirror()
    job.replace_pod(1)
    job.start()
    for pod in job.pods:
        assert sorted(path.name for path in (pod.root / "a").iterdir()) == ["last.pt", "meta.json"]


@pytest.mark.parametrize(
    ("earlier", "full", "models", "chosen"),
    [
        ((), ["last"], ["last"], ("last", "last")),
        ((), ["last"], ["best"], ("last", "best")),
        ((), [], ["best"], ("best",)),
        (("last", "last"), [], ["best"], ("last", "best")),
        (("best", "best"), [], ["best"], ("best",)),
        (("old",), [], ["best"], ("best",)),
        (("last", "old"), [], [], ("last", "last")),
        (("last", "last"), ["rank-0", "rank-1"], ["rank-0", "rank-1"], ()),
        ((), [], ["rank-0", "rank-1"], ()),
    ],
)
def test_file_with_the_optimizer_is_preferred_for_a_resume(earlier, full, models, chosen):
    assert choose_resume_files(earlier, full=full, models=models, saved={"best"}, is_unclear=False) == chosen
