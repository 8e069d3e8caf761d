"""Drains and other recoveries of a memory-only snapshot, with a real operator, agents and S3 server."""

import asyncio
import json
import os
import signal
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from ciuic_store.snapshots.memory_tier import HEADER_BYTES, MemoryTier
from tests.component.operator.checkpoint_steps import get_committed_step
from tests.support.processes.agents import build_fake_trainer_environ
from tests.support.processes.live_job import LiveJob
from tools.processes.kubelet import Pods
from tools.processes.operator_process import OperatorProcess
from tools.processes.s3_server import S3Server
from tools.processes.waiting import eventually

FINAL = {"step": 13, "attempt": 1}
"""The ranks idle after this step, which is not one of a regular checkpoint."""


@asynccontextmanager
async def train_and_stop_store(
    operator: OperatorProcess, job: LiveJob, directory: Path, peers: int = 0, memory_every_steps: int | None = None
) -> AsyncIterator[tuple[Pods, S3Server]]:
    s3 = S3Server(directory / "s3")
    s3.start()
    pods = Pods(job, directory, s3.environment() | build_fake_trainer_environ("train-per-attempt", FINAL["step"]), None)
    interval = {"everySteps": memory_every_steps} if memory_every_steps else {}
    tasks = [asyncio.create_task(pods.run())]
    try:
        await operator.start()
        tasks.append(asyncio.create_task(operator.supervise()))
        job.apply(
            training={
                "steps": 100,
                "checkpointEverySteps": 10,
                "snapshots": {"sizeLimit": "16Mi", "peers": peers, **interval},
            },
            hook={"prefork": "Disabled"},
            checkpoint={
                "path": f"s3://{s3.bucket}/run",
                "s3": {"endpoint": s3.endpoint, "region": "us-east-1"},
            },
        )
        await job.wait_for_status("the ranks idle", state="Running", highestStep=FINAL["step"])
        await eventually("step 10 is committed", lambda: get_committed_step(job) == 10, pause=0.1)
        s3.stop()
        yield pods, s3
    finally:
        for task in tasks:
            task.cancel()
        pods.stop()
        s3.stop()
        print(pods.log())


async def test_replacement_takes_over_the_final_snapshot_and_its_upload(
    operator: OperatorProcess, job: LiveJob, tmp_path: Path
) -> None:
    async with train_and_stop_store(operator, job, tmp_path) as (pods, s3):
        job.kubectl("patch", "dsj", job.name, "--type=merge", "-p", '{"spec": {"watchdog": {"spares": 1}}}')
        await job.wait_for_status("the spare is ready", readySpares=1)
        pods.has_capacity = False
        job.kubectl("delete", "pod", "tiny-0-0", "--wait=false")
        status = await job.wait_for_status("training resumes without S3", state="Running", attempt=2)
        assert (status["checkpoints"]["restored"], status["failureHistory"][-1]["tier"]) == (FINAL, "Memory")
        await pods.agents["tiny-spare-2"].wait_for_log("rank 0 starts at step 13 of attempt 2")
        pods.lose("tiny-0-0")
        s3.start()
        await eventually("the replacement commits", lambda: get_committed_step(job) == FINAL["step"], pause=0.1)


@pytest.mark.suite("soak")
@pytest.mark.parametrize("peers", [0, 1])
async def test_slow_drain_without_a_free_node_loses_no_steps(
    operator: OperatorProcess, job: LiveJob, tmp_path: Path, peers: int
) -> None:
    async with train_and_stop_store(operator, job, tmp_path, peers) as (pods, s3):
        pods.has_capacity = False
        job.kubectl("delete", "pod", "tiny-1-1", "--wait=false")
        if not peers:
            await asyncio.sleep(90)  # This is the duration of the upload.
            s3.start()
        await job.wait_for_status("the drain ends", attempt=2)
        pods.has_capacity = True
        status = await job.wait_for_status("training resumes", state="Running", attempt=2)
        assert status["checkpoints"]["restored"] == FINAL


async def wait_for_final_replica(pods: Pods, rank: int) -> None:
    holder = pods.agents[f"tiny-{1 - rank}-{1 - rank}"]
    replicas = MemoryTier(holder.memory / "replicas" / f"rank-{rank:05d}", rank, 2)
    await eventually(
        "the replica", lambda: FINAL["step"] in {held.checkpoint.step for held in replicas.list_snapshots()}
    )


@pytest.mark.suite("soak")
@pytest.mark.parametrize("lost", [0, 1])
@pytest.mark.parametrize("is_update", [False, True], ids=["suspension", "update"])
async def test_snapshot_that_exists_only_as_a_replica_survives_the_deletion_of_all_pods(
    operator: OperatorProcess, job: LiveJob, tmp_path: Path, lost: int, is_update: bool
) -> None:
    def patch(**spec: object) -> None:
        job.kubectl("patch", "dsj", job.name, "--type=merge", "-p", json.dumps({"spec": spec}))

    async with train_and_stop_store(operator, job, tmp_path, peers=1, memory_every_steps=1) as (pods, s3):
        await wait_for_final_replica(pods, lost)
        s3.start()
        pods.has_capacity = False
        pods.lose(f"tiny-{lost}-{lost}")
        await job.wait_for_status("the loss is noticed", attempt=2)
        if is_update:
            patch(image="trainer:new")
        else:
            patch(runPolicy={"suspend": True})
        await eventually("the surviving pod has left", lambda: not pods.agents, pause=0.1)
        assert get_committed_step(job) == FINAL["step"]
        for name, pod in job.pods().items():
            if "deletionTimestamp" in pod["metadata"]:
                job.kubectl("delete", "pod", name, "--grace-period=0", "--force", "--ignore-not-found")
        pods.has_capacity = True
        patch(runPolicy={"suspend": False})
        status = await job.wait_for_status("training resumes", state="Running")
        assert status["checkpoints"]["restored"] == FINAL


@pytest.mark.parametrize(("peers", "step"), [(1, 13), pytest.param(0, 12, marks=pytest.mark.suite("soak"))])
async def test_corrupt_snapshot_is_replaced_by_a_replica_or_an_older_one(
    operator: OperatorProcess, job: LiveJob, tmp_path: Path, peers: int, step: int
) -> None:
    async with train_and_stop_store(operator, job, tmp_path, peers, memory_every_steps=1) as (pods, _):
        agent = pods.agents["tiny-1-1"]
        await eventually(
            "the snapshots",
            lambda: all(pods.agents[f"tiny-{rank}-{rank}"].in_memory(rank)[0].step == FINAL["step"] for rank in (0, 1)),
        )
        if peers:
            await wait_for_final_replica(pods, 1)
        for path in agent.tier(1).list_buffer_files():
            with path.open("r+b") as file:
                if os.pread(file.fileno(), 15, HEADER_BYTES) == b"rank 1 step 13 ":
                    os.pwrite(file.fileno(), b"?", HEADER_BYTES + 1000)
        os.kill(agent.ranks()[0], signal.SIGKILL)
        await agent.wait_for_log(f"rank 1 starts at step {step} of attempt 3")
        status = await job.wait_for_status("training resumes", state="Running", attempt=3)
        assert "of attempt 2\n" not in agent.log
        history = [(entry["reason"], entry.get("countsTowardLimit", True)) for entry in status["failureHistory"]]
        assert history == [("RankKilled", True), ("RestoreFailed", True)]
