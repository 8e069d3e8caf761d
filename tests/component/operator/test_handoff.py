"""Drains with a real operator, agents and S3 server."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from tests.support.processes.agents import rank_command
from tests.support.processes.kubelet import Pods
from tests.support.processes.live_job import LiveJob
from tests.support.processes.operator_process import OperatorProcess
from tests.support.processes.s3_server import S3Server
from tests.support.waiting import eventually

FINAL = {"step": 13, "attempt": 1}
"""The ranks idle after this step, which is not one of a regular checkpoint."""


def get_committed_step(job: LiveJob) -> int:
    return int(job.status().get("checkpoints", {}).get("lastCommitted", {}).get("step", 0))


@asynccontextmanager
async def train_and_stop_store(
    operator: OperatorProcess, job: LiveJob, directory: Path, peers: int = 0
) -> AsyncIterator[tuple[Pods, S3Server]]:
    s3 = S3Server(directory / "s3")
    s3.start()
    pods = Pods(job, directory, s3.environment(), None)
    (directory / "until").write_text(str(FINAL["step"]))
    tasks = [asyncio.create_task(pods.run())]
    try:
        await operator.start()
        tasks.append(asyncio.create_task(restart_after_lease_loss(operator)))
        job.apply(
            command=rank_command("train", directory / "until"),
            prefork="Never",
            checkpoint={
                "path": f"s3://{s3.bucket}/run",
                "s3": {"endpoint": s3.endpoint, "region": "us-east-1"},
                "everySteps": 10,
                "mode": "Snapshots",
                "memory": {"sizeLimit": "16Mi", "peers": peers},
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


async def restart_after_lease_loss(operator: OperatorProcess) -> None:
    while True:
        if operator.has_ended():
            operator.launch()
        await asyncio.sleep(1.0)


async def test_replacement_takes_over_the_final_snapshot_and_its_upload(
    operator: OperatorProcess, job: LiveJob, tmp_path: Path
) -> None:
    async with train_and_stop_store(operator, job, tmp_path) as (pods, s3):
        job.kubectl("patch", "dsj", job.name, "--type=merge", "-p", '{"spec": {"watchdog": {"spares": 1}}}')
        await job.wait_for_status("the spare is ready", spares="1/1")
        pods.has_capacity = False
        job.kubectl("delete", "pod", "tiny-0-0", "--wait=false")
        status = await job.wait_for_status("training resumes without S3", state="Running", attempt=2)
        assert (status["checkpoints"]["restored"], status["failureHistory"][-1]["tier"]) == (FINAL, "memory")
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
