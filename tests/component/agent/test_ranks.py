"""Ranks as processes: what the agent says when they end, and that nothing of them is left when it says so."""

import json
import os
import re
import signal
import socket
import time
from multiprocessing.shared_memory import SharedMemory
from pathlib import Path
from typing import Any

import pytest

from ciuic_api.wire.lineage import Attempt, CheckpointId, Skip
from ciuic_api.wire.messages import STOPPED_EXIT_CODE, AgentState, LogPattern, Report
from tests.component.agent.conftest import NewAgent
from tests.support.fakes.hub import Hub
from tests.support.processes.agents import RANK_SCRIPT, AgentProcess, go, quiet, rank_command
from tests.support.processes.api_server import free_ports
from tests.support.waiting import eventually

PRINTS_WHEN_ASKED = """
import pathlib, sys, time
for path, line in zip(sys.argv[1:], ("it says boom 7", "all done")):
    while not pathlib.Path(path).exists(): time.sleep(0.01)
    print(line, flush=True)
time.sleep(3600)
"""


@pytest.fixture(params=[False, True], ids=["exec", "fork"])
def prefork(request: pytest.FixtureRequest) -> bool:
    """All of this holds however ranks are started."""
    return bool(request.param)


async def quiesced(hub: Hub, agent: AgentProcess, attempt: int, **fields: Any) -> Report:
    await hub.say(agent.incarnation, quiet(attempt, **fields))
    return await hub.told(
        agent.incarnation,
        f"attempt {attempt} is quiet and checked",
        lambda r: r.attempt == attempt and r.state is AgentState.QUIESCED and r.preflight is not None,
    )


async def released(hub: Hub, agent: AgentProcess, attempt: int = 1) -> Report:
    """Told to run: of ranks that end at once nobody may ever see that they ran."""
    ready = await quiesced(hub, agent, attempt)
    await hub.say(agent.incarnation, go(attempt, ready.rendezvous))
    return ready


async def started(hub: Hub, agent: AgentProcess, attempt: int = 1) -> Report:
    await released(hub, agent, attempt)
    return await hub.told(agent.incarnation, "ranks run", lambda r: r.state is AgentState.RUNNING)


def shared_memory() -> set[str]:
    return {path.name for path in Path("/dev/shm").iterdir()}


def exited(report: Report) -> bool:
    return report.state is AgentState.EXITED


async def test_what_ranks_ask_for_is_told_together_with_their_end(hub: Hub, new_agent: NewAgent) -> None:
    """And forgotten with the attempt. An operator that saw the end alone would go on from the newest checkpoint."""
    agent = new_agent(command=rank_command("diverge"))
    for attempt, told in ((1, ()), (2, (Skip(first=0, end=16),))):
        ready = await quiesced(hub, agent, attempt)
        assert (ready.rollback, ready.warnings) == (None, ())
        lineage = (Attempt(attempt=attempt, skips=told),)
        await hub.say(0, go(attempt, ready.rendezvous, lineage=lineage))
        first = await hub.told(0, "a rank has ended", lambda r: any(rank.exit_code is not None for rank in r.ranks))
        start = 16 * len(told)
        assert first.rollback is not None and first.rollback.to_step == 5
        assert first.rollback.skip == Skip(first=start, end=start + 16)
        assert [(one.reason, one.message) for one in first.warnings] == [("StepSkipped", "step 7 was skipped")]


async def test_a_checkpoint_that_a_rank_finds_damaged_is_told_and_forgotten_with_the_attempt(
    hub: Hub, new_agent: NewAgent
) -> None:
    """An operator that saw the rank's end alone would have it restored again."""
    agent = new_agent(command=rank_command("find-damage"))
    for attempt in (1, 2):
        assert (await released(hub, agent, attempt)).restore_failed is None
        first = await hub.told(0, "a rank has ended", lambda r: any(rank.exit_code is not None for rank in r.ranks))
        assert first.restore_failed is not None and first.restore_failed.checkpoint == CheckpointId(5, 1)


async def test_a_line_that_a_log_rule_looks_for_is_told_at_once(hub: Hub, new_agent: NewAgent, tmp_path: Path) -> None:
    said, over = tmp_path / "said", tmp_path / "over"
    agent = new_agent(command=("python", "-c", PRINTS_WHEN_ASKED, str(said), str(over)), only_news=True)
    patterns = (
        LogPattern(name="boom", pattern=r"boom \d"),
        LogPattern(name="beats", pattern="^step", stop="done$", report_absence=True),
    )
    ready = await quiesced(hub, agent, 1)
    await hub.say(0, go(1, ready.rendezvous, log_patterns=patterns))
    running = await hub.told(0, "ranks run", lambda r: r.state is AgentState.RUNNING and r.log != ())
    assert [(one.name, one.seen_seconds_ago, one.stopped) for one in running.log] == [("beats", None, False)]
    said.touch()
    report = await hub.told(0, "the line", lambda r: any(one.name == "boom" for one in r.log))
    (boom,) = (one for one in report.log if one.name == "boom")
    assert (boom.rank, boom.line) == (0, "it says boom 7") and report.state is AgentState.RUNNING
    over.touch()
    await hub.told(0, "that no more is waited for", lambda r: any(one.stopped for one in r.log))
    await hub.say(0, quiet(2, log_patterns=patterns))
    await hub.told(
        0,
        "that nothing was printed in attempt 2",
        lambda r: (
            r.attempt == 2
            and r.state is AgentState.QUIESCED
            and [(one.name, one.stopped) for one in r.log] == [("beats", False)]
        ),
    )


async def test_a_rank_is_silent_since_its_newest_line(hub: Hub, new_agent: NewAgent, tmp_path: Path) -> None:
    said = tmp_path / "said"
    agent = new_agent(command=("python", "-c", PRINTS_WHEN_ASKED, str(said)))
    ready = await quiesced(hub, agent, 1)
    await hub.say(0, go(1, ready.rendezvous, log_patterns=(LogPattern(name="boom", pattern="boom"),)))
    await hub.told(0, "that it prints nothing", lambda r: r.ranks and r.ranks[0].no_output_seconds > 1.0)
    began = time.monotonic()
    said.touch()
    report = await hub.told(0, "the line", lambda r: r.log != ())
    assert report.ranks[0].no_output_seconds < time.monotonic() - began


async def test_a_progress_bar_hides_no_line_and_is_a_sign_of_life(
    hub: Hub, new_agent: NewAgent, tmp_path: Path
) -> None:
    trigger = tmp_path / "trigger"
    agent = new_agent(command=rank_command("bar", trigger))
    ready = await quiesced(hub, agent, 1)
    await hub.say(0, go(1, ready.rendezvous, log_patterns=(LogPattern(name="loss", pattern="^{'loss'"),)))
    running = await hub.told(0, "it moves", lambda r: r.ranks != ())
    await hub.told(0, "it is heard", lambda r: r.sequence > running.sequence + 3 and r.ranks[0].no_output_seconds < 1.0)
    trigger.touch()
    report = await hub.told(0, "the line", lambda r: r.log != ())
    assert report.log[0].line == "{'loss': 2.3}"


@pytest.mark.parametrize(
    ("shell", "script"),
    [
        ("sh", "{}"),
        ("sh", "{} --multiprocessing-distributed; exit $?"),
        ("sh", "trap 'kill $!; wait $!; exit $?' TERM; {} & wait"),
        ("bash", "trap 'rm -f nothing' EXIT; {}; exit $?"),
        ("bash", "set -o pipefail; {} 2>&1 | tee /dev/null"),
    ],
)
async def test_a_stop_is_for_the_program_not_for_its_workers_or_its_shell(
    hub: Hub, new_agent: NewAgent, shell: str, script: str, tmp_path: Path
) -> None:
    """torch raises an error when a worker of its DataLoader ends, and there would be no last checkpoint."""
    file = tmp_path / "run.sh"  # by which name such a shell goes
    file.write_text(f"#!/bin/{shell}\n{script.format(' '.join(rank_command('load', 1)))}\n")
    file.chmod(0o755)
    agent = new_agent(command=(str(file),))
    running = await started(hub, agent)
    await eventually("it loads", lambda: "loads" in agent.log)
    await hub.say(0, go(1, running.rendezvous, stop=True))
    report = await hub.told(0, "it has ended", exited)
    assert report.ranks[0].exit_code == STOPPED_EXIT_CODE, agent.log


async def test_the_next_attempt_finds_no_shared_memory_of_the_last(
    hub: Hub, new_agent: NewAgent, tmp_path: Path
) -> None:
    block = "import multiprocessing.shared_memory as s, time; b = s.SharedMemory(create=True, size=99); print(b.name, flush=True)"
    agent = new_agent(command=("python", "-c", f"{block}; time.sleep(99)"))
    await started(hub, agent)
    (name,) = await eventually("it has a block", lambda: re.findall(r"psm_\w+", agent.log))
    other = SharedMemory(create=True, size=99)
    assert {name, other.name} <= shared_memory()
    await quiesced(hub, agent, 2)
    left = shared_memory()
    other.close()
    other.unlink()
    assert name not in left and other.name in left, "what is in use stays"


async def test_a_crash_is_told_with_its_error(hub: Hub, new_agent: NewAgent, tmp_path: Path) -> None:
    trigger = tmp_path / "crash"
    words = ("step 17", "ValueError: bad batch 17 at 0x7f00")
    agent = new_agent(command=rank_command("crash-on", trigger, *words), only_news=True)
    await started(hub, agent)
    assert "bad batch" not in agent.log
    trigger.touch()
    report = await hub.told(0, "the end of the rank", exited)
    failure = report.failure
    assert failure is not None
    assert (failure.reason, failure.rank, failure.exit_code) == ("RankExited", 0, 1)
    assert failure.cause == words[-1]
    assert failure.fingerprint == "ValueError: bad batch # at #"
    assert report.ranks[0].exit_code == 1
    assert [r for r in hub.reports[0] if r.failure is not None and not r.failure.cause] == []


async def test_the_first_report_of_a_failure_has_its_last_lines(hub: Hub, new_agent: NewAgent, tmp_path: Path) -> None:
    """The operator decides by the first report: a fingerprint that comes later would never make a crash loop."""
    trigger = tmp_path / "crash"
    lines = [f"line {number}" for number in range(3000)]
    agent = new_agent(command=rank_command("crash-on", trigger, *lines, "KeyError: 'x'"))
    await started(hub, agent)
    trigger.touch()
    await hub.told(0, "the end of the rank", exited)
    failures = [report.failure for report in hub.reports[0] if report.failure is not None]
    assert {failure.fingerprint for failure in failures} == {"KeyError: 'x'"}


@pytest.mark.parametrize("number", [0, 1])
async def test_a_killed_rank_is_told_at_once(hub: Hub, new_agent: NewAgent, number: int) -> None:
    agent = new_agent(command=rank_command("sleep"), ranks_per_node=2, only_news=True)
    await started(hub, agent)
    await eventually("both ranks sleep", lambda: agent.log.count("sleeps") == 2)
    os.kill(sorted(agent.ranks())[number], signal.SIGKILL)
    report = await hub.told(0, "the rank's end", lambda r: any(s.exit_code is not None for s in r.ranks))
    (rank,) = (state.rank for state in report.ranks if state.exit_code is not None)
    assert {state.rank: state.exit_code for state in report.ranks} == {rank: -9, 1 - rank: None}
    failure = report.failure
    assert failure is not None
    assert (failure.rank, failure.exit_code, failure.cause) == (rank, -9, "")
    assert "SIGKILL" in failure.message
    assert report.state is AgentState.RUNNING  # the other one lives: what is to be done is for the operator to say


async def test_a_command_that_does_not_exist_is_the_ranks_failure(hub: Hub, new_agent: NewAgent) -> None:
    agent = new_agent(command=("/no/such/program", "x"))
    await released(hub, agent)
    report = await hub.told(0, "the failure", exited)
    assert report.failure is not None
    assert report.failure.exit_code == 127
    assert "/no/such/program" in report.failure.message


async def test_a_process_that_is_left_behind_hides_no_end(hub: Hub, new_agent: NewAgent) -> None:
    """It holds the output open."""
    agent = new_agent(command=("sh", "-c", "sleep 600 & echo 'KeyError: 1'; exit 1"), only_news=True)
    await hub.say(0, go(1, (await quiesced(hub, agent, 1)).rendezvous))
    failure = (await hub.told(0, "the end of the rank", exited)).failure
    assert failure is not None and (failure.exit_code, failure.cause) == (1, "KeyError: 1")


async def test_the_next_attempt_kills_and_does_not_ask(hub: Hub, new_agent: NewAgent, tmp_path: Path) -> None:
    """What the ranks of the old one still do is of no use to anybody."""
    terms = tmp_path / "terms"
    agent = new_agent(command=rank_command("hang", terms))
    await started(hub, agent)
    await eventually("the rank hangs", lambda: "hangs" in agent.log)
    await quiesced(hub, agent, 2)
    assert agent.ranks() == [] and not terms.exists()


async def test_an_orphan_in_another_session_is_gone_before_the_next_attempt(hub: Hub, new_agent: NewAgent) -> None:
    port = free_ports(1)[0]
    agent = new_agent(command=rank_command("orphan", port))
    await started(hub, agent)
    await eventually("the orphan listens", lambda: _listens(port))
    await hub.say(0, quiet(2))
    await hub.told(0, "attempt 2", lambda r: r.attempt == 2 and r.state is AgentState.QUIESCED)
    assert not _listens(port)
    with socket.create_server(("127.0.0.1", port)):
        assert agent.ranks() == []


def _listens(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


async def test_a_graceful_stop_asks_once_and_kills_after_the_grace(
    hub: Hub, new_agent: NewAgent, tmp_path: Path
) -> None:
    terms = tmp_path / "terms"
    agent = new_agent(command=rank_command("hang", terms))
    running = await started(hub, agent)
    await eventually("the rank hangs", lambda: "hangs" in agent.log)
    await hub.say(0, go(1, running.rendezvous, stop=True, grace_seconds=3600))
    await eventually("it is asked", lambda: terms.exists() and terms.read_text())
    await hub.say(0, go(1, running.rendezvous, stop=True, grace_seconds=2))
    report = await hub.told(0, "the rank's end", exited)
    assert report.ranks[0].exit_code == -9
    assert terms.read_text() == "TERM\n"
    assert report.uploads_done


async def test_a_late_run_false_does_not_stop_ranks(hub: Hub, new_agent: NewAgent) -> None:
    agent = new_agent(command=rank_command("sleep"))
    await started(hub, agent)
    children = agent.ranks()
    await hub.say(0, quiet(1))
    before = len(hub.reports[0])
    await eventually("three more reports", lambda: len(hub.reports[0]) >= before + 3)
    assert agent.ranks() == children
    assert hub.reports[0][-1].state is AgentState.RUNNING


async def test_sigterm_lets_ranks_stop_and_ends_the_agent(hub: Hub, new_agent: NewAgent) -> None:
    agent = new_agent(command=rank_command("sleep"))
    await started(hub, agent)
    await eventually("the rank sleeps", lambda: "sleeps" in agent.log)
    assert agent.process is not None
    agent.process.terminate()
    await eventually("the agent's end", lambda: agent.process is not None and agent.process.poll() is not None)
    assert agent.process.returncode == 143
    await agent.says("stopped as asked")
    report = await hub.told(0, "a last word", exited)
    assert report.ranks[0].exit_code == STOPPED_EXIT_CODE


async def test_finish_ends_the_agent(hub: Hub, new_agent: NewAgent) -> None:
    agent = new_agent(command=rank_command("crash", 0))
    ready = await released(hub, agent)
    await hub.told(0, "the end of the ranks", exited)
    await hub.say(0, go(1, ready.rendezvous, finish=True))
    await eventually("the agent's end", lambda: agent.process is not None and agent.process.poll() == 0)


async def test_what_ranks_see(hub: Hub, new_agent: NewAgent, tmp_path: Path, prefork: bool) -> None:
    seen = tmp_path / "seen.json"
    agent = new_agent(
        command=rank_command("environment", seen),
        interface="lo",
        disable_transparent_huge_pages=True,
        environment={
            "AWS_ACCESS_KEY_ID": "key",
            "AWS_SECRET_ACCESS_KEY": "secret",
            "GLOO_SOCKET_IFNAME": "mine",
            "USER_SETTING": "stays",
        },
    )
    report = await started(hub, agent)
    await eventually("the rank's account", seen.exists)
    account = json.loads(seen.read_text())
    environ = account["environ"]
    assert account["thp"] == "0"
    assert account["name"].startswith("rank-00000" if prefork else "python")
    assert account["argv"] == [str(RANK_SCRIPT), "environment", str(seen)]
    assert "CIUIC_AGENT_CONFIG" not in environ
    assert environ["AWS_ACCESS_KEY_ID"] == "key", "without a store of ours they are the script's own"
    assert environ["GLOO_SOCKET_IFNAME"] == "mine"
    assert environ["USER_SETTING"] == "stays"
    assert report.rendezvous == f"{environ['MASTER_ADDR']}:{environ['MASTER_PORT']}"
    assert (environ["RANK"], environ["WORLD_SIZE"], environ["LOCAL_RANK"]) == ("0", "1", "0")


async def test_the_first_rank_finds_those_that_were_there_before_it(hub: Hub, new_agent: NewAgent) -> None:
    """torch would look again half a second later, or a whole one."""
    agent = new_agent(command=rank_command("meet"), training={})
    ready = await quiesced(hub, agent, 1)
    host, _, port = str(ready.rendezvous).partition(":")
    with socket.create_connection((host, int(port))) as early:
        early.sendall(b"rank 1 is here")
        await hub.say(0, go(1, ready.rendezvous))
        await hub.told(0, "the end of the ranks", exited)
    await agent.says("[rank 0] rank 1 is here")
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((host, int(port)))


async def test_the_first_step_is_told_at_once_and_not_what_comes_before_it(
    hub: Hub, new_agent: NewAgent, tmp_path: Path
) -> None:
    step = tmp_path / "step"
    agent = new_agent(command=rank_command("read", step), training={}, only_news=True)
    await released(hub, agent)
    await agent.says("all is read")
    told = len(hub.reports[0])
    assert told < 12, "forty times it began to read, or went on"
    step.touch()
    await hub.told(0, "its first step", lambda r: any(rank.step == 1 for rank in r.ranks))


async def test_a_restarted_agent_says_so_and_starts_nothing_again(hub: Hub, new_agent: NewAgent) -> None:
    agent = new_agent(command=rank_command("sleep"))
    running = await started(hub, agent)
    agent.kill()
    hub.reports.clear()
    agent.start()
    report = await hub.told(0, "the failure", lambda r: r.failure is not None)
    assert report.failure is not None
    assert (report.state, report.attempt, report.failure.reason) == (AgentState.EXITED, 1, "AgentRestarted")
    assert running.boot != report.boot
    before = len(hub.reports[0])
    await eventually("two more reports", lambda: len(hub.reports[0]) >= before + 2)
    assert agent.ranks() == []
    await started(hub, agent, attempt=2)
