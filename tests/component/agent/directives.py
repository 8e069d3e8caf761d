"""Sends directives to a real agent and waits for its answers."""

from typing import Any

from ciuic_api.wire.messages import AgentState, Diagnostics, Report, Stack
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.agents import quiesce_directive, start_directive
from tools.processes.agent_process import AgentProcess


async def request_diagnostics(agent_server: FakeAgentServer, running: Report, number: int = 1) -> Diagnostics:
    await agent_server.send_directive(
        0, start_directive(running.attempt, running.rendezvous, diagnostics_request_id=number)
    )
    report = await agent_server.wait_for_report(
        0, "the diagnostics", lambda r: r.diagnostics is not None and r.diagnostics.request_id == number
    )
    assert report.diagnostics is not None
    return report.diagnostics


def get_innermost_function(stack: Stack) -> str:
    return stack.frames[0].rpartition(" ")[2] if stack.frames else ""


async def quiesce(agent_server: FakeAgentServer, agent: AgentProcess, attempt: int, **fields: Any) -> Report:
    await agent_server.send_directive(agent.incarnation, quiesce_directive(attempt, **fields))
    return await agent_server.wait_for_report(
        agent.incarnation,
        f"attempt {attempt} is quiesced and has a preflight result",
        lambda r: r.attempt == attempt and r.state is AgentState.QUIESCED and r.preflight is not None,
    )


async def request_start(agent_server: FakeAgentServer, agent: AgentProcess, attempt: int = 1) -> Report:
    """Direct the agent to start its ranks without waiting, because short-lived ranks may never be reported as
    running."""
    ready = await quiesce(agent_server, agent, attempt)
    await agent_server.send_directive(agent.incarnation, start_directive(attempt, ready.rendezvous))
    return ready


async def start_ranks(agent_server: FakeAgentServer, agent: AgentProcess, attempt: int = 1) -> Report:
    await request_start(agent_server, agent, attempt)
    return await agent_server.wait_for_report(agent.incarnation, "ranks run", lambda r: r.state is AgentState.RUNNING)


def has_exited(report: Report) -> bool:
    return report.state is AgentState.EXITED
