"""Tests how sampled stacks are classified and compared."""

import io
import subprocess
import sys
import time
from pathlib import Path

import pytest
from msgspec.structs import replace
from rich.console import Console

from ciuic_agent.diagnostics.collect import Frame
from ciuic_agent.diagnostics.sampling import Tally, locate_sample, sample_rank
from ciuic_api.wire.stack_samples import Activity, Place, RankSamples
from ciuic_cli.commands.profile import list_findings, render_samples
from tests.unit.cli.fake_api import FakeApi, run
from tools.processes.waiting import GUARD_SECONDS

TORCH = "/usr/lib/python3.11/site-packages/torch/"


@pytest.mark.parametrize(
    ("library_files", "line", "activity"),
    [
        ([], 1, None),
        ([], 2, Activity.RESULT),
        (["/usr/lib/python3.11/queue.py", TORCH + "utils/data/dataloader.py"], 1, Activity.DATA_LOADER),
        (["/ciuic/hook/step_timing.py", TORCH + "distributed/distributed_c10d.py"], 1, Activity.COMMUNICATION),
        ([TORCH + "nn/modules/module.py", TORCH + "distributed/pipelining/stage.py"], 1, None),
    ],
)
def test_sample_is_located_in_the_script(
    tmp_path: Path, library_files: list[str], line: int, activity: Activity | None
) -> None:
    script = tmp_path / "train.py"
    script.write_text("work()\nloss.item()\n")
    frame, found = locate_sample(
        [*(Frame("call", file, 1) for file in library_files), Frame("main", str(script), line)]
    )
    assert frame.endswith(f"train.py:{line} main") and found is activity


def sample(rank: int, frame: str, activity: Activity | None = None) -> RankSamples:
    return RankSamples(rank=rank, samples=40, places=(Place(frame=frame, activity=activity, percent=98),))


def test_slow_function_is_named_and_the_waiting_ranks_are_not() -> None:
    ranks = [sample(0, "train.py:11 <module>", Activity.BACKWARD), sample(1, "train.py:6 load_batch")]
    assert list_findings(ranks) == ["Rank 1 spends 98% of its time in load_batch (train.py), and the other ranks 0%."]
    console = Console(file=io.StringIO(), record=True, width=120)
    console.print(render_samples([*ranks, RankSamples(rank=2, error="it has exited")]))
    text = console.export_text()
    assert "98%  train.py:11 <module> (backward pass)" in text and "rank 2  it has exited" in text


def test_equal_ranks_have_no_finding() -> None:
    assert list_findings([sample(rank, f"train.py:{rank} forward") for rank in range(3)]) == []


def test_loader_that_is_slow_on_all_ranks_is_named() -> None:
    work = (Place(frame="data.py:3 decode", percent=90), Place(frame="w.py:1 loop", activity=Activity.IDLE, percent=10))
    ranks = [replace(sample(rank, "train.py:9 main", Activity.DATA_LOADER), loader_places=work) for rank in range(2)]
    assert list_findings(ranks) == [
        "The data loader takes 98% of the time of ranks 0-1. Its workers spend 90% of their time in decode (data.py)."
    ]


def test_worker_process_is_sampled_without_the_frames_of_its_rank(tmp_path: Path) -> None:
    """The worker is forked below a stand-in for PyTorch's loop, so that the test needs no PyTorch."""
    loop = tmp_path / "torch/utils/data/_utils/worker.py"
    loop.parent.mkdir(parents=True)
    loop.write_text("def _worker_loop(fetch):\n    fetch()\n")
    (tmp_path / "train.py").write_text(
        "import os, runpy, sys\n"
        "from ciuic.system import ptrace\n"
        "def decode():\n"
        "    print('ready', flush=True); sys.stdin.read()\n"
        "pid = os.fork()\n"
        "ptrace.allow_tracing()\n"
        f"os.wait() if pid else runpy.run_path({str(loop)!r})['_worker_loop'](decode)\n"
    )
    command = [sys.executable, str(tmp_path / "train.py")]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None and process.stdout.readline()
        deadline = time.monotonic() + GUARD_SECONDS
        while not (result := sample_rank(0, process.pid, 0)).loader_stacks:  # py-spy has a timeout.
            assert time.monotonic() < deadline
    assert [frame.split()[-1] for frame in result.loader_stacks[0].frames] == ["_worker_loop", "decode"]
    assert result.loader_places[0].frame.endswith("train.py:4 decode")


def test_flame_graph_hides_our_frames_and_escapes_names(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    tally = Tally()
    for function in ("<img>", "forward", "forward", "forward"):
        frames = [Frame(function, "train.py", 2), Frame("serve", "/ciuic/hook/forking.py", 1), Frame("main", "t.py", 1)]
        tally.add(frames, locate_sample(frames))
    ranks = [RankSamples(rank=0, samples=4, places=tally.list_places(), stacks=tally.list_stacks())]
    monkeypatch.setattr("ciuic_cli.commands.profile.collect_samples", lambda *_: ranks)
    monkeypatch.chdir(tmp_path)
    result = run(monkeypatch, FakeApi({}), "profile", "tiny")
    (path,) = tmp_path.iterdir()
    page = path.read_text()
    assert path.name in result.output and "forward  train.py:2: 75%" in page and "&lt;img&gt;" in page
    assert not any(text in page for text in ("<img>", "forking.py", "http"))
