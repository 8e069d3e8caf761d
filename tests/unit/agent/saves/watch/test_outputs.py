"""Tests which directory a plain loop's saves make its output directory, and which of its files come back."""

import os

import pytest

from ciuic_agent.checkpoints.source import Ending
from ciuic_agent.saves import disk
from ciuic_agent.saves.resume_files import choose_resume_files
from ciuic_agent.saves.watch import outputs
from tests.support.checkpoint_files import write_file
from tests.support.saving_job import SavingJob, list_findings

LIMIT = 1000
DATA = "x" * (LIMIT + 1)


@pytest.fixture(autouse=True)
def low_limit(monkeypatch):
    monkeypatch.setattr(os, "fsync", lambda _: None)
    monkeypatch.setattr(outputs, "MAX_EARLY_BYTES", LIMIT)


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
        ("a/ckpt/last.pt", {"early": {"a/data/x": DATA}}, "a/ckpt"),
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
    early = {"a/split.json": "1", "a/tokenizer/vocab.json": "2", "elsewhere/x": "3"}
    job = start(tmp_path, monkeypatch, image=["a/old/input.csv"], early=early)
    later = {"a/buffer.pkl": DATA, "a/logs/deep/metrics.csv": "4", "a/old/new.csv": "5"}
    skipped = ("a/.env", "a/logs/.netrc", "a/.git/x", "a/logs/.cache/x", "a/env/pyvenv.cfg", "a/logs/__pycache__/x")
    for name, text in (later | dict.fromkeys(skipped, "6")).items():
        job.script.write(name, text)
    (job.script.root / "a/samples").mkdir()
    checkpoint(job, 2, "a/last.pt")
    del early["elsewhere/x"]
    assert replace_pod(job) == early | later | {"a/last.pt": "2"}
    assert (job.script.root / "a/samples").is_dir()

    job.step(3)
    job.script.write("a/logs/deep/second.csv", "7")
    job.script.write("a/split.json", "8")
    job.stop(Ending.STOPPED)
    changed = {"a/logs/deep/second.csv": "7", "a/split.json": "8"}
    assert replace_pod(job) == early | later | {"a/last.pt": "2"} | changed
    assert job.list_steps() == [2], "other files are no progress"


@pytest.mark.parametrize(
    ("directory", "data", "comes_back"),
    [
        ("a/", {"a/data/x": "small"}, True),
        ("a/", {"a/data/x": DATA}, False),
        ("a/", {"a/x": DATA[:600], "a/y": DATA[:600]}, False),
        ("", {"data/x": "small"}, False),
        ("", {".cache/x": DATA}, True),
    ],
)
def test_early_files_come_back_all_or_none(tmp_path, monkeypatch, directory, data, comes_back):
    job = start(tmp_path, monkeypatch, early=data | {f"{directory}data.done": ""})
    job.script.write(f"{directory}log.txt")
    checkpoint(job, 2, f"{directory}last.pt")
    job.script.write(f"{directory}data/index")
    job.stop(Ending.KILLED)
    job.start()  # The pod survives, so the next attempt finds the data and writes nothing before its first step.
    checkpoint(job, 4, f"{directory}last.pt")
    assert any("data.done" in cause for cause in list_findings(job)) != comes_back

    expected = {f"{directory}log.txt", f"{directory}last.pt"}
    if comes_back:
        expected |= {"a/data.done", "a/data/x", "a/data/index"} if directory else {"data.done"}
    if "a/x" in data:
        expected.add("a/data/index")
    assert replace_pod(job).keys() == expected


def test_working_directory_keeps_only_the_subdirectories_of_saves(tmp_path, monkeypatch):
    job = start(tmp_path, monkeypatch, image=["train.py"])
    for name in ("latest", "step-2/tokenizer/vocab.json", "samples/1.png"):
        job.script.write(name)
    checkpoint(job, 2, "step-2/last.pt")
    assert replace_pod(job).keys() == {"latest", "step-2/tokenizer/vocab.json", "step-2/last.pt"}


def test_crowded_subdirectory_does_not_stop_the_checkpoints(tmp_path, monkeypatch):
    monkeypatch.setattr(disk, "MAX_FILES", 5)
    job = start(tmp_path, monkeypatch)
    for number in range(6):
        job.script.write(f"a/samples/{number}.png")
    checkpoint(job, 2, "a/last.pt")
    assert job.read_stored() == {"last.pt": "2"}
    assert any("a/samples is not stored" in cause for cause in list_findings(job))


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
