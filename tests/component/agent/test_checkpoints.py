"""Tests of crashes around a checkpoint, with real agents and the planner's checkpoint selection."""

import os
import signal
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ciuic_api.names import SPARE
from ciuic_api.status.job import JobStatus
from ciuic_api.wire.lineage import Attempt, CheckpointId
from ciuic_api.wire.messages import AgentState, Report, RunState, StoreState
from ciuic_operator.planner.checkpoints.selection import CheckpointSelection, StartDecision, select_checkpoint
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
        self, attempt: int, restore: CheckpointId | None, tiers: Sequence[str] = ("memory", "memory")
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


async def test_shards_of_different_attempts_are_not_combined(
    agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path
) -> None:
    """One pod has step 16 from attempt 2 and the other from attempt 3, which does not make a checkpoint."""
    job = Job(agent_server, new_agent, tmp_path, settings={"memory_every_steps": 1})
    job.start_pods()
    assert (await job.quiesce(2)).verdict == StartDecision.START
    await job.start_attempt(2, None)
    await job.train_to(15, 15)
    await job.train_to(16, 15)
    await job.crash()
    checkpoint = CheckpointId(15, 2)
    assert job.agents[0].in_memory(0)[0] == CheckpointId(16, 2)
    assert (await job.quiesce(3)).checkpoint == checkpoint

    job.set_target_steps(15, 15)
    await job.start_attempt(3, checkpoint)
    await job.train_to(15, 16)
    await job.crash()
    assert CheckpointId(16, 3) in job.agents[1].in_memory(1)
    assert (await job.quiesce(4)).checkpoint == checkpoint

    job.set_target_steps(15, 15)
    await job.start_attempt(4, checkpoint)
    await job.train_to(17, 17)
    assert all(agent.in_memory(slot)[0] == CheckpointId(17, 4) for slot, agent in enumerate(job.agents))


async def test_snapshots_are_reported_during_verification(
    agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path
) -> None:
    """The operator could delete a pod that appears to hold no snapshots."""
    job = Job(agent_server, new_agent, tmp_path, settings={"memory_every_steps": 1})
    job.start_pods()
    await job.quiesce(1)
    await job.start_attempt(1, None)
    await job.train_to(3, 3)
    await job.crash()
    await job.quiesce(2)
    reported = [report.local_checkpoints for report in agent_server.reports[0] if report.attempt == 2]
    assert reported and all(CheckpointId(3, 1) in checkpoints for checkpoints in reported)


async def test_pod_drained_after_a_crash_uploads_its_shard_on_request(
    agent_server: FakeAgentServer, new_agent: NewAgent, s3: S3Server, tmp_path: Path
) -> None:
    """The agent has no pending upload, but waits briefly for the operator to request one."""
    job = Job(agent_server, new_agent, tmp_path, s3, settings={"memory_every_steps": 1, "checkpoint_every_steps": 100})
    job.start_pods()
    await job.quiesce(1)
    await job.start_attempt(1, None)
    await job.train_to(3, 3)
    await job.crash()
    await job.quiesce(2)
    drained = job.agents[1]
    assert drained.process is not None
    drained.process.terminate()
    await job.wait_for_report(1, "the pod is terminating", lambda r: r.terminating)
    for slot, agent in enumerate(job.agents):
        await agent_server.send_directive(
            agent.incarnation, quiesce_directive(2, slot, parent=1, lineage=job.lineage, save=CheckpointId(3, 1))
        )
    await eventually("step 3 is committed", lambda: "manifests/3.a1.json" in s3.objects())
    assert await eventually(
        "the agent exits", lambda: drained.process is not None and drained.process.poll() is not None
    )


async def test_shards_without_a_manifest_are_not_restored(
    agent_server: FakeAgentServer, new_agent: NewAgent, s3: S3Server, tmp_path: Path
) -> None:
    """The previous checkpoint is restored from S3, because all snapshots are lost too."""
    job = Job(agent_server, new_agent, tmp_path, s3, settings={"checkpoint_every_steps": 2})
    job.start_pods()
    assert (await job.quiesce(1)).verdict == StartDecision.START
    await job.start_attempt(1, None)
    job.set_target_steps(2, 2)
    await eventually("step 2 is committed", lambda: "manifests/2.a1.json" in s3.objects())

    first, second = job.agents
    second.pause()
    job.set_target_steps(4, 4)
    await eventually("slot 0's shard of step 4", lambda: list_uploaded_ranks(s3) == [0])
    first.pause()
    second.unpause()
    await eventually("slot 1's shard of step 4", lambda: list_uploaded_ranks(s3) == [0, 1])
    for agent in job.agents:
        agent.kill()
    assert "manifests/4.a1.json" not in s3.objects()

    job.start_pods(first_incarnation=2)
    job.set_target_steps(2, 2)
    choice = await job.quiesce(2)
    assert choice.checkpoint == CheckpointId(2, 1), choice
    await job.start_attempt(2, choice.checkpoint, tiers=("store", "store"))
    job.set_target_steps(4, 4)
    await eventually("step 4 is committed again", lambda: "manifests/4.a2.json" in s3.objects())
    assert "manifests/4.a1.json" not in s3.objects()


async def test_a_spare_takes_the_slot_of_a_lost_pod(
    agent_server: FakeAgentServer, new_agent: NewAgent, s3: S3Server, tmp_path: Path
) -> None:
    """The spare replaces slot 0, which must also scan the run. It adopts the attempt before it gets the slot."""
    job = Job(agent_server, new_agent, tmp_path, s3, settings={"checkpoint_every_steps": 2})
    job.start_pods()
    await job.quiesce(1)
    await job.start_attempt(1, None)
    job.set_target_steps(2, 2)
    await eventually("step 2 is committed", lambda: "manifests/2.a1.json" in s3.objects())

    first, spare = job.agents[0], job.start_agent(7)
    spare_directive = quiesce_directive(1, SPARE, claim=False)
    await agent_server.send_directive(7, spare_directive)
    await agent_server.wait_for_report(
        7, "the preflight checks pass", lambda r: r.attempt == 1 and r.preflight is not None
    )
    first.kill()
    await agent_server.send_directive(7, quiesce_directive(2, SPARE, claim=False))
    ready = await agent_server.wait_for_report(
        7, "attempt 2 is quiesced", lambda r: r.attempt == 2 and r.preflight is not None
    )
    assert ready.run is None and ready.local_checkpoints == ()
    job.agents = (spare, *job.agents[1:])
    choice = await job.quiesce(2)
    await agent_server.send_directive(7, spare_directive)  # a delayed directive from before the promotion
    assert choice.checkpoint == CheckpointId(2, 1), choice
    await job.start_attempt(2, choice.checkpoint, tiers=("store", "store"))
    await spare.wait_for_log("this pod is a spare and is waiting for a slot\n")
    await spare.wait_for_log("slot 0 of 2\n")


def list_uploaded_ranks(s3: S3Server) -> list[int]:
    """Return the ranks whose shard and shard record for checkpoint 4.a1 are in S3."""
    return [rank for rank in SLOTS if f"steps/4.a1/rank-{rank:05d}.json" in s3.objects()]
