"""Tests of heartbeats between real agent processes."""

import os
import signal

from ciuic_api.wire.messages import Listener, Peer, Report
from tests.component.agent.conftest import NewAgent
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.agents import quiesce_directive
from tools.processes.agent_process import AgentProcess


async def connect_peers(agent_server: FakeAgentServer, *agents: AgentProcess) -> list[Listener]:
    """Make two agents peers of each other and return their listeners."""
    listeners = []
    for agent in agents:
        report = await agent_server.wait_for_report(agent.incarnation, "a listener", lambda r: r.listener)
        assert report.listener is not None
        listeners.append(report.listener)
    for slot, agent in enumerate(agents):
        other = 1 - slot
        peer = Peer(slot=other, incarnation=agents[other].incarnation, listener=listeners[other])
        await agent_server.send_directive(agent.incarnation, quiesce_directive(1, slot, peers=(peer,)))
    return listeners


def get_unreachable_seconds(report: Report) -> dict[int, float]:
    return {peer.incarnation: peer.unreachable_seconds for peer in report.peers}


async def test_paused_peer_is_unreachable_until_it_resumes(agent_server: FakeAgentServer, new_agent: NewAgent) -> None:
    first = new_agent(0, nodes=2, command=("true",))
    second = new_agent(1, nodes=2, command=("true",))
    await connect_peers(agent_server, first, second)
    await agent_server.wait_for_report(0, "the peer responds", lambda r: get_unreachable_seconds(r) == {1: 0.0})
    await agent_server.wait_for_report(1, "the peer responds", lambda r: get_unreachable_seconds(r) == {0: 0.0})
    second.pause()
    await agent_server.wait_for_report(0, "the peer is unreachable", lambda r: get_unreachable_seconds(r)[1] > 3.0)
    second.unpause()
    late = await agent_server.wait_for_report(
        1, "the paused agent resumes", lambda r: r.sequence > 0 and get_unreachable_seconds(r)[0] == 0.0
    )
    assert late.listener is not None
    await agent_server.wait_for_report(0, "the peer responds again", lambda r: get_unreachable_seconds(r) == {1: 0.0})


async def test_peer_with_the_wrong_certificate_is_unreachable(
    agent_server: FakeAgentServer, new_agent: NewAgent
) -> None:
    first = new_agent(0, nodes=2, command=("true",))
    second = new_agent(1, nodes=2, command=("true",))
    listener = (await connect_peers(agent_server, first, second))[1]
    await agent_server.wait_for_report(0, "the peer responds", lambda r: get_unreachable_seconds(r) == {1: 0.0})
    other = Listener(address=listener.address, certificate="00" * 32)
    await agent_server.send_directive(0, quiesce_directive(1, peers=(Peer(slot=1, incarnation=1, listener=other),)))
    await agent_server.wait_for_report(0, "the peer is unreachable", lambda r: get_unreachable_seconds(r)[1] > 1.0)


async def test_peer_listed_without_an_address_keeps_its_previous_one(
    agent_server: FakeAgentServer, new_agent: NewAgent
) -> None:
    first = new_agent(0, nodes=2, command=("true",))
    second = new_agent(1, nodes=2, command=("true",))
    await connect_peers(agent_server, first, second)
    await agent_server.wait_for_report(0, "the peer responds", lambda r: get_unreachable_seconds(r) == {1: 0.0})
    await agent_server.send_directive(0, quiesce_directive(1, peers=(Peer(slot=1, incarnation=1),)))
    assert second.process is not None
    os.kill(second.process.pid, signal.SIGKILL)
    await agent_server.wait_for_report(0, "the peer is unreachable", lambda r: get_unreachable_seconds(r)[1] > 1.0)
    await agent_server.send_directive(0, quiesce_directive(1, peers=(Peer(slot=1, incarnation=2),)))
    await agent_server.wait_for_report(0, "the replaced peer is forgotten", lambda r: get_unreachable_seconds(r) == {})
