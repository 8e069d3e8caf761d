"""Tests of snapshot replication and of restoring a lost pod from its peer."""

import asyncio
import math
import os
import re
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import psutil
import pytest

from ciuic.ipc.attempt_directory import read_instruction
from ciuic.ipc.save_requests import Orders
from ciuic.protocol.records import CheckpointId
from ciuic_agent.peers import heartbeat, replicator
from ciuic_agent.peers.heartbeat import PeerMonitor
from ciuic_agent.peers.parts import copy_parts
from ciuic_agent.peers.replicator import Replicator
from ciuic_agent.ranks.launch import Launcher
from ciuic_agent.saves.requested.requests import SaveRequester
from ciuic_api.names import SPARE
from ciuic_api.wire.lineage import Attempt
from ciuic_api.wire.messages import Directive, Handoff, Listener, Peer
from ciuic_operator.planner.checkpoints.selection import StartDecision, select_tier
from ciuic_store.backends.base import StoreUnreachableError
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.snapshots.memory_tier import HEADER_BYTES
from tests.component.agent.conftest import NewAgent
from tests.component.agent.snapshot_job import SLOTS, Job
from tests.support.builders import agent_config
from tests.support.fakes.agent_server import FakeAgentServer
from tests.support.processes.agents import quiesce_directive
from tools.processes.s3_server import S3Server
from tools.processes.waiting import eventually


@dataclass
class ReplicatedJob(Job):
    """A job in which each pod replicates the newest snapshot of the previous slot."""

    def get_extra_fields(self, attempt: int, slot: int) -> dict[str, Any]:
        peers = []
        for other in {*self.slots} - {slot}:
            incarnation = self.agents[other].incarnation
            report = self.agent_server.newest(incarnation)
            listener = report.listener if report else None
            peers.append(Peer(slot=other, incarnation=incarnation, listener=listener))
        return {"peers": tuple(peers), "token": f"token of {attempt}"}

    async def wait_for_listeners(self) -> None:
        for slot in self.slots:
            await self.wait_for_report(slot, "a listener", lambda r: r.listener)

    async def replace(self, slot: int, incarnation: int) -> None:
        """Kill the pod in a slot and start a replacement with an empty memory tier."""
        self.agents[slot].kill()
        new = self.start_agent(incarnation, slot)
        self.agents = tuple(new if index == slot else agent for index, agent in enumerate(self.agents))
        await self.wait_for_listeners()


def has_replica(step: int) -> Any:
    return lambda report: step in {checkpoint.step for checkpoint in report.replica_checkpoints}


async def test_lost_pod_restores_a_newer_step_from_its_peer_than_from_s3(
    agent_server: FakeAgentServer, new_agent: NewAgent, s3: S3Server, tmp_path: Path
) -> None:
    settings = {"memory_every_steps": 1, "checkpoint_every_steps": 4, "memory_peers": 1}
    job = ReplicatedJob(agent_server, new_agent, tmp_path, s3, settings=settings)
    job.start_pods()
    await job.wait_for_listeners()
    assert (await job.quiesce(1)).verdict == StartDecision.START
    await job.start_attempt(1, None)
    job.set_target_steps(4, 4)
    await eventually("step 4 is committed", lambda: "manifests/4.a1.json" in s3.objects())
    s3.stop()
    await job.train_to(8, 8)
    for slot in SLOTS:
        await job.wait_for_report(slot, "a replica of step 8", has_replica(8))

    job.agents[1].kill()
    s3.start()
    await job.replace(1, incarnation=4)
    choice = await job.quiesce(2)
    assert choice.checkpoint == CheckpointId(8, 1)
    assert choice.message == "Resuming from step 8 (from memory, using peer replicas for pod 1)."
    reports = {slot: await job.wait_for_report(slot, "a report", lambda _: True) for slot in SLOTS}
    tiers = [select_tier(choice.checkpoint, slot, reports, len(SLOTS)) for slot in SLOTS]
    assert tiers == ["Memory", "Peer"]
    await job.start_attempt(2, choice.checkpoint, tiers)
    await job.agents[1].wait_for_log("fetched checkpoint 8.a1 from the peer's memory")
    await eventually("the replacement uploads the lost pod's shard", lambda: "manifests/8.a1.json" in s3.objects())
    await job.train_to(9, 9)
    for slot in SLOTS:
        await job.wait_for_report(slot, "a replica of step 9", has_replica(9))


async def test_uploads_and_copies_yield_to_the_ranks(
    agent_server: FakeAgentServer, new_agent: NewAgent, s3: S3Server, tmp_path: Path
) -> None:
    settings = {"memory_every_steps": 1, "checkpoint_every_steps": 4, "memory_peers": 1}
    job = ReplicatedJob(agent_server, new_agent, tmp_path, s3, settings=settings)
    job.start_pods()
    await job.wait_for_listeners()
    await job.quiesce(1)
    await job.start_attempt(1, None)
    agent = job.agents[0]
    assert agent.process is not None
    pids = (agent.process.pid, *agent.children())

    def count_yielding_threads() -> int:
        threads = [thread for pid in pids for thread in psutil.Process(pid).threads()]
        return sum(os.getpriority(os.PRIO_PROCESS, thread.id) > os.nice(0) for thread in threads)

    await eventually("only the uploader yields", lambda: count_yielding_threads() == 1)
    job.set_target_steps(1, 1)
    await job.wait_for_report(0, "a replica of step 1", has_replica(1))
    assert count_yielding_threads() >= 3, "the replication and its parts yield too"
    assert {os.getpriority(os.PRIO_PROCESS, pid) for pid in pids} == {os.nice(0)}


async def test_slots_restore_from_memory_s3_and_peer(
    agent_server: FakeAgentServer, new_agent: NewAgent, s3: S3Server, tmp_path: Path
) -> None:
    """Slot 0 survives and holds the replica of slot 2. The replica of slot 1 is lost with slot 2."""
    settings = {"memory_every_steps": 1, "checkpoint_every_steps": 4, "memory_peers": 1}
    job = ReplicatedJob(agent_server, new_agent, tmp_path, s3, slots=(0, 1, 2), settings=settings)
    job.start_pods()
    await job.wait_for_listeners()
    await job.quiesce(1)
    await job.start_attempt(1, None, [""] * 3)
    job.set_target_steps(4, 4, 4)
    await eventually("step 4 is committed", lambda: "manifests/4.a1.json" in s3.objects())
    await job.wait_for_report(0, "a replica of step 4 of slot 2", has_replica(4))

    job.agents[2].kill()
    await job.replace(1, incarnation=4)
    await job.replace(2, incarnation=5)
    choice = await job.quiesce(2)
    assert choice.checkpoint == CheckpointId(4, 1)
    reports = {slot: await job.wait_for_report(slot, "a report", lambda _: True) for slot in job.slots}
    tiers = [select_tier(choice.checkpoint, slot, reports, len(job.slots)) for slot in job.slots]
    assert tiers == ["Memory", "Store", "Peer"]
    await job.start_attempt(2, choice.checkpoint, tiers)
    for agent in job.agents[1:]:
        await agent.wait_for_log("fetched checkpoint 4.a1 from ")
    sources = [re.findall(r"fetched checkpoint 4.a1 from (.*)", agent.log) for agent in job.agents]
    assert sources == [[], ["the store"], ["the peer's memory"]]


async def offer_snapshot(
    holder: Replicator, listener: Listener, checkpoint: CheckpointId, caplog: pytest.LogCaptureFixture
) -> None:
    """Offer a snapshot until its replication succeeds or fails. Offers are ignored during a transfer."""

    def is_finished() -> bool:
        holder.handle_offer(0, listener, msgspec.json.encode((checkpoint,)))
        return checkpoint in holder.list_replicas() or any(
            f"cannot replicate the peer's checkpoint {checkpoint}" in line for line in caplog.messages
        )

    await eventually(f"the replication of {checkpoint} ends", is_finished)


async def start_peers(tmp_path: Path) -> tuple[list[Launcher], Replicator, PeerMonitor]:
    """Set up two pods with two ranks each. Returns their launchers, the replica holder and the source's server."""
    config = agent_config(nodes=2, ranks_per_node=2, memory_peers=1)
    launchers = [Launcher(config, {}, tmp_path / str(slot), tmp_path / f"scratch-{slot}") for slot in SLOTS]
    source, holder = (Replicator(config, launcher) for launcher in launchers)
    for slot, pod in enumerate((source, holder)):
        directive = Directive(attempt=1, run=True, slot=slot, lineage=(Attempt(attempt=1),), token="token")
        pod.apply_directive(directive)
        pod.begin_attempt(directive)
    server = PeerMonitor(heartbeat.create_identity(), "127.0.0.1", source)
    await server.start()
    return launchers, holder, server


async def test_directive_after_shutdown_starts_no_heartbeats(tmp_path: Path) -> None:
    """Heartbeats over the closed session would end the log of a successful job with a traceback."""
    _, _, server = await start_peers(tmp_path)
    await server.stop()
    server.set_peers([Peer(slot=1, incarnation=1, listener=server.listener)])
    assert server.get_heartbeats() == ()


async def test_complete_replica_is_retained_until_the_next_is_complete(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """For steps 2 and 3 only one shard is available, as if the other had been overwritten."""
    launchers, holder, server = await start_peers(tmp_path)
    assert isinstance(server.listener, Listener)
    for step, ranks in ((1, (0, 1)), (2, (0,)), (3, (0,))):
        checkpoint = CheckpointId(step, 1)
        shard = memoryview(bytes([step]) * 100)
        for rank in ranks:
            tier = launchers[0].get_tiers(0)[rank]
            tier.prepare(len(shard), len(ranks))
            tier.write(checkpoint, persist=False, chunks=[shard], size_bytes=len(shard))
        await offer_snapshot(holder, server.listener, checkpoint, caplog)
        assert holder.list_replicas() == (CheckpointId(1, 1),)
        assert (holder.get_failing_seconds(math.inf) > 0) == (step > 1)
    await server.stop()


async def test_ranks_learn_how_long_a_copy_takes_unless_the_peer_is_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    launchers, holder, server = await start_peers(tmp_path)
    listener = server.listener
    assert listener is not None
    requester = SaveRequester(Orders(), lambda: holder.copy_seconds)
    requester.begin_attempt(tmp_path)
    clock = SimpleNamespace(now=0.0)
    monkeypatch.setattr(replicator, "time", SimpleNamespace(monotonic=lambda: clock.now))

    async def copy(step: int, seconds: float, *, is_overwritten: bool = False) -> float:
        def copy_slowly(*arguments: Any) -> None:
            clock.now += seconds
            copy_parts(*arguments)

        monkeypatch.setattr(replicator, "copy_parts", copy_slowly)
        for tier in launchers[0].get_tiers(0).values():
            tier.prepare(1, 2)
            tier.write(CheckpointId(step, 1 + is_overwritten), persist=False, chunks=[memoryview(b"1")], size_bytes=1)
        holder.handle_offer(0, listener, msgspec.json.encode((CheckpointId(step, 1),)))
        assert holder._transfer is not None
        await holder._transfer
        requester.poll()
        return (read_instruction(tmp_path, Orders) or Orders()).copy_seconds

    assert await copy(1, 60) == 60
    assert await copy(2, 40) == 40
    assert await copy(3, 1, is_overwritten=True) == 40
    assert await copy(4, 80, is_overwritten=True) == 80
    await server.stop()
    assert await copy(5, 100) == 0


async def test_replicas_of_uploaded_shards_stay_marked_for_upload(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The manifest may be missing, so a pod that restores from the replicas must upload and commit them again."""
    launchers, holder, server = await start_peers(tmp_path)
    assert isinstance(server.listener, Listener)
    checkpoint = CheckpointId(9, 1)
    shard = memoryview(bytes(100))
    for shards in launchers[0].get_tiers(0).values():
        shards.prepare(len(shard), 2)
        shards.write(checkpoint, persist=True, chunks=[shard], size_bytes=len(shard))
        pinned, _ = shards.pin(checkpoint)
        with pinned:
            pinned.finish_upload()
    await offer_snapshot(holder, server.listener, checkpoint, caplog)
    replicas = (
        snapshot for shards in launchers[1].get_replica_tiers(0).values() for snapshot in shards.list_snapshots()
    )
    assert [snapshot.pending for snapshot in replicas] == [True, True]
    await server.stop()


async def test_shard_is_kept_only_with_the_current_token_and_its_checksum(tmp_path: Path) -> None:
    launchers, _, server = await start_peers(tmp_path)
    tier = launchers[0].get_tiers(0)[0]
    replica = launchers[1].get_replica_tiers(0)[0]
    checkpoint = CheckpointId(1, 1)
    shard = memoryview(b"shard" * 2**21)
    tier.prepare(1, 2)
    tier.write(checkpoint, persist=False, chunks=[shard], size_bytes=len(shard))

    async def copy(token: str) -> None:
        assert server.listener is not None
        await asyncio.to_thread(copy_parts, {0: replica}, server.listener, token, checkpoint, lambda: True)

    for token in ("an earlier token", ""):
        with pytest.raises(StoreUnreachableError, match="rejected the token of this attempt"):
            await copy(token)
    await copy("token")
    assert replica.read_range(checkpoint, range(len(shard))) == shard

    replica.discard(checkpoint)
    with tier.list_buffer_files()[0].open("r+b") as file:
        file.seek(HEADER_BYTES + len(shard) - 1)
        file.write(b"!")
    with pytest.raises(DamagedCheckpointError, match="overwritten or is corrupt"):
        await copy("token")
    assert not replica.list_snapshots()
    await server.stop()


async def test_spare_copies_a_snapshot_and_frees_it_if_it_gets_another_slot(
    agent_server: FakeAgentServer, new_agent: NewAgent, tmp_path: Path
) -> None:
    job = ReplicatedJob(agent_server, new_agent, tmp_path, settings={"memory_every_steps": 1})
    job.start_pods()
    spare = job.start_agent(2)
    final = CheckpointId(3, 1)
    await job.wait_for_listeners()
    await job.quiesce(1)
    await job.start_attempt(1, None)
    await job.train_to(3, 3)
    source = (await job.wait_for_report(1, "a listener", lambda r: r.listener)).listener
    assert source is not None
    handoff = Handoff(slot=1, checkpoint=final, source=source)
    await agent_server.send_directive(2, quiesce_directive(1, SPARE, handoff=handoff, token="token of 1"))
    await agent_server.wait_for_report(2, "the copy", lambda r: r.local_checkpoints == (final,))

    await agent_server.send_directive(2, quiesce_directive(2, SPARE))
    report = await agent_server.wait_for_report(
        2, "the next attempt", lambda r: r.attempt == 2 and r.preflight is not None
    )
    assert (report.handoff_slot, report.local_checkpoints, spare.in_memory(1)) == (1, (final,), [final])

    await agent_server.send_directive(2, quiesce_directive(2, 0))
    report = await agent_server.wait_for_report(2, "the cleanup", lambda r: r.attempt == 2 and r.handoff_slot is None)
    assert (report.local_checkpoints, spare.in_memory(1)) == ((), [])
