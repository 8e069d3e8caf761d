"""Tests that a real agent passes its RDMA findings to the ranks and reports their transport."""

import sys

import pytest

from ciuic_api.wire.messages import Transport
from tests.component.agent.conftest import NewAgent
from tests.component.agent.directives import quiesce, request_start
from tests.support.fakes.agent_server import FakeAgentServer

LOGGING_RANK = """
import os, time
print(f"node:1:1 [0] NCCL {os.environ['NCCL_DEBUG']} Using network Socket")
time.sleep(3600)
"""
SILENT_RANK = """
import time
from ciuic import progress
for step in range(1, 36000):
    progress.step(step)
    time.sleep(0.1)
"""


@pytest.mark.parametrize("script", [LOGGING_RANK, SILENT_RANK], ids=["log", "open files"])
async def test_sockets_are_reported_with_the_cause(
    agent_server: FakeAgentServer, new_agent: NewAgent, script: str
) -> None:
    agent = new_agent(command=(sys.executable, "-c", script), nodes=2, rdma=True, environment={"NCCL_IB_HCA": "absent"})
    await request_start(agent_server, agent)
    report = await agent_server.wait_for_report(
        agent.incarnation, "the transport is known", lambda r: r.transport is not None
    )
    assert report.transport is not None and report.transport.transport is Transport.SOCKET
    assert "no usable RDMA port" in report.transport.cause
    assert (await quiesce(agent_server, agent, 2)).transport is None
