"""Crashes around a checkpoint, with two real agents and the planner's own choice of what comes next."""

import os
import signal
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from ciuic_api.names import SPARE
from ciuic_api.status.job import CheckpointRef, JobStatus, LineageLink
from ciuic_api.wire.lineage import Attempt, CheckpointId
from ciuic_api.wire.messages import AgentState, Report, RunState, StoreState
from ciuic_operator.planner.checkpoints.selection import Selection, Verdict, select_checkpoint
from tests.component.agent.conftest import NewAgent
from tests.support.fakes.hub import Hub
from tests.support.processes.agents import AgentProcess, attempt_link, go, quiet, rank_command
from tests.support.processes.s3_server import Gateway
from tests.support.waiting import eventually

SLOTS = (0, 1)


@dataclass
class Job:
    """Slots of one rank each: what an operator would know of them, and the files that steer their ranks."""

    hub: Hub
    new_agent: NewAgent
    folder: Path
    s3: Gateway | None = None
    slots: tuple[int, ...] = SLOTS
    lineage: tuple[Attempt, ...] = ()
    agents: tuple[AgentProcess, ...] = ()
    settings: dict[str, Any] = field(default_factory=dict)

    def control(self, slot: int) -> Path:
        return self.folder / f"until-{slot}"

    def pods(self, first_incarnation: int = 0) -> None:
        """New ones, with empty memory."""
        self.agents = tuple(self.another(first_incarnation + slot, slot) for slot in self.slots)

    def another(self, incarnation: int, slot: int = 0) -> AgentProcess:
        store = {"store": self.s3.config(), "environment": self.s3.environment()} if self.s3 is not None else {}
        return self.new_agent(
            incarnation,
            command=rank_command("train", self.control(slot)),
            nodes=len(self.slots),
            training={},  # checkpoints belong to the trainer, whose part the command plays
            **store,
            **self.settings,
        )

    def until(self, *steps: int) -> None:
        """The step at which the rank of each slot waits."""
        for slot, step in enumerate(steps):
            draft = self.control(slot).with_suffix(".new")
            draft.write_text(str(step))
            draft.rename(self.control(slot))

    async def told(self, slot: int, what: str, condition: Any) -> Report:
        return await self.hub.told(self.agents[slot].incarnation, f"slot {slot}: {what}", condition)

    async def steps(self, *steps: int) -> None:
        """Each rank has completed its step, and a copy of it is in memory."""
        self.until(*steps)
        for slot, step in enumerate(steps):
            await self.told(
                slot, f"step {step}", lambda r, s=step: s in {checkpoint.step for checkpoint in r.local_checkpoints}
            )

    def beside(self, attempt: int, slot: int) -> dict[str, Any]:
        """What else the directives of an attempt say."""
        return {}

    async def quiet(self, attempt: int) -> Selection:
        """Ranks of the attempt before are gone; what the planner makes of what the agents say then."""
        parent = self.lineage[-1].attempt if self.lineage else None

        def has_seen(run: RunState) -> bool:
            return run.scanned_attempt == attempt and run.store is StoreState.OK

        def ready(report: Report, slot: int) -> bool:
            looked = self.s3 is None or slot != 0 or (report.run is not None and has_seen(report.run))
            checked = report.preflight is not None  # and with it the copies in memory, as the planner demands
            return report.attempt == attempt and report.state is AgentState.QUIESCED and checked and looked

        reports = {}
        for slot, agent in enumerate(self.agents):
            said = quiet(attempt, slot, parent=parent, lineage=self.lineage, **self.beside(attempt, slot))
            await self.hub.say(agent.incarnation, said)
        for slot in self.slots:
            reports[slot] = await self.told(slot, f"quiet at {attempt}", lambda r, s=slot: ready(r, s))
        status = JobStatus(attempt=attempt, parent=parent, lineage=tuple(_written(link) for link in self.lineage))
        return select_checkpoint(status, reports, len(self.slots), has_store=self.s3 is not None)

    async def go(self, attempt: int, restore: CheckpointId | None, tiers: Sequence[str] = ("memory", "memory")) -> None:
        """Ranks start, and say at which step; one that was given something else than it asked for ends with an error."""
        parent = self.lineage[-1].attempt if self.lineage else None
        self.lineage = (*self.lineage, attempt_link(attempt, parent, restore))
        first = self.hub.newest(self.agents[0].incarnation)
        assert first is not None
        for slot, agent in enumerate(self.agents):
            beside = self.beside(attempt, slot)
            directive = go(attempt, first.rendezvous, slot, restore, tiers[slot], self.lineage, parent=parent, **beside)
            await self.hub.say(agent.incarnation, directive)
        step = restore.step if restore is not None else 0
        lines = [f"rank {slot} starts at step {step} of attempt {attempt}\n" for slot in self.slots]
        await eventually(
            "ranks start", lambda: all(said in agent.log for said, agent in zip(lines, self.agents, strict=True))
        )

    async def crash(self) -> None:
        """SIGKILL for every rank."""
        for slot, agent in enumerate(self.agents):
            for pid in agent.ranks():
                os.kill(pid, signal.SIGKILL)
            await self.told(slot, "the end of the rank", lambda r: r.state is AgentState.EXITED)


def _written(link: Attempt) -> LineageLink:
    restored = CheckpointRef(step=link.restored.step, attempt=link.restored.attempt) if link.restored else None
    return LineageLink(attempt=link.attempt, parent=link.parent, restored=restored)


async def test_two_crashes_around_one_step(hub: Hub, new_agent: NewAgent, tmp_path: Path) -> None:
    """Step 16 of attempt 2 in one memory, step 16 of attempt 3 in the other: together they are no checkpoint."""
    job = Job(hub, new_agent, tmp_path, settings={"memory_every_steps": 1})
    job.pods()
    assert (await job.quiet(2)).verdict == Verdict.START
    await job.go(2, None)
    await job.steps(15, 15)
    await job.steps(16, 15)
    await job.crash()
    again = CheckpointId(15, 2)
    assert job.agents[0].in_memory(0)[0] == CheckpointId(16, 2)
    assert (await job.quiet(3)).checkpoint == again

    job.until(15, 15)
    await job.go(3, again)
    await job.steps(15, 16)
    await job.crash()
    assert CheckpointId(16, 3) in job.agents[1].in_memory(1)
    assert (await job.quiet(4)).checkpoint == again

    job.until(15, 15)
    await job.go(4, again)
    await job.steps(17, 17)
    assert all(agent.in_memory(slot)[0] == CheckpointId(17, 4) for slot, agent in enumerate(job.agents))


async def test_what_is_in_memory_is_told_before_it_is_read(hub: Hub, new_agent: NewAgent, tmp_path: Path) -> None:
    """A pod that seemed to hold nothing would be let go."""
    job = Job(hub, new_agent, tmp_path, settings={"memory_every_steps": 1})
    job.pods()
    await job.quiet(1)
    await job.go(1, None)
    await job.steps(3, 3)
    await job.crash()
    await job.quiet(2)
    held = [report.local_checkpoints for report in hub.reports[0] if report.attempt == 2]
    assert held and all(CheckpointId(3, 1) in one for one in held)


async def test_a_pod_that_ends_after_a_crash_saves_its_part(
    hub: Hub, new_agent: NewAgent, s3: Gateway, tmp_path: Path
) -> None:
    """It has nothing to upload by itself, and waits a moment to be asked."""
    job = Job(hub, new_agent, tmp_path, s3, settings={"memory_every_steps": 1, "checkpoint_every_steps": 100})
    job.pods()
    await job.quiet(1)
    await job.go(1, None)
    await job.steps(3, 3)
    await job.crash()
    await job.quiet(2)
    drained = job.agents[1]
    assert drained.process is not None
    drained.process.terminate()
    await job.told(1, "its end", lambda r: r.terminating)
    for slot, agent in enumerate(job.agents):
        await hub.say(agent.incarnation, quiet(2, slot, parent=1, lineage=job.lineage, save=CheckpointId(3, 1)))
    await eventually("step 3 is committed", lambda: "manifests/3.a1.json" in s3.objects())
    assert await eventually("it has ended", lambda: drained.process is not None and drained.process.poll() is not None)


@pytest.mark.parametrize("shards", [1, 2])
async def test_a_crash_between_the_shards_and_the_manifest(
    hub: Hub, new_agent: NewAgent, s3: Gateway, tmp_path: Path, shards: int
) -> None:
    """Shards without a manifest are nothing: the checkpoint before them is used, from S3, as all memory is gone too."""
    job = Job(hub, new_agent, tmp_path, s3, settings={"checkpoint_every_steps": 2})
    job.pods()
    assert (await job.quiet(1)).verdict == Verdict.START
    await job.go(1, None)
    job.until(2, 2)
    await eventually("step 2 is committed", lambda: "manifests/2.a1.json" in s3.objects())

    first, second = job.agents
    second.pause()
    job.until(4, 4)
    await eventually("slot 0's shard of step 4", lambda: uploaded(s3) == [0])
    if shards == 2:
        first.pause()
        second.unpause()
        await eventually("slot 1's shard of step 4", lambda: uploaded(s3) == [0, 1])
    for agent in job.agents:
        agent.kill()
    assert "manifests/4.a1.json" not in s3.objects()

    job.pods(first_incarnation=2)
    job.until(2, 2)
    choice = await job.quiet(2)
    assert choice.checkpoint == CheckpointId(2, 1), choice
    await job.go(2, choice.checkpoint, tiers=("s3", "s3"))
    job.until(4, 4)
    await eventually("step 4 is committed anew", lambda: "manifests/4.a2.json" in s3.objects())
    assert "manifests/4.a1.json" not in s3.objects()


async def test_a_spare_takes_the_slot_of_a_lost_pod(hub: Hub, new_agent: NewAgent, s3: Gateway, tmp_path: Path) -> None:
    """Here slot 0, whose agent looks up what the run holds. It is ready for the attempt before it has the slot."""
    job = Job(hub, new_agent, tmp_path, s3, settings={"checkpoint_every_steps": 2})
    job.pods()
    await job.quiet(1)
    await job.go(1, None)
    job.until(2, 2)
    await eventually("step 2 is committed", lambda: "manifests/2.a1.json" in s3.objects())

    first, spare = job.agents[0], job.another(7)
    waits = quiet(1, SPARE, claim=False)
    await hub.say(7, waits)
    await hub.told(7, "its checks passed", lambda r: r.attempt == 1 and r.preflight is not None)
    first.kill()
    await hub.say(7, quiet(2, SPARE, claim=False))
    ready = await hub.told(7, "attempt 2 is quiet", lambda r: r.attempt == 2 and r.preflight is not None)
    assert ready.run is None and ready.local_checkpoints == ()
    job.agents = (spare, *job.agents[1:])
    choice = await job.quiet(2)
    await hub.say(7, waits)  # late, from before it had the slot
    assert choice.checkpoint == CheckpointId(2, 1), choice
    await job.go(2, choice.checkpoint, tiers=("s3", "s3"))
    await spare.says("this pod is a spare and is waiting for a slot\n")
    await spare.says("slot 0 of 2\n")


def uploaded(s3: Gateway) -> list[int]:
    """Ranks whose shard of checkpoint 4.a1 is in the store, record and all."""
    return [rank for rank in SLOTS if f"steps/4.a1/rank-{rank:05d}.json" in s3.objects()]
