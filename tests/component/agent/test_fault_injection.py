"""Tests that each injected fault has the intended effect on real rank processes."""

import os
import subprocess
import sys
from functools import partial

import pytest

from ciuic.protocol.chaos import Chaos
from ciuic_agent.diagnostics import collect
from ciuic_api.wire import agent_config
from ciuic_api.wire.messages import Report
from ciuic_operator.watchdog import hang_attribution
from tests.component.agent.conftest import NewAgent
from tests.component.agent.directives import (
    get_innermost_function,
    has_exited,
    quiesce,
    request_diagnostics,
    start_ranks,
)
from tests.component.agent.programs import SCRIPT
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.agents import rank_command, start_directive
from tools.processes.agent_process import AgentProcess
from tools.processes.waiting import eventually

EXIT_CODES = {Chaos.KILL: -9, Chaos.SEGFAULT: -11, Chaos.EXIT: 1, Chaos.ERROR: 1}
STALL_FUNCTIONS = {
    Chaos.LOOP: "_loop",
    Chaos.LOCK: "_deadlock",
    Chaos.GIL: "_deadlock_with_gil",
    Chaos.INPUT: "_block_on_read",
}


@pytest.fixture
def prefork() -> bool:
    return True


def inject_fault(agent: AgentProcess, fault: Chaos, rank: int = 0) -> subprocess.CompletedProcess[str]:
    """Run the fault injection command with the container's environment, as `kubectl exec` would."""
    environment = {
        "PATH": os.environ["PATH"],
        "CIUIC_SCRATCH_PATH": str(agent.scratch),
        agent_config.ENV: agent_config.encode(agent.config),
    }
    command = [sys.executable, "-m", "ciuic_agent.chaos", fault.value, str(rank)]
    return subprocess.run(command, env=environment, capture_output=True, text=True)


async def wait_for_exit(agent_server: FakeAgentServer, attempt: int) -> Report:
    return await agent_server.wait_for_report(0, "the ranks exit", lambda r: r.attempt == attempt and has_exited(r))


async def start_sleeping_rank(agent_server: FakeAgentServer, agent: AgentProcess, attempt: int) -> Report:
    running = await start_ranks(agent_server, agent, attempt)
    await eventually("the rank sleeps", lambda: agent.log.count("] sleeping") == attempt)
    return running


async def test_crash_faults_give_the_expected_exit_code(agent_server: FakeAgentServer, new_agent: NewAgent) -> None:
    agent = new_agent(command=rank_command("sleep"), chaos=True)
    for attempt, (fault, code) in enumerate(EXIT_CODES.items(), start=1):
        await start_sleeping_rank(agent_server, agent, attempt)
        (pid,) = agent.ranks()
        assert inject_fault(agent, fault).stdout == f"process {pid}\n"
        report = await wait_for_exit(agent_server, attempt)
        assert [rank.exit_code for rank in report.ranks] == [code], fault
    await agent.wait_for_log("ChaosError: fault injected by kubectl deepseek chaos")


def test_shared_memory_without_a_limit_is_not_filled(new_agent: NewAgent) -> None:
    result = inject_fault(new_agent(command=rank_command("sleep"), chaos=True), Chaos.DISK)
    assert result.returncode == 1 and "set memory.shm" in result.stderr


def is_stalled_in(pid: int, function: str) -> bool:
    return function in str(collect.read_stacks(pid))


async def test_hang_faults_stall_in_the_expected_function(agent_server: FakeAgentServer, new_agent: NewAgent) -> None:
    agent = new_agent(command=rank_command("sleep"), chaos=True)
    for attempt, (fault, function) in enumerate(STALL_FUNCTIONS.items(), start=1):
        running = await start_sleeping_rank(agent_server, agent, attempt)
        assert inject_fault(agent, fault).returncode == 0
        (pid,) = agent.ranks()
        await eventually("the fault takes effect", partial(is_stalled_in, pid, function))
        diagnostics = await request_diagnostics(agent_server, running, attempt)
        assert [get_innermost_function(stack) for stack in diagnostics.stacks] == [function]


@pytest.mark.suite("components")
async def test_mismatched_collective_is_attributed_to_its_rank(
    agent_server: FakeAgentServer, new_agent: NewAgent
) -> None:
    agent = new_agent(command=(sys.executable, str(SCRIPT), "well", "gloo"), ranks_per_node=3, chaos=True)
    ready = await quiesce(agent_server, agent, 1)
    await agent_server.send_directive(0, start_directive(1, ready.rendezvous))
    await agent_server.wait_for_report(0, "steps", lambda r: len(r.ranks) == 3 and all(s.step >= 3 for s in r.ranks))
    assert inject_fault(agent, Chaos.COLLECTIVE, rank=1).returncode == 0

    def is_stalled(newest: Report) -> bool:
        """Require three reports without progress, because a brief system pause looks like a stall in one."""
        steps = {tuple(state.step for state in report.ranks) for report in agent_server.reports[0][-3:]}
        return len(steps) == 1 and all(state.stalled_seconds > 1.0 for state in newest.ranks)

    running = await agent_server.wait_for_report(0, "all ranks stall", is_stalled)
    diagnostics = await request_diagnostics(agent_server, running)
    verdict = hang_attribution.find_suspect(
        diagnostics.stacks, {state.rank: (state.step, state.micro_step) for state in running.ranks}
    )
    assert verdict is not None and verdict.rank == 1 and "barrier" in verdict.explanation


async def test_injection_requires_permission_and_a_running_rank(
    agent_server: FakeAgentServer, new_agent: NewAgent
) -> None:
    agent = new_agent(command=rank_command("sleep"))
    await start_sleeping_rank(agent_server, agent, 1)  # Until then, the process may still be at its fork point.
    refused = inject_fault(agent, Chaos.KILL)
    assert (refused.returncode, refused.stderr) == (
        1,
        "fault injection is disabled in this pod, which was created without the chart value chaos.allowed\n",
    )
    other = new_agent(incarnation=1, command=rank_command("sleep"), chaos=True)
    assert (
        inject_fault(other, Chaos.KILL).stderr
        == "cannot inject a fault into rank 0: no attempt has been started in this pod\n"
    )
    assert len(agent.ranks()) == 1


async def test_exec_started_rank_supports_only_signal_faults(
    agent_server: FakeAgentServer, new_agent: NewAgent
) -> None:
    agent = new_agent(command=("sleep", "60"), chaos=True)
    await start_ranks(agent_server, agent)
    assert inject_fault(agent, Chaos.LOOP).stderr == (
        "cannot inject a fault into rank 0: loop needs the built-in trainer, or a script with hook.prefork: Enabled;"
        " kill, segfault, stop work with any rank\n"
    )
    (pid,) = agent.ranks()
    assert inject_fault(agent, Chaos.KILL).stdout == f"process {pid}\n"
    assert [rank.exit_code for rank in (await wait_for_exit(agent_server, 1)).ranks] == [-9]
    assert (
        inject_fault(agent, Chaos.KILL).stderr == "cannot inject a fault into rank 0: it is not running in this pod\n"
    )
