"""Fixtures for the agent's component tests: a real S3 server, a fake operator and agent processes."""

import logging
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from ciuic_store.repository import CheckpointRepository
from tests.support.builders import agent_config
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.agents import JOB_UID
from tests.support.processes.runs import new_run
from tools.processes.agent_process import AgentProcess
from tools.processes.api_server import free_ports
from tools.processes.s3_server import S3Server
from tools.processes.waiting import GUARD_SECONDS


@pytest.fixture
def s3(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[S3Server]:
    monkeypatch.setattr("ciuic_store.backends.s3.READ_SECONDS", GUARD_SECONDS)  # the server can stall under load
    gateway = S3Server(tmp_path / "s3")
    gateway.start()
    yield gateway
    gateway.stop()


@pytest.fixture
def credentials(s3: S3Server, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    for name, value in s3.environment().items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    yield


@pytest.fixture
def run(s3: S3Server, credentials: None) -> CheckpointRepository:
    return new_run(s3)


@pytest.fixture
async def agent_server() -> AsyncIterator[FakeAgentServer]:
    server = FakeAgentServer(port=free_ports(1)[0])
    await server.start()
    yield server
    await server.stop()


NewAgent = Callable[..., AgentProcess]


@pytest.fixture
def prefork() -> bool:
    """Return whether ranks are forked. Modules that test forking override this fixture."""
    return False


@pytest.fixture
def new_agent(agent_server: FakeAgentServer, tmp_path: Path, prefork: bool) -> Iterator[NewAgent]:
    """Provide a factory for agent processes. By default, the job has one pod with one rank."""
    agents: list[AgentProcess] = []

    def make(
        incarnation: int = 0,
        environment: dict[str, str] | None = None,
        start: bool = True,
        no_heartbeats: bool = False,
        **changes: Any,
    ) -> AgentProcess:
        fields = {
            "job_uid": JOB_UID,
            "incarnation": incarnation,
            "server_url": agent_server.url,
            "prefork": prefork,
        } | changes
        agent = AgentProcess(agent_config(**fields), tmp_path / f"pod-{incarnation}", environment or {}, no_heartbeats)
        agents.append(agent)
        if start:
            agent.start()
        return agent

    yield make
    for agent in agents:
        agent.kill()
        print(f"--- agent {agent.incarnation}\n{agent.log[-4000:]}")
    for agent in agents:
        assert not agent.blocked_loop_file.exists(), agent.blocked_loop_file.read_text()


@pytest.fixture
def caplog(caplog: pytest.LogCaptureFixture) -> Iterator[pytest.LogCaptureFixture]:
    """Capture only the log records of the agent and the store."""

    def agent_only(record: logging.LogRecord) -> bool:
        return record.name.startswith(("ciuic_agent", "ciuic_store"))

    caplog.set_level(logging.INFO, logger="ciuic_store")
    caplog.set_level(logging.INFO, logger="ciuic_agent")
    caplog.handler.addFilter(agent_only)
    yield caplog
    caplog.handler.removeFilter(agent_only)
