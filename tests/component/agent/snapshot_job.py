"""A job of real agents whose ranks write snapshots."""

import os
import signal
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ciuic.protocol.records import CheckpointId
from ciuic_api.status.job import JobStatus
from ciuic_api.wire.lineage import Attempt
from ciuic_api.wire.messages import AgentState, Report, RunState, StoreState
from ciuic_operator.planner.checkpoints.selection import CheckpointSelection, select_checkpoint
from tests.component.agent.conftest import NewAgent
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.agents import attempt_link, quiesce_directive, rank_command, start_directive
from tools.processes.agent_process import AgentProcess
from tools.processes.s3_server import S3Server
from tools.processes.waiting import eventually

SLOTS = (0, 1)


@dataclass
class Job:
    """A job with one rank per slot, for which the test acts as the operator and controls the ranks through files."""

    agent_server: FakeAgentServer
    new_agent: NewAgent
    directory: Path
    s3: S3Server | None = None
    slots: tuple[int, ...] = SLOTS
    lineage: tuple[Attempt, ...] = ()
    agents: tuple[AgentProcess, ...] = ()
    settings: dict[str, Any] = field(default_factory=dict)

    def get_control_file(self, slot: int) -> Path:
        return self.directory / f"until-{slot}"

    def start_pods(self, first_incarnation: int = 0) -> None:
        """Start a new agent with an empty memory tier for each slot."""
        self.agents = tuple(self.start_agent(first_incarnation + slot, slot) for slot in self.slots)

    def start_agent(self, incarnation: int, slot: int = 0) -> AgentProcess:
        store = {"store": self.s3.config(), "environment": self.s3.environment()} if self.s3 is not None else {}
        return self.new_agent(
            incarnation,
            command=rank_command("train", self.get_control_file(slot)),
            nodes=len(self.slots),
            training={},  # enables checkpoints; the command stands in for the built-in trainer
            **store,
            **self.settings,
        )

    def set_target_steps(self, *steps: int) -> None:
        """Set the step at which the rank of each slot stops and waits."""
        for slot, step in enumerate(steps):
            draft = self.get_control_file(slot).with_suffix(".new")
            draft.write_text(str(step))
            draft.rename(self.get_control_file(slot))

    async def wait_for_report(self, slot: int, description: str, condition: Any) -> Report:
        return await self.agent_server.wait_for_report(
            self.agents[slot].incarnation, f"slot {slot}: {description}", condition
        )

    async def train_to(self, *steps: int) -> None:
        """Let each rank train to its step, and wait until it has a snapshot of that step."""
        self.set_target_steps(*steps)
        for slot, step in enumerate(steps):
            await self.wait_for_report(
                slot, f"step {step}", lambda r, s=step: s in {checkpoint.step for checkpoint in r.local_checkpoints}
            )

    def get_extra_fields(self, attempt: int, slot: int) -> dict[str, Any]:
        """Return additional fields for the directives of an attempt."""
        return {}

    async def quiesce(self, attempt: int) -> CheckpointSelection:
        """Stop the previous attempt, and return the checkpoint that the planner selects from the agents' reports."""
        parent = self.lineage[-1].attempt if self.lineage else None

        def has_scanned(run: RunState) -> bool:
            return run.scanned_attempt == attempt and run.store is StoreState.OK

        def ready(report: Report, slot: int) -> bool:
            scanned = self.s3 is None or slot != 0 or (report.run is not None and has_scanned(report.run))
            checked = report.preflight is not None  # this implies that the snapshots have been verified
            return report.attempt == attempt and report.state is AgentState.QUIESCED and checked and scanned

        reports = {}
        for slot, agent in enumerate(self.agents):
            directive = quiesce_directive(
                attempt, slot, parent=parent, lineage=self.lineage, **self.get_extra_fields(attempt, slot)
            )
            await self.agent_server.send_directive(agent.incarnation, directive)
        for slot in self.slots:
            reports[slot] = await self.wait_for_report(
                slot, f"attempt {attempt} is quiesced", lambda r, s=slot: ready(r, s)
            )
        status = JobStatus(attempt=attempt, parent=parent, lineage=tuple(self.lineage))
        return select_checkpoint(status, reports, len(self.slots), has_store=self.s3 is not None)

    async def start_attempt(
        self, attempt: int, restore: CheckpointId | None, tiers: Sequence[str] = ("Memory", "Memory")
    ) -> None:
        """Start the ranks and wait until they log their starting step. A rank fails if it receives the wrong shard."""
        parent = self.lineage[-1].attempt if self.lineage else None
        self.lineage = (*self.lineage, attempt_link(attempt, parent, restore))
        first = self.agent_server.newest(self.agents[0].incarnation)
        assert first is not None
        for slot, agent in enumerate(self.agents):
            extra = self.get_extra_fields(attempt, slot)
            directive = start_directive(
                attempt, first.rendezvous, slot, restore, tiers[slot], self.lineage, parent=parent, **extra
            )
            await self.agent_server.send_directive(agent.incarnation, directive)
        step = restore.step if restore is not None else 0
        lines = [f"rank {slot} starts at step {step} of attempt {attempt}\n" for slot in self.slots]
        await eventually(
            "ranks start", lambda: all(line in agent.log for line, agent in zip(lines, self.agents, strict=True))
        )

    async def crash(self) -> None:
        """Send SIGKILL to every rank and wait for the exits to be reported."""
        for slot, agent in enumerate(self.agents):
            for pid in agent.ranks():
                os.kill(pid, signal.SIGKILL)
            await self.wait_for_report(slot, "the rank exits", lambda r: r.state is AgentState.EXITED)
