"""Tests the real built-in trainer below its standby parent."""

from pathlib import Path

import pytest

from ciuic.system import procfs
from ciuic_api.training.spec import Training
from ciuic_api.wire.messages import ForkPoint
from tests.component.agent.conftest import NewAgent, agent_server, new_agent
from tests.component.agent.directives import quiesce, request_start
from tests.component.train.jobs import training
from tests.support.fakes.agent_server import FakeAgentServer

__all__ = ["agent_server", "new_agent"]
pytestmark = pytest.mark.suite("components")


@pytest.fixture
def prefork() -> bool:
    return True


async def test_every_attempt_is_forked_from_one_parent(
    agent_server: FakeAgentServer, new_agent: NewAgent, data: Path
) -> None:
    settings = Training.model_validate(training(data, steps=100_000)).to_json()
    agent = new_agent(command=(), training=settings, ranks_per_node=2)
    parents = set()
    for attempt in (1, 2):
        assert (await quiesce(agent_server, agent, attempt)).fork_point == ForkPoint()
        await request_start(agent_server, agent, attempt)
        report = await agent_server.wait_for_report(
            0, "a step", lambda r: r.failure or [rank.step > 0 for rank in r.ranks] == [True, True]
        )
        assert report.failure is None
        parents |= {procfs.list_ancestors(pid)[0] for pid in agent.ranks()}
    assert [*parents] == agent.parents()
