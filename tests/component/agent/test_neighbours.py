"""Agents that ask each other whether they live, as real processes."""

import os
import signal

from ciuic_api.wire.messages import Listener, Peer, Report
from tests.component.agent.conftest import NewAgent
from tests.support.fakes.hub import Hub
from tests.support.processes.agents import AgentProcess, quiet


async def meet(hub: Hub, *agents: AgentProcess) -> list[Listener]:
    """Two agents are told of each other."""
    found = []
    for agent in agents:
        report = await hub.told(agent.incarnation, "a listener", lambda r: r.listener)
        assert report.listener is not None
        found.append(report.listener)
    for slot, agent in enumerate(agents):
        other = 1 - slot
        neighbour = Peer(slot=other, incarnation=agents[other].incarnation, listener=found[other])
        await hub.say(agent.incarnation, quiet(1, slot, peers=(neighbour,)))
    return found


def silence(report: Report) -> dict[int, float]:
    return {seen.incarnation: seen.unreachable_seconds for seen in report.peers}


async def test_a_neighbour_that_stops_is_missed_until_it_answers_again(hub: Hub, new_agent: NewAgent) -> None:
    first, second = new_agent(0, nodes=2, command=("true",)), new_agent(1, nodes=2, command=("true",))
    await meet(hub, first, second)
    await hub.told(0, "the neighbour answers", lambda r: silence(r) == {1: 0.0})
    await hub.told(1, "the neighbour answers", lambda r: silence(r) == {0: 0.0})
    second.pause()
    await hub.told(0, "the neighbour is missed", lambda r: silence(r)[1] > 3.0)
    second.unpause()
    late = await hub.told(1, "it is back", lambda r: r.sequence > 0 and silence(r)[0] == 0.0)
    assert late.listener is not None
    await hub.told(0, "the neighbour answers again", lambda r: silence(r) == {1: 0.0})


async def test_who_shows_another_certificate_is_not_the_neighbour(hub: Hub, new_agent: NewAgent) -> None:
    first, second = new_agent(0, nodes=2, command=("true",)), new_agent(1, nodes=2, command=("true",))
    theirs = (await meet(hub, first, second))[1]
    await hub.told(0, "the neighbour answers", lambda r: silence(r) == {1: 0.0})
    other = Listener(address=theirs.address, certificate="00" * 32)
    await hub.say(0, quiet(1, peers=(Peer(slot=1, incarnation=1, listener=other),)))
    await hub.told(0, "an answer that counts for nothing", lambda r: silence(r)[1] > 1.0)


async def test_an_operator_that_does_not_know_where_a_neighbour_is_changes_nothing(
    hub: Hub, new_agent: NewAgent
) -> None:
    first, second = new_agent(0, nodes=2, command=("true",)), new_agent(1, nodes=2, command=("true",))
    await meet(hub, first, second)
    await hub.told(0, "the neighbour answers", lambda r: silence(r) == {1: 0.0})
    await hub.say(0, quiet(1, peers=(Peer(slot=1, incarnation=1),)))
    assert second.process is not None
    os.kill(second.process.pid, signal.SIGKILL)
    await hub.told(0, "the neighbour is missed", lambda r: silence(r)[1] > 1.0)
    await hub.say(0, quiet(1, peers=(Peer(slot=1, incarnation=2),)))
    await hub.told(0, "another pod, of which nothing is known", lambda r: silence(r) == {})
