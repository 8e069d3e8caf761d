"""Tests of how the agent starts and stops rank processes and reports their exits."""

import json
import os
import signal
import socket
import time
from pathlib import Path

import pytest

from ciuic.protocol.records import STOPPED_EXIT_CODE, CheckpointId, Skip
from ciuic_api.wire.lineage import Attempt
from ciuic_api.wire.messages import AgentState, LogPattern
from tests.component.agent.conftest import NewAgent
from tests.component.agent.directives import has_exited, quiesce, request_start, start_ranks
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.agents import RANK_SCRIPT, quiesce_directive, rank_command, start_directive
from tools.processes.api_server import free_ports
from tools.processes.waiting import eventually

PRINT_ON_TRIGGER = """
import pathlib, sys, time
for path, line in zip(sys.argv[1:], ("error: boom 7", "all done")):
    while not pathlib.Path(path).exists(): time.sleep(0.01)
    print(line, flush=True)
time.sleep(3600)
"""


@pytest.fixture(params=[pytest.param(False, marks=pytest.mark.suite("components")), True], ids=["exec", "fork"])
def prefork(request: pytest.FixtureRequest) -> bool:
    """Run every test with both ways of starting ranks. Most other modules already use exec in the slow suite."""
    return bool(request.param)


async def test_rollback_request_is_reported_with_the_exit_and_cleared_for_the_next_attempt(
    agent_server: FakeAgentServer, new_agent: NewAgent
) -> None:
    """If the operator saw only the exit, it would resume from the newest checkpoint."""
    agent = new_agent(command=rank_command("diverge"))
    for attempt, skips in ((1, ()), (2, (Skip(start=0, end=16),))):
        ready = await quiesce(agent_server, agent, attempt)
        assert ready.rollback is None and all(entry.is_from_agent for entry in ready.warnings)
        lineage = (Attempt(attempt=attempt, skipped_samples=skips),)
        await agent_server.send_directive(0, start_directive(attempt, ready.rendezvous, lineage=lineage))
        first = await agent_server.wait_for_report(
            0, "a rank exits", lambda r: any(rank.exit_code is not None for rank in r.ranks)
        )
        start = 16 * len(skips)
        assert first.rollback is not None and first.rollback.to_step == 5
        assert first.rollback.skip == Skip(start=start, end=start + 16)
        from_ranks = [(entry.reason, entry.message) for entry in first.warnings if not entry.is_from_agent]
        assert from_ranks == [("StepSkipped", "step 7 was skipped")]


async def test_restore_failure_is_reported_with_the_exit_and_cleared_for_the_next_attempt(
    agent_server: FakeAgentServer, new_agent: NewAgent
) -> None:
    """If the operator saw only the exit, it would restore the same checkpoint again."""
    agent = new_agent(command=rank_command("report-corruption"))
    for attempt in (1, 2):
        assert (await request_start(agent_server, agent, attempt)).restore_failed is None
        first = await agent_server.wait_for_report(
            0, "a rank exits", lambda r: any(rank.exit_code is not None for rank in r.ranks)
        )
        assert first.restore_failed is not None and first.restore_failed.checkpoint == CheckpointId(5, 1)


async def test_log_rule_match_is_reported_immediately(
    agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path
) -> None:
    print_trigger = tmp_path / "print"
    stop_trigger = tmp_path / "stop"
    agent = new_agent(
        command=("python", "-c", PRINT_ON_TRIGGER, str(print_trigger), str(stop_trigger)), no_heartbeats=True
    )
    patterns = (
        LogPattern(name="boom", pattern=r"boom \d"),
        LogPattern(name="beats", pattern="^step", stop="done$", report_absence=True),
    )
    ready = await quiesce(agent_server, agent, 1)
    await agent_server.send_directive(0, start_directive(1, ready.rendezvous, log_patterns=patterns))
    running = await agent_server.wait_for_report(
        0, "ranks run", lambda r: r.state is AgentState.RUNNING and r.log != ()
    )
    assert [(entry.name, entry.seen_seconds_ago, entry.stopped) for entry in running.log] == [("beats", None, False)]
    print_trigger.touch()
    report = await agent_server.wait_for_report(0, "the line", lambda r: any(entry.name == "boom" for entry in r.log))
    (boom,) = (entry for entry in report.log if entry.name == "boom")
    assert (boom.rank, boom.line) == (0, "error: boom 7") and report.state is AgentState.RUNNING
    stop_trigger.touch()
    await agent_server.wait_for_report(0, "the stop pattern matches", lambda r: any(entry.stopped for entry in r.log))
    await agent_server.send_directive(0, quiesce_directive(2, log_patterns=patterns))
    await agent_server.wait_for_report(
        0,
        "attempt 2 has no matches",
        lambda r: (
            r.attempt == 2
            and r.state is AgentState.QUIESCED
            and [(entry.name, entry.stopped) for entry in r.log] == [("beats", False)]
        ),
    )


async def test_output_resets_the_no_output_timer(
    agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path
) -> None:
    print_trigger = tmp_path / "print"
    agent = new_agent(command=("python", "-c", PRINT_ON_TRIGGER, str(print_trigger)))
    ready = await quiesce(agent_server, agent, 1)
    await agent_server.send_directive(
        0, start_directive(1, ready.rendezvous, log_patterns=(LogPattern(name="boom", pattern="boom"),))
    )
    await agent_server.wait_for_report(
        0, "a second without output", lambda r: r.ranks and r.ranks[0].no_output_seconds > 1.0
    )
    started_at = time.monotonic()
    print_trigger.touch()
    report = await agent_server.wait_for_report(0, "the line", lambda r: r.log != ())
    assert report.ranks[0].no_output_seconds < time.monotonic() - started_at


async def test_progress_bar_counts_as_output_and_hides_no_line(
    agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path
) -> None:
    trigger = tmp_path / "trigger"
    agent = new_agent(command=rank_command("bar", trigger))
    ready = await quiesce(agent_server, agent, 1)
    await agent_server.send_directive(
        0, start_directive(1, ready.rendezvous, log_patterns=(LogPattern(name="loss", pattern="^{'loss'"),))
    )
    running = await agent_server.wait_for_report(0, "the rank runs", lambda r: r.ranks != ())
    await agent_server.wait_for_report(
        0, "recent output", lambda r: r.sequence > running.sequence + 3 and r.ranks[0].no_output_seconds < 1.0
    )
    trigger.touch()
    report = await agent_server.wait_for_report(0, "the line", lambda r: r.log != ())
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
async def test_sigterm_reaches_the_program_but_not_its_workers_or_shell(
    agent_server: FakeAgentServer, new_agent: NewAgent, shell: str, script: str, tmp_path: Path
) -> None:
    """PyTorch raises an error if a DataLoader worker exits, which would prevent the final checkpoint."""
    file = tmp_path / "run.sh"  # this becomes the shell's process name
    file.write_text(f"#!/bin/{shell}\n{script.format(' '.join(rank_command('load', 1)))}\n")
    file.chmod(0o755)
    agent = new_agent(command=(str(file),))
    running = await start_ranks(agent_server, agent)
    await eventually("the rank loads data", lambda: "loading data" in agent.log)
    await agent_server.send_directive(0, start_directive(1, running.rendezvous, stop=True))
    report = await agent_server.wait_for_report(0, "the rank exits", has_exited)
    assert report.ranks[0].exit_code == STOPPED_EXIT_CODE, agent.log


@pytest.mark.parametrize("restarts_agent", [False, True])
async def test_unused_shared_memory_is_removed_between_attempts(
    agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path, restarts_agent: bool
) -> None:
    shm = tmp_path / "shm"
    shm.mkdir()
    (shm / "from-init").touch()
    script = f"cd {shm}; mkdir cache; touch from-init cache/data open 000000_locals; sleep 3600"
    agent = new_agent(command=("bash", "-c", script), private_shm_directory=str(shm))
    await start_ranks(agent_server, agent)
    await eventually("the rank creates a segment", (shm / "000000_locals").exists)
    with (shm / "open").open():
        if restarts_agent:
            agent.kill()
            agent.start()
            await agent_server.wait_for_report(0, "the agent is back", lambda r: r.failure)
        await quiesce(agent_server, agent, 2)
    assert {path.name for path in shm.rglob("*")} == {"from-init", "cache", "data", "open"}


SHM_SCRIPT = """
import setup, signal
from ciuic import progress

open("shm/segment", "x").close()
progress.step(1)
signal.pause()
"""


@pytest.mark.parametrize("prefork", [True])
async def test_shared_memory_from_before_the_fork_point_stays_until_a_cold_start(
    agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path
) -> None:
    shm = tmp_path / "pod-0" / "shm"
    shm.mkdir(parents=True)
    agent = new_agent(command=("python", "train.py"), private_shm_directory=str(shm))
    (agent.directory / "setup.py").write_text("import time; open('shm/table', 'x').close(); time.sleep(0.1)")
    (agent.directory / "train.py").write_text(SHM_SCRIPT)
    for attempt, is_warm in ((1, False), (2, True), (3, False)):
        ready = await quiesce(agent_server, agent, attempt)
        await agent_server.send_directive(0, start_directive(attempt, ready.rendezvous, is_warm=is_warm))
        report = await agent_server.wait_for_report(
            0, "a step", lambda r: r.failure or any(rank.step for rank in r.ranks)
        )
        assert report.failure is None and (shm / "table").exists()


async def test_crash_is_reported_with_its_error(
    agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path
) -> None:
    trigger = tmp_path / "crash"
    lines = ("step 17", "ValueError: bad batch 17 at 0x7f00")
    agent = new_agent(command=rank_command("crash-on", trigger, *lines), no_heartbeats=True)
    await start_ranks(agent_server, agent)
    assert "bad batch" not in agent.log
    trigger.touch()
    report = await agent_server.wait_for_report(0, "the rank exits", has_exited)
    failure = report.failure
    assert failure is not None
    assert (failure.reason, failure.rank, failure.exit_code) == ("RankExited", 0, 1)
    assert failure.cause == lines[-1]
    assert failure.cause.startswith("ValueError: bad batch")
    assert report.ranks[0].exit_code == 1
    assert [r for r in agent_server.reports[0] if r.failure is not None and not r.failure.cause] == []


async def test_the_first_report_of_a_failure_has_its_last_lines(
    agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path
) -> None:
    """The operator acts on the first report, so that must already have the error."""
    trigger = tmp_path / "crash"
    lines = [f"line {number}" for number in range(3000)]
    agent = new_agent(command=rank_command("crash-on", trigger, *lines, "KeyError: 'x'"))
    await start_ranks(agent_server, agent)
    trigger.touch()
    await agent_server.wait_for_report(0, "the rank exits", has_exited)
    failures = [report.failure for report in agent_server.reports[0] if report.failure is not None]
    assert {failure.cause for failure in failures} == {"KeyError: 'x'"}


async def test_killed_rank_is_reported_immediately(agent_server: FakeAgentServer, new_agent: NewAgent) -> None:
    agent = new_agent(command=rank_command("sleep"), ranks_per_node=2, no_heartbeats=True)
    await start_ranks(agent_server, agent)
    await eventually("both ranks sleep", lambda: agent.log.count("sleeping") == 2)
    os.kill(max(agent.ranks()), signal.SIGKILL)
    report = await agent_server.wait_for_report(
        0, "the rank exits", lambda r: any(s.exit_code is not None for s in r.ranks)
    )
    (rank,) = (state.rank for state in report.ranks if state.exit_code is not None)
    assert {state.rank: state.exit_code for state in report.ranks} == {rank: -9, 1 - rank: None}
    failure = report.failure
    assert failure is not None
    assert (failure.rank, failure.exit_code, failure.cause) == (rank, -9, "")
    assert "SIGKILL" in failure.message
    assert report.state is AgentState.RUNNING  # the other rank runs until the operator decides


async def test_a_command_that_does_not_exist_is_the_ranks_failure(
    agent_server: FakeAgentServer, new_agent: NewAgent
) -> None:
    agent = new_agent(command=("/no/such/program", "x"))
    await request_start(agent_server, agent)
    report = await agent_server.wait_for_report(0, "the failure", has_exited)
    assert report.failure is not None
    assert report.failure.exit_code == 127
    assert "/no/such/program" in report.failure.message


async def test_exit_is_reported_despite_an_orphaned_child(agent_server: FakeAgentServer, new_agent: NewAgent) -> None:
    """The orphan keeps the output pipe open."""
    agent = new_agent(command=("sh", "-c", "sleep 600 & echo 'KeyError: 1'; exit 1"), no_heartbeats=True)
    await agent_server.send_directive(0, start_directive(1, (await quiesce(agent_server, agent, 1)).rendezvous))
    failure = (await agent_server.wait_for_report(0, "the rank exits", has_exited)).failure
    assert failure is not None and (failure.exit_code, failure.cause) == (1, "KeyError: 1")


async def test_new_attempt_kills_ranks_without_sigterm(
    agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path
) -> None:
    """The old attempt's ranks can no longer do useful work."""
    terms = tmp_path / "terms"
    agent = new_agent(command=rank_command("hang", terms))
    await start_ranks(agent_server, agent)
    await eventually("the rank hangs", lambda: "ignoring SIGTERM" in agent.log)
    await quiesce(agent_server, agent, 2)
    assert agent.ranks() == [] and not terms.exists()


async def test_an_orphan_in_another_session_is_gone_before_the_next_attempt(
    agent_server: FakeAgentServer, new_agent: NewAgent
) -> None:
    port = free_ports(1)[0]
    agent = new_agent(command=rank_command("orphan", port))
    await start_ranks(agent_server, agent)
    await eventually("the orphan listens", lambda: _is_listening(port))
    await agent_server.send_directive(0, quiesce_directive(2))
    await agent_server.wait_for_report(0, "attempt 2", lambda r: r.attempt == 2 and r.state is AgentState.QUIESCED)
    assert not _is_listening(port)
    with socket.create_server(("127.0.0.1", port)):
        assert agent.ranks() == []


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


async def test_graceful_stop_sends_one_sigterm_and_kills_after_the_grace_period(
    agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path
) -> None:
    terms = tmp_path / "terms"
    agent = new_agent(command=rank_command("hang", terms))
    running = await start_ranks(agent_server, agent)
    await eventually("the rank hangs", lambda: "ignoring SIGTERM" in agent.log)
    await agent_server.send_directive(0, start_directive(1, running.rendezvous, stop=True, grace_seconds=3600))
    await eventually("the rank receives SIGTERM", lambda: terms.exists() and terms.read_text())
    await agent_server.send_directive(0, start_directive(1, running.rendezvous, stop=True, grace_seconds=2))
    report = await agent_server.wait_for_report(0, "the rank exits", has_exited)
    assert report.ranks[0].exit_code == -9
    assert terms.read_text() == "TERM\n"
    assert report.uploads_done


async def test_a_late_run_false_does_not_stop_ranks(agent_server: FakeAgentServer, new_agent: NewAgent) -> None:
    agent = new_agent(command=rank_command("sleep"))
    await start_ranks(agent_server, agent)
    await agent.wait_for_log("sleeping")  # The process of the rank changes at its fork point.
    children = agent.ranks()
    await agent_server.send_directive(0, quiesce_directive(1))
    before = len(agent_server.reports[0])
    await eventually("three more reports", lambda: len(agent_server.reports[0]) >= before + 3)
    assert agent.ranks() == children
    assert agent_server.reports[0][-1].state is AgentState.RUNNING


async def test_sigterm_lets_ranks_stop_and_ends_the_agent(agent_server: FakeAgentServer, new_agent: NewAgent) -> None:
    agent = new_agent(command=rank_command("sleep"))
    await start_ranks(agent_server, agent)
    await eventually("the rank sleeps", lambda: "sleeping" in agent.log)
    assert agent.process is not None
    agent.process.terminate()
    await eventually("the agent exits", lambda: agent.process is not None and agent.process.poll() is not None)
    assert agent.process.returncode == 143
    await agent.wait_for_log("stopped on SIGTERM")
    report = await agent_server.wait_for_report(0, "the final report", has_exited)
    assert report.ranks[0].exit_code == STOPPED_EXIT_CODE


async def test_finish_ends_the_agent(agent_server: FakeAgentServer, new_agent: NewAgent) -> None:
    agent = new_agent(command=rank_command("crash", 0))
    ready = await request_start(agent_server, agent)
    await agent_server.wait_for_report(0, "the ranks exit", has_exited)
    await agent_server.send_directive(0, start_directive(1, ready.rendezvous, finish=True))
    await eventually("the agent exits", lambda: agent.process is not None and agent.process.poll() == 0)


async def test_rank_environment_and_arguments(
    agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path
) -> None:
    output_file = tmp_path / "seen.json"
    agent = new_agent(
        command=rank_command("environment", output_file),
        interface="lo",
        disable_transparent_huge_pages=True,
        environment={
            "AWS_ACCESS_KEY_ID": "key",
            "AWS_SECRET_ACCESS_KEY": "secret",
            "GLOO_SOCKET_IFNAME": "mine",
            "USER_SETTING": "stays",
        },
    )
    report = await start_ranks(agent_server, agent)
    await eventually("the rank writes its environment", output_file.exists)
    observed = json.loads(output_file.read_text())
    environ = observed["environ"]
    assert observed["thp"] == "0"
    assert observed["name"].startswith("python")
    assert observed["argv"] == [str(RANK_SCRIPT), "environment", str(output_file)]
    assert "CIUIC_AGENT_CONFIG" not in environ
    assert environ["AWS_ACCESS_KEY_ID"] == "key", "credentials are passed on if the job has no checkpoint store"
    assert environ["GLOO_SOCKET_IFNAME"] == "mine"
    assert environ["USER_SETTING"] == "stays"
    assert report.rendezvous == f"{environ['MASTER_ADDR']}:{environ['MASTER_PORT']}"
    assert (environ["RANK"], environ["WORLD_SIZE"], environ["LOCAL_RANK"]) == ("0", "1", "0")


async def test_rank_0_accepts_connections_made_before_it_started(
    agent_server: FakeAgentServer, new_agent: NewAgent
) -> None:
    """PyTorch would wait up to a second before retrying a refused connection."""
    agent = new_agent(command=rank_command("accept-rendezvous"), training={})
    ready = await quiesce(agent_server, agent, 1)
    host, _, port = str(ready.rendezvous).partition(":")
    with socket.create_connection((host, int(port))) as early:
        early.sendall(b"rank 1 is here")
        await agent_server.send_directive(0, start_directive(1, ready.rendezvous))
        await agent_server.wait_for_report(0, "the ranks exit", has_exited)
    await agent.wait_for_log("[rank 0] rank 1 is here")
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection((host, int(port)))


async def test_first_step_is_reported_immediately_but_data_loading_is_not(
    agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path
) -> None:
    step = tmp_path / "step"
    agent = new_agent(command=rank_command("read", step), training={}, no_heartbeats=True)
    await request_start(agent_server, agent)
    await agent.wait_for_log("finished reading")
    report_count = len(agent_server.reports[0])
    assert report_count < 12, "the 40 phase changes must not each trigger a report"
    step.touch()
    await agent_server.wait_for_report(0, "the first step", lambda r: any(rank.step == 1 for rank in r.ranks))


async def test_restarted_agent_reports_a_failure_and_does_not_rerun_the_attempt(
    agent_server: FakeAgentServer, new_agent: NewAgent
) -> None:
    agent = new_agent(command=rank_command("sleep"))
    running = await start_ranks(agent_server, agent)
    agent.kill()
    agent_server.reports.clear()
    agent.start()
    report = await agent_server.wait_for_report(0, "the failure", lambda r: r.failure is not None)
    assert report.failure is not None
    assert (report.state, report.attempt, report.failure.reason) == (AgentState.EXITED, 1, "AgentRestarted")
    assert running.boot != report.boot
    before = len(agent_server.reports[0])
    await eventually("two more reports", lambda: len(agent_server.reports[0]) >= before + 2)
    assert agent.ranks() == []
    await start_ranks(agent_server, agent, attempt=2)


@pytest.mark.parametrize("prefork", [False])
async def test_scratch_directories_of_old_attempts_are_removed(
    agent_server: FakeAgentServer, new_agent: NewAgent
) -> None:
    agent = new_agent(command=("sleep", "600"))
    for attempt in (8, 9, 10):
        await start_ranks(agent_server, agent, attempt)
    expected = {"attempt-9", "attempt-10"}
    await eventually("the cleanup", lambda: {path.name for path in agent.scratch.glob("attempt-*")} == expected)
