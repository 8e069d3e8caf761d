"""Tests of the diagnostics that the agent collects from real stalled or failed rank processes."""

import dataclasses
import json
import os
import shlex
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from ciuic_agent.diagnostics import collect
from ciuic_agent.diagnostics.collect import MAX_CHILDREN, _read_cpu_seconds, inspect_ranks
from ciuic_agent.diagnostics.recorder import DiagnosticsRecorder
from ciuic_agent.ranks.reporting import RankInfo
from ciuic_api.wire.messages import MAX_OUTPUT_LINES
from ciuic_operator.planner.recovery.hang import DIAGNOSTICS_TIMEOUT_SECONDS
from tests.component.agent.conftest import NewAgent
from tests.component.agent.directives import get_innermost_function, has_exited, request_diagnostics, start_ranks
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.agents import rank_command
from tools.processes.s3_server import S3Server
from tools.processes.waiting import eventually


@pytest.fixture
def prefork() -> bool:
    return True


@pytest.mark.parametrize(
    ("how", "function", "state", "busy"),
    [("loop", "busy_loop", "R", True), ("lock", "deadlock", "S", False)],
)
async def test_stack_shows_where_a_rank_is_stalled(
    agent_server: FakeAgentServer, new_agent: NewAgent, how: str, function: str, state: str, busy: bool
) -> None:
    agent = new_agent(command=rank_command("stall", how))
    running = await start_ranks(agent_server, agent)
    await eventually("the rank stalls", lambda: "stalling" in agent.log)
    (stack,) = (await request_diagnostics(agent_server, running)).stacks
    assert (stack.rank, get_innermost_function(stack), stack.process_state) == (0, function, state)
    assert busy or stack.cpu_share <= 0.05, "a blocked rank uses no CPU"
    assert len(agent.ranks()) == 1, "the rank survives the inspection"


async def test_stack_of_a_stopped_rank_is_readable(agent_server: FakeAgentServer, new_agent: NewAgent) -> None:
    agent = new_agent(command=rank_command("sleep"))
    running = await start_ranks(agent_server, agent)
    await eventually("the rank sleeps", lambda: "sleeping" in agent.log)
    os.kill(agent.ranks()[0], signal.SIGSTOP)
    (stack,) = (await request_diagnostics(agent_server, running)).stacks
    assert (stack.process_state, get_innermost_function(stack)) == ("T", "wait_forever")


async def test_rank_is_inspected_instead_of_its_wrapper_shell(
    agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path
) -> None:
    """The process that writes the progress record is the one to inspect."""
    agent = new_agent(command=("sh", "-c", f"{shlex.join(rank_command('train', tmp_path / 'until'))}; exit $?"))
    await start_ranks(agent_server, agent)
    running = await agent_server.wait_for_report(
        0, "the rank is training", lambda report: bool(report.ranks) and report.ranks[0].phase == "step"
    )
    os.kill(agent.ranks()[-1], signal.SIGSTOP)
    (stack,) = (await request_diagnostics(agent_server, running)).stacks
    # The rank polls a file, so `train` may not be the innermost frame.
    assert stack.process_state == "T" and "train" in [frame.rpartition(" ")[2] for frame in stack.frames]


CALLS = """
def call(depth):
    return sorted([depth], key=lambda it: call(it - 1) if it else 0)

print("calls", flush=True)
while True:
    call(20)
"""


@pytest.mark.suite("components")
def test_busy_process_survives_repeated_stack_dumps() -> None:
    """An in-process signal handler could crash on partially constructed frames."""
    with subprocess.Popen([sys.executable, "-c", CALLS], stdout=subprocess.PIPE) as busy:
        try:
            assert busy.stdout is not None and busy.stdout.readline() == b"calls\n"
            samples = [collect.read_stacks(busy.pid) for _ in range(100)]
            assert _read_cpu_seconds(busy.pid) > 0
            assert busy.poll() is None
        finally:
            busy.kill()
    complete = [threads for threads, _ in samples if threads and threads[0].frames[-1] == "<string>:7 <module>"]
    assert len(complete) > len(samples) / 2, "most samples of a running process are complete"


WITH_WORKERS = """
import os, signal, sys
for _ in range(int(sys.argv[1])):
    if os.fork() == 0:
        signal.pause()
print(flush=True)
signal.pause()
"""


def make_rank_info(rank: int, pid: int, directory: Path) -> RankInfo:
    return RankInfo(rank=rank, pid=pid, exit_code=None, collectives_file=directory / "none", progress={}, lines=())


def test_all_ranks_and_a_limited_number_of_children_are_inspected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(collect, "READ_TIMEOUT_SECONDS", 600.0)
    monkeypatch.setattr("ciuic_agent.diagnostics.collect.CHILDREN_TIMEOUT_SECONDS", 600.0)
    monkeypatch.setattr(collect, "MAX_CHILDREN", 2)
    workers = [5, 1]
    ranks = [
        subprocess.Popen(
            [sys.executable, "-c", WITH_WORKERS, str(count)], stdout=subprocess.PIPE, start_new_session=True
        )
        for count in workers
    ]
    try:
        assert [rank.stdout.readline() for rank in ranks if rank.stdout] == [b"\n"] * len(ranks)
        summaries, details = inspect_ranks(
            [make_rank_info(number, rank.pid, tmp_path) for number, rank in enumerate(ranks)]
        )
    finally:
        for rank in ranks:
            os.killpg(rank.pid, signal.SIGKILL)
            rank.communicate()
    assert [(stack.rank, stack.process_state, get_innermost_function(stack)) for stack in summaries] == [
        (number, "S", "<module>") for number in range(2)
    ]
    assert [len(rank["children"]) for rank in details["ranks"]] == [2, 1]
    assert [rank["children_left_out"] for rank in details["ranks"]] == [3, 0]
    assert all(rank["children"][0]["stacks"] for rank in details["ranks"])


WITH_A_THREAD = """
import signal, threading
def read_for_ever():
    threading.Event().wait()
threading.Thread(target=read_for_ever, name="reader", daemon=True).start()
print(flush=True)
signal.pause()
"""


def test_diagnostics_include_all_threads(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Collectives and data readers usually hang in background threads."""
    monkeypatch.setattr(collect, "READ_TIMEOUT_SECONDS", 600.0)
    with subprocess.Popen([sys.executable, "-c", WITH_A_THREAD], stdout=subprocess.PIPE) as rank:
        try:
            assert rank.stdout is not None and rank.stdout.readline() == b"\n"
            _, details = inspect_ranks([make_rank_info(0, rank.pid, tmp_path)])
        finally:
            rank.kill()
    frames = {thread["name"]: " ".join(thread["frames"]) for thread in details["ranks"][0]["stacks"][-1]}
    assert frames.keys() == {"MainThread", "reader"} and "read_for_ever" in frames["reader"]


def test_rank_is_inspected_before_it_reports_progress(tmp_path: Path) -> None:
    """Until then, the progress record contains the agent's PID."""
    with subprocess.Popen(["sleep", "600"]) as rank:
        target = dataclasses.replace(make_rank_info(0, rank.pid, tmp_path), progress={"pid": os.getpid()})
        try:
            _, details = inspect_ranks([target])
        finally:
            rank.kill()
    assert details["ranks"][0]["pid"] == rank.pid


class TimeoutClock:
    """A fake per-thread clock and a stack reader that always times out."""

    def __init__(self, threads: int) -> None:
        self._local = threading.local()
        self._barrier = threading.Barrier(threads)
        self.longest_seconds = 0.0

    def monotonic(self) -> float:
        return getattr(self._local, "now", 0.0)

    def sleep(self, seconds: float) -> None:
        self._local.now = self.monotonic() + seconds
        self.longest_seconds = max(self.longest_seconds, self._local.now)

    def read(self, pid: int) -> tuple[tuple[collect.ThreadStack, ...], str]:
        if self.monotonic() == 0.0:
            self._barrier.wait(60.0)
        self.sleep(collect.READ_TIMEOUT_SECONDS)
        return (), "timed out"


def test_unreadable_processes_do_not_exceed_the_diagnostics_timeout(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    time = TimeoutClock(threads=8)
    monkeypatch.setattr("ciuic_agent.diagnostics.collect.time", time)
    monkeypatch.setattr("ciuic_agent.diagnostics.collect._read_cpu_seconds", lambda pid: time.monotonic() / 2)
    monkeypatch.setattr(collect, "read_stacks", time.read)
    monkeypatch.setattr("ciuic_agent.diagnostics.collect.list_descendants", lambda pid: [1] * MAX_CHILDREN)
    summaries, details = inspect_ranks([make_rank_info(number, os.getpid(), tmp_path) for number in range(8)])
    assert len(summaries) == 8 and all(rank["children_left_out"] > 0 for rank in details["ranks"])
    assert time.longest_seconds < DIAGNOSTICS_TIMEOUT_SECONDS - 1, "time must remain to send the report"
    assert {stack.cpu_share for stack in summaries} == {0.5}


async def test_non_python_rank_has_an_empty_stack(agent_server: FakeAgentServer, new_agent: NewAgent) -> None:
    agent = new_agent(command=("sh", "-c", "sleep 600"))
    running = await start_ranks(agent_server, agent)
    (stack,) = (await request_diagnostics(agent_server, running)).stacks
    assert stack.frames == ()
    assert agent.ranks() != []


async def test_diagnostics_are_collected_once_per_request(
    agent_server: FakeAgentServer, new_agent: NewAgent, s3: S3Server
) -> None:
    agent = new_agent(command=rank_command("sleep"), store=s3.config("runs/tiny"), environment=s3.environment())
    running = await start_ranks(agent_server, agent)
    await request_diagnostics(agent_server, running)
    await agent_server.wait_for_report(
        0, "the diagnostics are uploaded", lambda r: r.diagnostics is not None and r.diagnostics.uri != ""
    )
    (stored,) = s3.find_files("diagnostics/**/*.json")
    written = stored.stat().st_mtime_ns
    await request_diagnostics(agent_server, running)
    assert (await request_diagnostics(agent_server, running, number=2)).request_id == 2
    assert stored.stat().st_mtime_ns == written


async def test_failure_diagnostics_are_uploaded(
    agent_server: FakeAgentServer, new_agent: NewAgent, s3: S3Server, tmp_path: Path
) -> None:
    trigger = tmp_path / "crash"
    lines = [*(f"step {step}" for step in range(1, 300)), "KeyError: 'x'"]
    command = rank_command("crash-on", trigger, *lines)
    agent = new_agent(command=command, store=s3.config("runs/tiny"), environment=s3.environment())
    await start_ranks(agent_server, agent)
    trigger.touch()
    await agent_server.wait_for_report(0, "the rank exits", has_exited)
    report = await agent_server.wait_for_report(
        0, "the diagnostics URI", lambda r: r.diagnostics is not None and r.diagnostics.uri != ""
    )
    assert report.diagnostics is not None
    assert report.diagnostics.uri == f"s3://{s3.bucket}/runs/tiny/diagnostics/a1/slot-00000.json"
    stored: dict[str, Any] = json.loads((s3.bucket_path / "runs/tiny/diagnostics/a1/slot-00000.json").read_text())
    (rank,) = stored["ranks"]
    assert rank["exit_code"] == 1
    assert rank["last_lines"] == lines[-200:]
    assert [entry.lines for entry in report.diagnostics.output] == [tuple(lines[-MAX_OUTPUT_LINES:])]
    assert "MemAvailable" in stored["pod"]["/proc/meminfo"]
    assert stored["memory"].keys() >= {"used_bytes", "limit_bytes"}


async def test_late_upload_does_not_replace_newer_diagnostics() -> None:
    unblocked = threading.Event()

    def put(name: str, _: bytes) -> str:
        return name if name.startswith("diagnostics/a2/") or unblocked.wait(60) else ""

    store = SimpleNamespace(files=SimpleNamespace(put_file=put))
    with ThreadPoolExecutor(1) as threads:
        recorder = DiagnosticsRecorder(store, threads, lambda: None, dict)  # type: ignore[arg-type]
        for attempt in (1, 2):
            recorder.record_failure(attempt, 0, lambda: ())
        await eventually("the newer upload finishes", lambda: recorder.newest is not None and bool(recorder.newest.uri))
        unblocked.set()
        await eventually("the older upload finishes", recorder.is_done)
    assert recorder.newest is not None and recorder.newest.attempt == 2


def is_collected(recorder: DiagnosticsRecorder, attempt: int) -> bool:
    return recorder.newest is not None and recorder.newest.attempt == attempt


async def test_blocked_uploads_do_not_occupy_the_shared_threads() -> None:
    unblocked = threading.Event()
    store = SimpleNamespace(files=SimpleNamespace(put_file=lambda *_: unblocked.wait(60)))
    with ThreadPoolExecutor(1) as threads:
        recorder = DiagnosticsRecorder(store, threads, lambda: None, dict)  # type: ignore[arg-type]
        for attempt in (1, 2, 3):
            recorder.record_failure(attempt, 0, lambda: ())
            await eventually("it is collected", partial(is_collected, recorder, attempt))
        assert not recorder.is_done()
        unblocked.set()
        await eventually("all uploads finish", recorder.is_done)
