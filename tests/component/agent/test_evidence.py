"""What the agent keeps of ranks that stand still or end: real processes, each stuck in another way."""

import dataclasses
import json
import os
import shlex
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from ciuic_api.wire.messages import Diagnostics, Report, Stack
from ciuic_cli.commands.diagnostics import build_read_command, parse_diagnostics
from ciuic_operator.planner.recovery.hang import DIAGNOSTICS_TIMEOUT_SECONDS
from ciuic_trainer.agent.diagnostics import stacks
from ciuic_trainer.agent.diagnostics.collect import MAX_CHILDREN, inspect_ranks
from ciuic_trainer.agent.diagnostics.collect import _read_cpu_seconds as cpu_seconds
from ciuic_trainer.agent.diagnostics.recorder import MAX_LOCAL_FILES, DiagnosticsRecorder
from ciuic_trainer.agent.ranks.group import RankInfo
from tests.component.agent.conftest import NewAgent
from tests.component.agent.test_ranks import exited, started
from tests.support.fakes.hub import Hub
from tests.support.processes.agents import go, rank_command
from tests.support.processes.s3_server import Gateway
from tests.support.waiting import eventually


@pytest.fixture
def prefork() -> bool:
    return True


async def evidence(hub: Hub, running: Report, number: int = 1) -> Diagnostics:
    await hub.say(0, go(running.attempt, running.rendezvous, diagnostics_request_id=number))
    report = await hub.told(
        0, "the evidence", lambda r: r.diagnostics is not None and r.diagnostics.request_id == number
    )
    assert report.diagnostics is not None
    return report.diagnostics


def innermost(stack: Stack) -> str:
    return stack.frames[0].rpartition(" ")[2] if stack.frames else ""


@pytest.mark.parametrize(
    ("how", "function", "state", "busy"),
    [
        ("loop", "in_a_loop", "R", True),
        ("native", "match", "R", True),
        ("lock", "at_a_lock", "S", False),
        ("input", "Path.open", "S", False),
    ],
)
async def test_where_a_rank_stands(
    hub: Hub, new_agent: NewAgent, tmp_path: Path, how: str, function: str, state: str, busy: bool
) -> None:
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    agent = new_agent(command=rank_command("stand-still", how, pipe))
    running = await started(hub, agent)
    await eventually("it stands still", lambda: "stands still" in agent.log)
    (stack,) = (await evidence(hub, running)).stacks
    assert (stack.rank, innermost(stack), stack.process_state) == (0, function, state)
    assert busy or stack.cpu_share <= 0.05, "one that waits takes none"
    assert len(agent.ranks()) == 1, "asking costs no life"


async def test_a_stopped_rank(hub: Hub, new_agent: NewAgent) -> None:
    agent = new_agent(command=rank_command("sleep"))
    running = await started(hub, agent)
    await eventually("it sleeps", lambda: "sleeps" in agent.log)
    os.kill(agent.ranks()[0], signal.SIGSTOP)
    (stack,) = (await evidence(hub, running)).stacks
    assert (stack.process_state, innermost(stack)) == ("T", "forever")


async def test_a_stopped_rank_behind_a_shell(hub: Hub, new_agent: NewAgent, tmp_path: Path) -> None:
    """Who tells how far the rank is is looked at, and not what was started."""
    agent = new_agent(command=("sh", "-c", f"{shlex.join(rank_command('train', tmp_path / 'until'))}; exit $?"))
    await started(hub, agent)
    running = await hub.told(0, "it trains", lambda report: bool(report.ranks) and report.ranks[0].phase == "step")
    os.kill(agent.ranks()[-1], signal.SIGSTOP)
    (stack,) = (await evidence(hub, running)).stacks
    # It looks for a file again and again, and may be stopped there.
    assert stack.process_state == "T" and "train" in [frame.rpartition(" ")[2] for frame in stack.frames]


CALLS = """
def call(depth):
    return sorted([depth], key=lambda it: call(it - 1) if it else 0)

print("calls", flush=True)
while True:
    call(20)
"""


def test_a_busy_process_lives_on() -> None:
    """A handler within it that walks its frames meets them half made: it died after a few hundred dumps."""
    with subprocess.Popen([sys.executable, "-c", CALLS], stdout=subprocess.PIPE) as busy:
        try:
            assert busy.stdout is not None and busy.stdout.readline() == b"calls\n"
            found = [stacks.read_stacks(busy.pid) for _ in range(100)]
            assert cpu_seconds(busy.pid) > 0
            assert busy.poll() is None
        finally:
            busy.kill()
    whole = [threads for threads, _ in found if threads and threads[0].frames[-1] == "<string>:7 <module>"]
    assert len(whole) > len(found) / 2, "it moves while it is read, and some readings are torn"


WITH_WORKERS = """
import os, signal, sys
for _ in range(int(sys.argv[1])):
    if os.fork() == 0:
        signal.pause()
print(flush=True)
signal.pause()
"""


def subject(rank: int, pid: int, folder: Path) -> RankInfo:
    return RankInfo(rank=rank, pid=pid, exit_code=None, collectives_file=folder / "none", progress={}, lines=())


def test_many_processes_are_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stacks, "READ_TIMEOUT_SECONDS", 600.0)
    monkeypatch.setattr("ciuic_trainer.agent.diagnostics.collect.CHILDREN_TIMEOUT_SECONDS", 600.0)
    workers = [MAX_CHILDREN + 3, *[16] * 7]
    ranks = [
        subprocess.Popen(
            [sys.executable, "-c", WITH_WORKERS, str(count)], stdout=subprocess.PIPE, start_new_session=True
        )
        for count in workers
    ]
    try:
        assert [rank.stdout.readline() for rank in ranks if rank.stdout] == [b"\n"] * len(ranks)
        told, whole = inspect_ranks([subject(number, rank.pid, tmp_path) for number, rank in enumerate(ranks)])
    finally:
        for rank in ranks:
            os.killpg(rank.pid, signal.SIGKILL)
            rank.communicate()
    assert [(stack.rank, stack.process_state, innermost(stack)) for stack in told] == [
        (number, "S", "<module>") for number in range(8)
    ]
    assert [len(rank["children"]) for rank in whole["ranks"]] == [MAX_CHILDREN, *workers[1:]]
    assert [rank["children_left_out"] for rank in whole["ranks"]] == [3, *[0] * 7]
    assert all(rank["children"][0]["stacks"] for rank in whole["ranks"])


WITH_A_THREAD = """
import signal, threading
def read_for_ever():
    threading.Event().wait()
threading.Thread(target=read_for_ever, name="reader", daemon=True).start()
print(flush=True)
signal.pause()
"""


def test_all_threads_of_a_rank_are_kept(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A collective or a reader of data mostly hangs in a thread of its own."""
    monkeypatch.setattr(stacks, "READ_TIMEOUT_SECONDS", 600.0)
    with subprocess.Popen([sys.executable, "-c", WITH_A_THREAD], stdout=subprocess.PIPE) as rank:
        try:
            assert rank.stdout is not None and rank.stdout.readline() == b"\n"
            _, whole = inspect_ranks([subject(0, rank.pid, tmp_path)])
        finally:
            rank.kill()
    frames = {thread["name"]: " ".join(thread["frames"]) for thread in whole["ranks"][0]["stacks"][-1]}
    assert frames.keys() == {"MainThread", "reader"} and "read_for_ever" in frames["reader"]


def test_a_rank_that_has_told_nothing_yet_is_looked_at_itself(tmp_path: Path) -> None:
    """Its agent has begun its record for it."""
    with subprocess.Popen(["sleep", "600"]) as rank:
        begun = dataclasses.replace(subject(0, rank.pid, tmp_path), progress={"pid": os.getpid()})
        try:
            _, whole = inspect_ranks([begun])
        finally:
            rank.kill()
    assert whole["ranks"][0]["pid"] == rank.pid


class HeldUp:
    """The time of each thread, which passes while it sleeps or reads a process that can not be read."""

    def __init__(self, threads: int) -> None:
        self._own = threading.local()
        self._all_at_once = threading.Barrier(threads)
        self.longest_seconds = 0.0

    def monotonic(self) -> float:
        return getattr(self._own, "now", 0.0)

    def sleep(self, seconds: float) -> None:
        self._own.now = self.monotonic() + seconds
        self.longest_seconds = max(self.longest_seconds, self._own.now)

    def read(self, pid: int) -> tuple[tuple[stacks.ThreadStack, ...], str]:
        if self.monotonic() == 0.0:
            self._all_at_once.wait(60.0)
        self.sleep(stacks.READ_TIMEOUT_SECONDS)
        return (), "held up"


def test_processes_that_hold_up_their_readers_are_told_of_before_the_operator_stops_waiting(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    time = HeldUp(threads=8)
    monkeypatch.setattr("ciuic_trainer.agent.diagnostics.collect.time", time)
    monkeypatch.setattr("ciuic_trainer.agent.diagnostics.collect._read_cpu_seconds", lambda pid: time.monotonic() / 2)
    monkeypatch.setattr(stacks, "read_stacks", time.read)
    monkeypatch.setattr("ciuic_trainer.agent.diagnostics.collect.list_descendants", lambda pid: [1] * MAX_CHILDREN)
    told, whole = inspect_ranks([subject(number, os.getpid(), tmp_path) for number in range(8)])
    assert len(told) == 8 and all(rank["children_left_out"] > 0 for rank in whole["ranks"])
    assert time.longest_seconds < DIAGNOSTICS_TIMEOUT_SECONDS - 1, "the report has a way to go"
    assert {stack.cpu_share for stack in told} == {0.5}


async def test_a_program_without_stacks(hub: Hub, new_agent: NewAgent) -> None:
    agent = new_agent(command=("sh", "-c", "sleep 600"))
    running = await started(hub, agent)
    (stack,) = (await evidence(hub, running)).stacks
    assert stack.frames == ()
    assert agent.ranks() != []


async def test_it_is_taken_once_for_each_number(hub: Hub, new_agent: NewAgent, s3: Gateway) -> None:
    agent = new_agent(command=rank_command("sleep"), store=s3.config("runs/tiny"), environment=s3.environment())
    running = await started(hub, agent)
    await evidence(hub, running)
    await hub.told(0, "it is in the store", lambda r: r.diagnostics is not None and r.diagnostics.uri != "")
    (kept,) = s3.bucket_path.rglob("evidence/**/*.json")
    written = kept.stat().st_mtime_ns
    await evidence(hub, running)
    assert (await evidence(hub, running, number=2)).request_id == 2
    assert kept.stat().st_mtime_ns == written


async def test_the_end_of_a_rank_is_kept_in_the_store(
    hub: Hub, new_agent: NewAgent, s3: Gateway, tmp_path: Path
) -> None:
    trigger = tmp_path / "crash"
    lines = [*(f"step {step}" for step in range(1, 300)), "KeyError: 'x'"]
    command = rank_command("crash-on", trigger, *lines)
    agent = new_agent(command=command, store=s3.config("runs/tiny"), environment=s3.environment())
    await started(hub, agent)
    trigger.touch()
    await hub.told(0, "the end of the rank", exited)
    report = await hub.told(
        0, "the place of the evidence", lambda r: r.diagnostics is not None and r.diagnostics.uri != ""
    )
    assert report.diagnostics is not None
    assert report.diagnostics.uri == f"s3://{s3.bucket}/runs/tiny/evidence/a1/slot-00000.json"
    kept: dict[str, Any] = json.loads((s3.bucket_path / "runs/tiny/evidence/a1/slot-00000.json").read_text())
    (rank,) = kept["ranks"]
    assert rank["exit_code"] == 1
    assert rank["last_lines"] == lines[-200:]
    assert "MemAvailable" in kept["pod"]["/proc/meminfo"]
    assert kept["memory"].keys() >= {"used_bytes", "limit_bytes"}


async def test_without_a_store_the_pod_keeps_it(hub: Hub, new_agent: NewAgent, tmp_path: Path) -> None:
    """`kubectl deepseek diagnostics` finds the newest of the attempt there."""
    trigger = tmp_path / "crash"
    agent = new_agent(command=rank_command("crash-on", trigger, "KeyError: 'x'"))
    running = await started(hub, agent)
    environment = os.environ | {"CIUIC_SCRATCH_PATH": str(agent.scratch)}

    def newest() -> dict[str, Any]:
        said = subprocess.run(build_read_command(running.attempt), env=environment, capture_output=True)
        return parse_diagnostics({"pod.json": said.stdout})[0]["ranks"][0] if said.returncode == 0 else {}

    assert newest() == {}
    await evidence(hub, running)
    await eventually("where it stood", lambda: "stacks" in newest())
    trigger.touch()
    await eventually("how it ended", lambda: newest().get("exit_code") == 1)


async def test_a_pod_keeps_the_newest_alone(tmp_path: Path) -> None:
    with ThreadPoolExecutor(1) as threads:
        witness = DiagnosticsRecorder(None, tmp_path / "kept", threads, lambda: None, dict)
        for attempt in range(1, MAX_LOCAL_FILES + 3):
            witness.record_failure(attempt, 0, lambda: ())
            await eventually("it is written", (witness.directory / f"a{attempt}-0.json").exists)
    assert {file.name for file in witness.directory.iterdir()} == {
        f"a{attempt}-0.json" for attempt in range(3, MAX_LOCAL_FILES + 3)
    }


async def test_an_upload_that_ends_late_takes_the_place_of_nothing_newer(tmp_path: Path) -> None:
    answers = threading.Event()

    def put(name: str, _: bytes) -> str:
        return name if name.startswith("a2/") or answers.wait(60) else ""

    store = SimpleNamespace(put_diagnostics=put)
    with ThreadPoolExecutor(1) as threads:
        witness = DiagnosticsRecorder(store, tmp_path / "kept", threads, lambda: None, dict)  # type: ignore[arg-type]
        for attempt in (1, 2):
            witness.record_failure(attempt, 0, lambda: ())
        await eventually("the newer is there", lambda: witness.newest is not None and bool(witness.newest.uri))
        answers.set()
        await eventually("so is the older", witness.is_done)
    assert witness.newest is not None and witness.newest.attempt == 2


async def test_a_store_that_does_not_answer_takes_no_thread_of_a_restore(tmp_path: Path) -> None:
    answers = threading.Event()
    store = SimpleNamespace(put_diagnostics=lambda *_: answers.wait(60))
    with ThreadPoolExecutor(1) as threads:
        witness = DiagnosticsRecorder(store, tmp_path / "kept", threads, lambda: None, dict)  # type: ignore[arg-type]
        for attempt in (1, 2, 3):
            witness.record_failure(attempt, 0, lambda: ())
            await eventually("it is written", (witness.directory / f"a{attempt}-0.json").exists)
        assert not witness.is_done()
        answers.set()
        await eventually("all is there", witness.is_done)
