"""Tests of crashes around a checkpoint, with real agents and the planner's checkpoint selection."""

from pathlib import Path

from ciuic.protocol.records import CheckpointId
from ciuic_api.names import SPARE
from ciuic_operator.planner.checkpoints.selection import StartDecision
from tests.component.agent.conftest import NewAgent
from tests.component.agent.snapshot_job import SLOTS, Job
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.agents import quiesce_directive
from tools.processes.s3_server import S3Server
from tools.processes.waiting import eventually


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
    await job.start_attempt(2, choice.checkpoint, tiers=("Store", "Store"))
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

    first = job.agents[0]
    spare = job.start_agent(7)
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
    await job.start_attempt(2, choice.checkpoint, tiers=("Store", "Store"))
    await spare.wait_for_log("this pod is waiting to take the place of another\n")
    await spare.wait_for_log("slot 0 of 2\n")


def list_uploaded_ranks(s3: S3Server) -> list[int]:
    """Return the ranks whose shard and shard record for checkpoint 4.a1 are in S3."""
    return [rank for rank in SLOTS if f"steps/4.a1/rank-{rank:05d}.json" in s3.objects()]
