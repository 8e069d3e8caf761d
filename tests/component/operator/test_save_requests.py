"""Requests saves from a script on two pods, with the real operator, real agents and a real store."""

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from ciuic.ipc.save_requests import MIN_INTERVAL_ENV
from tests.support import ROOT, WORKLOADS
from tests.support.cluster.commands import bind_command
from tests.support.plugins.selection import HAS_TORCH
from tests.support.processes.live_job import LiveJob
from tools.processes.kubelet import Pods
from tools.processes.operator_process import OperatorProcess
from tools.processes.s3_server import S3Server
from tools.processes.waiting import eventually

SCRIPT = ROOT / "tests/support/workloads/saving_loop.py"


@pytest.fixture
def s3(tmp_path: Path) -> Iterator[S3Server]:
    s3 = S3Server(tmp_path / "s3")
    s3.start()
    yield s3
    s3.stop()


@pytest.fixture(autouse=True)
async def pods(operator: OperatorProcess, job: LiveJob, s3: S3Server, tmp_path: Path) -> AsyncIterator[Pods]:
    pods = Pods(job, tmp_path, s3.environment() | {MIN_INTERVAL_ENV: "1", "OMP_NUM_THREADS": "1"}, None)
    await operator.start()
    kubelet = asyncio.create_task(pods.run())
    yield pods
    kubelet.cancel()
    pods.stop()
    print(job.status(), pods.log())


async def wait_for_resume(job: LiveJob, attempt: int, outcome: str = "Loaded") -> None:
    def has_resumed() -> bool:
        resume = job.status().get("resume", {})
        return (resume.get("attempt"), resume.get("outcome")) == (attempt, outcome)

    await eventually(f"attempt {attempt} resumes", has_resumed, pause=0.2)


@pytest.mark.skipif(not HAS_TORCH, reason="the script needs PyTorch")
async def test_a_request_a_drain_and_a_suspension_repeat_no_step(job: LiveJob, s3: S3Server, tmp_path: Path) -> None:
    store = {"path": f"s3://{s3.bucket}/runs", "s3": {"endpoint": s3.endpoint, "region": "us-east-1"}}
    job.apply(
        command=[sys.executable, str(SCRIPT)],
        checkpoint={"directory": str(tmp_path / "output"), **store},
    )
    await eventually("the loop accepts requests", lambda: job.status().get("checkpoints", {}).get("saves"), pause=0.2)
    assert job.status()["checkpoints"]["saves"]["onRequest"]

    plugin = bind_command(sys.executable, job.api.kubeconfig)
    await asyncio.to_thread(plugin, "-m", "ciuic_cli", "checkpoints", "save", job.name, "-n", job.namespace)
    status = job.status()
    assert status["internal"]["saveRequest"]["step"] == status["checkpoints"]["lastCommitted"]["step"] > 0

    job.kubectl("delete", "pod", "tiny-1-1", "--wait=false")
    await wait_for_resume(job, 2)
    job.kubectl("patch", "dsj", job.name, "--type=merge", "-p", '{"spec": {"runPolicy": {"suspend": true}}}')
    status = await job.wait_for_status("it is suspended", state="Suspended")

    for rank in range(2):
        lines = (tmp_path / f"rank-{rank}").read_text().split()
        steps = [int(line) for line in lines if line != "SIGTERM"]
        assert steps == list(range(1, status["checkpoints"]["lastCommitted"]["step"] + 1))
        assert lines.count("SIGTERM") == 2
    assert status["progress"]["lostSteps"] == 0


@pytest.mark.skipif(not HAS_TORCH, reason="the script needs PyTorch")
async def test_unmodified_trainer_saves_automatically_and_on_request(
    job: LiveJob, pods: Pods, s3: S3Server, tmp_path: Path
) -> None:
    """The script's own first save would be at step 600."""
    store = {"path": f"s3://{s3.bucket}/runs", "s3": {"endpoint": s3.endpoint, "region": "us-east-1"}}
    command = [sys.executable, str(WORKLOADS / "hf_paced.py"), "500", "1", str(tmp_path / "output")]
    job.apply(nodes=1, command=command, checkpoint=store)

    def has_automatic_save() -> bool:
        return bool(job.status().get("checkpoints", {}).get("lastCheckpoint", {}).get("tier") == "Automatic")

    await eventually("an automatic save", has_automatic_save, pause=0.2)
    os.kill(pods.agents["tiny-0-0"].ranks()[0], signal.SIGKILL)
    await wait_for_resume(job, 2, "Verified")
    (failure,) = job.status()["failureHistory"]
    assert failure["tier"] == "Automatic" and failure["restored"]["step"] > 0

    plugin = bind_command(sys.executable, job.api.kubeconfig)
    await asyncio.to_thread(plugin, "-m", "ciuic_cli", "checkpoints", "save", job.name, "-n", job.namespace)
    step = job.status()["internal"]["saveRequest"]["step"]
    assert step > failure["restored"]["step"]
    assert [path.name for path in (tmp_path / "output").glob("checkpoint-*")] == [f"checkpoint-{step}"]
    assert job.status()["checkpoints"]["lastCommitted"]["step"] >= step


@pytest.mark.suite("components")
async def test_state_of_each_pod_is_compared(job: LiveJob, pods: Pods, s3: S3Server, tmp_path: Path) -> None:
    store = {"path": f"s3://{s3.bucket}/runs", "s3": {"endpoint": s3.endpoint, "region": "us-east-1"}}
    checkpoint = {"directory": str(tmp_path / "output"), **store}
    job.apply(command=[sys.executable, str(WORKLOADS / "forgetful_loop.py")], checkpoint=checkpoint)
    await eventually("the upload", lambda: job.status().get("checkpoints", {}).get("lastCommitted"), pause=0.2)
    for attempt, outcome in ((2, "Verified"), (3, "Mismatch")):
        job.kubectl("delete", "pod", min(job.pods()), "--wait=false")
        await wait_for_resume(job, attempt, outcome)
    (warning,) = (item for item in job.status()["warnings"] if item["reason"] == "ResumeMismatch")
    assert "optimizer" in warning["cause"] and job.status()["state"] == "Running"
