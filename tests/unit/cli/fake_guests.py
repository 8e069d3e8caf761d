"""Runs the real runner and planner with fake agents and a simulated clock.

A test gives one `Program` for each start of the command. It is a generator that advances once after each pass of the
runner, in the runner's thread, so the order of events does not depend on the speed of the host.
"""

import os
from collections.abc import Callable, Iterator, Mapping
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from ciuic.protocol.records import CheckpointId
from ciuic_agent.command_state import CommandState, write_state
from ciuic_api import names
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.messages import AgentState, CheckpointUse, Directive, Owner, Report
from ciuic_cli.local import runner as runner_module
from ciuic_cli.local.manifest import LocalJob
from ciuic_cli.local.run import open_run
from ciuic_cli.local.runner import Runner
from ciuic_operator import planner
from ciuic_operator.connections.agent_server.server import AgentServer
from ciuic_operator.model.plan import Plan
from ciuic_operator.model.world import Agent, World
from ciuic_store.backends.factory import open_store
from ciuic_store.claims import ClaimLog
from deepseekjob.cluster.machine import Machine, find_root
from tests.support import builders
from tests.support.fakes.agent import FakeAgent
from tests.unit.cli.local_projects import build_job

MAX_PASSES = 300
TIMEOUT_SECONDS = 60
FAKE_PID = 2**22 + 1
"""Linux gives no process this ID."""

Program = Callable[["FakeGuest"], Iterator[None]]


class FakeGuest(FakeAgent):
    """Stands in for a `GuestAgent` and the agent process that it starts."""

    def __init__(self, guests: "Guests", config: AgentConfig, environ: Mapping[str, str], token: str) -> None:
        super().__init__(config, token, 0, str)
        self.guests = guests
        self.environ = environ
        self.scratch_dir = guests.directory / f"scratch-{len(guests.agents)}"
        self.scratch_dir.mkdir()
        reader, writer = os.pipe()
        self.output = os.fdopen(reader, "rb")
        self.log = os.fdopen(writer, "wb", buffering=0)
        self.use = CheckpointUse()
        self.report_fields: dict[str, Any] = dict(guests.report_fields)
        self.process_code: int | None = None
        self.ignores_termination = False
        self.terminated_at: datetime | None = None
        self.closed_at: datetime | None = None
        self._program: Iterator[None] = iter(())
        self._stored: dict[str, Any] = {}

    def poll(self) -> int | None:
        return self.process_code

    def terminate(self) -> None:
        self.terminated_at = self.terminated_at or self.guests.now
        if not self.ignores_termination:
            self.process_code = 0

    def close(self) -> None:
        self.closed_at = self.guests.now
        self.log.close()

    def end_command(self, code: int) -> None:
        """End the command with an exit code, or with the negated number of a signal."""
        if code:
            self.lose_rank(code)
        elif self.config.training is not None:
            self.step = self.config.training["steps"]
            self._stored = {
                "manifests": (CheckpointId(self.step, self.attempt),),
                "attempts": self.directives[-1].lineage,
            }
        self.state = AgentState.EXITED
        self.exit_code = code
        self.write_state(exit_code=code, has_ended_by_itself=True)

    def advance(self) -> None:
        if self.state is AgentState.RUNNING:
            next(self._program, None)

    def apply_directive(self, directive: Directive) -> None:
        before = (self.attempt, self.state)
        super().apply_directive(directive)
        if (self.attempt, self.state) == before:
            return
        if self.state is not AgentState.RUNNING:
            self.write_state(exit_code=self.exit_code)
            return
        assert self.guests.programs, f"unexpected start after {self.guests.worlds[-1].job.status.last_failure}"
        self._program = self.guests.programs.pop(0)(self)
        self.write_state(pids=(FAKE_PID,))
        if (store := self.config.store) is not None:
            assert ClaimLog(open_store(store), store.prefix).claim(self._describe_owner(), "") is None

    def report(self) -> Report:
        fields: dict[str, Any] = {"checkpoint_use": self.use if self.config.command else None}
        if self.config.store is not None:
            owner = self._describe_owner() if self.attempt else None
            fields["run"] = builders.run_state(self.attempt, owner=owner, **self._stored)
        return replace(super().report(), **fields | self.report_fields)

    def _describe_owner(self) -> Owner:
        return Owner(uid=self.config.job_uid, cluster=self.config.cluster, attempt=self.attempt)

    def write_state(self, **fields: Any) -> None:
        write_state(self.scratch_dir, CommandState(self.attempt, str(self.scratch_dir), **fields))


class Guests:
    """The agents of all runs in one project directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.machine = Machine(find_root())
        self.now = datetime.now(UTC)
        self.seconds_per_pass = 1
        self.programs: list[Program] = []
        self.report_fields: dict[str, Any] = {}
        """These replace the fields in the reports of new agents."""
        self.agents: list[FakeGuest] = []
        self.worlds: list[World] = []
        """What the runner has shown to the planner in each pass."""
        self.on_pass: Callable[[], object] = lambda: None
        self.runner: Runner

    def build_job(self, **options: Any) -> LocalJob:
        return build_job(**{"name": "job"} | options)

    def run(self, *programs: Program, **options: Any) -> Runner:
        """Open the run `job` with the options of a `Task`, and return its runner once that has ended."""
        self.programs = list(programs)
        run = open_run(self.machine, self.build_job(**options))
        self.runner = Runner(run)
        try:
            self.runner.start().result(TIMEOUT_SECONDS)
        finally:
            self.runner.stop(at_once=True)  # After a timeout, its thread would keep the tests from exiting.
            os.close(run.lock_fd)
        assert not self.programs, "the command was not started as often as expected"
        assert all(agent.closed_at is not None for agent in self.agents)
        return self.runner

    def create_store(self) -> str:
        """Return a directory that a command accepts as its store, although it is on the same disk."""
        (self.directory / "store/local/job").mkdir(parents=True)
        return str(self.directory / "store")

    def start_agent(
        self, _parent: object, _directory: Path, config: AgentConfig, environ: Mapping[str, str], token: str, _lock: int
    ) -> FakeGuest:
        assert not self.list_running(), "two agents would run at once"
        self.agents.append(FakeGuest(self, config, environ, token))
        return self.agents[-1]

    def list_running(self) -> dict[str, FakeGuest]:
        """Return the agents that have not been closed, by the UID of their pod."""
        running = (agent for agent in self.agents if agent.closed_at is None)
        return {names.pod_name(agent.config.job, 0, agent.config.incarnation): agent for agent in running}

    def plan(self, world: World) -> Plan:
        self.worlds.append(world)
        assert len(self.worlds) < MAX_PASSES, f"the run does not end: {world.job.status.message}"
        plan = planner.plan(world)
        self.now += timedelta(seconds=self.seconds_per_pass)
        self.on_pass()
        for agent in self.list_running().values():
            agent.advance()
        return plan


@pytest.fixture
def guests(project: Path, monkeypatch: pytest.MonkeyPatch) -> Guests:
    guests = Guests(project.parent)

    class DirectServer(AgentServer):
        """Listens and admits like the real server, but exchanges messages with the fake agents directly."""

        def agents(self, job_uid: str) -> dict[str, Agent]:
            return {
                uid: Agent(pod_uid=uid, report=agent.report(), connected=True, heartbeat_age_seconds=0.1)
                for uid, agent in guests.list_running().items()
            }

        def publish(self, job_uid: str, directives: Mapping[str, Directive]) -> None:
            for uid, agent in guests.list_running().items():
                if uid in directives and self.is_leader():
                    agent.apply_directive(directives[uid])

    monkeypatch.setattr(runner_module, "AgentServer", DirectServer)
    monkeypatch.setattr(runner_module, "GuestAgent", guests.start_agent)
    monkeypatch.setattr(runner_module, "Reaper", Mock)
    monkeypatch.setattr(runner_module, "planner", Mock(plan=guests.plan))
    monkeypatch.setattr(runner_module, "SteadyClock", lambda: lambda: guests.now)
    monkeypatch.setattr(runner_module, "PASS_SECONDS", 0.0001)
    return guests


def train(agent: FakeGuest, passes: int = 3) -> Iterator[None]:
    for _ in range(passes):
        agent.step += 1
        yield


def exit_with(code: int) -> Program:
    def run(agent: FakeGuest) -> Iterator[None]:
        yield from train(agent)
        agent.end_command(code)

    return run


def train_and_call(action: Callable[[], object]) -> Program:
    """Return a program that calls a function after its first steps, and then runs until it is stopped."""

    def run(agent: FakeGuest) -> Iterator[None]:
        yield from train(agent)
        action()

    return run


SUCCEED = exit_with(0)
