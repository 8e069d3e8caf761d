"""A real agent pauses its script while it is cut off, and only then."""

import asyncio
import signal

import pytest

from ciuic_agent.fence import ISOLATION_SECONDS
from ciuic_api.wire.messages import AgentState, Peer
from tests.component.agent.conftest import NewAgent
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.agents import quiesce_directive, read_proc_file, start_directive
from tests.support.waiting import eventually

TIME_SCALE = 3
SCRIPT = "trap 'echo saving; exit' TERM; echo started; sleep 9999 & wait"


@pytest.mark.time_scale(TIME_SCALE)
async def test_script_pauses_without_operator_and_peer_and_never_continues_once_replaced(
    agent_server: FakeAgentServer, new_agent: NewAgent
) -> None:
    pod, peer = (
        new_agent(number, nodes=2, command=("sh", "-c", SCRIPT), writes_shared_volume=True) for number in (0, 1)
    )
    for slot in (0, 1):
        await agent_server.send_directive(slot, quiesce_directive(1, slot, token="first"))
    own, other = [await agent_server.wait_for_report(slot, "it is ready", lambda r: r.preflight) for slot in (0, 1)]
    peers = (Peer(slot=1, incarnation=1, listener=other.listener),)
    await agent_server.send_directive(0, start_directive(1, own.rendezvous, peers=peers, token="first"))
    await agent_server.wait_for_report(0, "it runs", lambda report: report.state is AgentState.RUNNING)
    await pod.wait_for_log("] started")

    def is_paused() -> bool:
        return all("T (stopped)" in read_proc_file(pid, "status") for pid in pod.ranks())

    agent_server.silent = True
    await asyncio.sleep((ISOLATION_SECONDS + 2) / TIME_SCALE)
    assert "pausing" not in pod.log, "an operator outage alone pauses nothing"
    peer.pause()
    await eventually("the script is paused", is_paused)
    peer.unpause()
    await eventually("it continues without the operator", lambda: not is_paused())

    peer.pause()
    await eventually("the script is paused again", is_paused)
    await agent_server.send_directive(1, quiesce_directive(2, 1, token="second"))
    peer.unpause()
    await agent_server.wait_for_report(1, "the peer has moved on", lambda report: report.attempt == 2)
    await agent_server.wait_for_report(0, "the peer responds", lambda report: not report.peers[0].unreachable_seconds)
    assert is_paused() and pod.process is not None
    pod.process.send_signal(signal.SIGTERM)
    await pod.wait_for_log("rank 0 exited with code -9")
    assert "] saving" not in pod.log
