"""Automatic saves with a real operator, agents and S3 server. The pods share no volume unless a test says so."""

import asyncio
import glob
import os
import signal
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from ciuic.ipc.attempt_directory import read_instruction
from ciuic.ipc.save_requests import MIN_INTERVAL_ENV, Orders
from ciuic_agent.peers.heartbeat import PING_INTERVAL_SECONDS
from tests.support import WORKLOADS
from tests.support.processes.live_job import LiveJob
from tools.processes.kubelet import Pods
from tools.processes.operator_process import OperatorProcess
from tools.processes.s3_server import S3Server
from tools.processes.waiting import eventually


def find_saves(pod: Path, pattern: str) -> list[Path]:
    """Search a running pod. Before Python 3.12, `Path.glob` raises if a directory vanishes meanwhile."""
    return [pod / name for name in glob.glob(f"*/automatic-saves/{pattern}", root_dir=pod)]  # noqa: PTH207


@dataclass
class Training:
    job: LiveJob
    pods: Pods
    s3: S3Server
    control: Path

    def get_checkpoint(self, field: str) -> tuple[int, str]:
        checkpoint = self.job.status().get("checkpoints", {}).get(field, {})
        return checkpoint.get("step", 0), checkpoint.get("tier", "")

    async def wait_for(self, field: str, step: int, tier: str) -> None:
        await eventually(f"{field} is {step} in {tier}", lambda: self.get_checkpoint(field) == (step, tier), pause=0.1)

    async def train_until(self, step: int) -> None:
        (self.control / "until").write_text(str(step))
        await self.wait_for("lastCheckpoint", step, "Automatic")

    async def wait_for_replicas(self, step: int) -> None:
        def has_replica(pod: Path) -> bool:
            return bool(find_saves(pod, f"replica-*/{step}.a*"))

        await eventually("the replicas", lambda: all(has_replica(pod.directory) for pod in self.pods.agents.values()))

    def find(self, pattern: str) -> list[Path]:
        return [path for pod in self.control.iterdir() for path in find_saves(pod, pattern)]

    def prefers_automatic_saves(self) -> bool:
        first_pods = (agent for name, agent in self.pods.agents.items() if name.split("-")[-2].isdecimal())
        directories = (agent.scratch / "attempt-1" for agent in first_pods)
        return all(
            (orders := read_instruction(directory, Orders)) and orders.prefers_automatic for directory in directories
        )

    def kill_rank(self) -> None:
        os.kill(next(iter(self.pods.agents.values())).ranks()[0], signal.SIGKILL)

    async def wait_for_resume(self, attempt: int, origin: str) -> None:
        def count() -> int:
            return sum(f"attempt {attempt} trains from {origin}" in pod.log for pod in self.pods.agents.values())

        nodes = self.job.body()["spec"]["nodes"]
        await eventually(f"attempt {attempt} trains from {origin}", lambda: count() == nodes, pause=0.1)

    def list_failures(self, field: str) -> list[Any]:
        return [entry.get(field) for entry in self.job.status()["failureHistory"]]


@asynccontextmanager
async def train(
    operator: OperatorProcess,
    job: LiveJob,
    directory: Path,
    *,
    nodes: int,
    has_store: bool = True,
    is_shared: bool = False,
) -> AsyncIterator[Training]:
    s3 = S3Server(directory / "s3")
    pods = Pods(job, directory, s3.environment() | {MIN_INTERVAL_ENV: "0"}, None)
    pods.has_own_directories = nodes > 1 and not is_shared
    (directory / "until").write_text("0")
    task = asyncio.create_task(pods.run())
    try:
        checkpoint: dict[str, Any] = {"directory": str(directory / "output")}
        if has_store:
            s3.start()
            checkpoint |= {"path": f"s3://{s3.bucket}/run", "s3": {"endpoint": s3.endpoint, "region": "us-east-1"}}
        await operator.start()
        command = [sys.executable, str(WORKLOADS / "automatic_saves.py")]
        job.apply(nodes=nodes, command=command, checkpoint=checkpoint)
        training = Training(job, pods, s3, directory)
        await training.train_until(6)
        if has_store:
            await training.wait_for("lastCommitted", 4, "Store")
        yield training
    finally:
        task.cancel()
        print(pods.log(), job.status())
        pods.stop()
        s3.stop()


async def test_crash_and_lost_pod_lose_no_saved_step(operator: OperatorProcess, job: LiveJob, tmp_path: Path) -> None:
    async with train(operator, job, tmp_path, nodes=2) as training:
        training.kill_rank()
        await training.wait_for_resume(2, "an automatic save of step 6 with ['checkpoint-4']")
        await training.train_until(9)
        await eventually("the resume is judged", lambda: job.status()["resume"]["outcome"] != "Pending", pause=0.1)
        assert job.status()["resume"]["outcome"] == "Loaded"
        assert not training.find("restored"), "the files are deleted once they are loaded"

        await training.wait_for_replicas(9)
        training.pods.lose("tiny-0-0")
        await training.wait_for_resume(3, "an automatic save of step 9 with ['checkpoint-4']")
        assert training.list_failures("tier") == ["Automatic", "Peer"]
        assert training.s3.objects(f"run/{job.namespace}/{job.name}/manifests") == ["4.a1.json"]

        (tmp_path / "until").write_text("20")
        await training.wait_for("lastCommitted", 21, "Store")
        assert training.find("own-*/20.a3")
        (tmp_path / "finish").touch()
        await eventually("the saves are freed after the loop", lambda: not training.find("*/*.a3"))


@pytest.mark.suite("components")
async def test_new_pod_fetches_what_it_does_not_load_only_once_it_trains_or_reads_it(
    operator: OperatorProcess, job: LiveJob, tmp_path: Path
) -> None:
    (tmp_path / "large").touch()
    async with train(operator, job, tmp_path, nodes=2) as training:
        await training.wait_for_replicas(6)
        training.pods.lose("tiny-1-1")
        await training.wait_for_resume(2, "an automatic save of step 6 with ['checkpoint-4']")
        new_pod = list(training.pods.agents.values())[-1]
        own_save = tmp_path / "disk-1/output/checkpoint-4"
        await asyncio.sleep(2 * PING_INTERVAL_SECONDS)  # Each heartbeat offers the save for a replica.
        assert sorted(path.name for path in own_save.iterdir()) == ["rank_0.bin", "rank_1.bin"]
        assert not find_saves(new_pod.directory, "replica-*/*")

        await training.train_until(9)
        await training.wait_for_replicas(9)
        await eventually("the large file has arrived", (own_save / "large_1.bin").exists)
        assert (own_save / "large_1.bin").read_bytes() == b"large" * 2**21

        (tmp_path / "read").touch()
        training.pods.lose("tiny-0-0")
        await training.wait_for_resume(3, "an automatic save of step 9 with ['checkpoint-4']")
        assert len(training.list_failures("reason")) == 2
        assert training.s3.objects(f"run/{job.namespace}/{job.name}/manifests") == ["4.a1.json"], "it is no new save"


@pytest.mark.suite("components")
async def test_automatic_save_outlives_its_pods_and_a_store_outage(
    operator: OperatorProcess, job: LiveJob, tmp_path: Path
) -> None:
    async with train(operator, job, tmp_path, nodes=2) as training:
        # The script's own save of a step that already has an automatic one gets the next number.
        (tmp_path / "until").write_text("20")
        await training.wait_for("lastCommitted", 21, "Store")
        await training.train_until(23)

        # The ranks cannot save for the suspension, so the last automatic save is uploaded.
        training.pods.has_capacity = False
        await training.wait_for_replicas(23)
        training.pods.lose("tiny-0-0")
        await job.wait_for_status("the loss is noticed", attempt=2)
        job.kubectl("patch", "dsj", job.name, "--type=merge", "-p", '{"spec": {"runPolicy": {"suspend": true}}}')
        await job.wait_for_status("the job is suspended", state="Suspended")
        assert training.get_checkpoint("lastCommitted") == (23, "Store")
        training.pods.has_capacity = True
        job.kubectl("patch", "dsj", job.name, "--type=merge", "-p", '{"spec": {"runPolicy": {"suspend": false}}}')
        await training.wait_for_resume(3, "an automatic save of step 23 with ['checkpoint-20', 'checkpoint-4']")

        await training.train_until(26)
        await training.wait_for_replicas(26)
        training.s3.stop()
        training.pods.lose(next(iter(training.pods.agents)))
        await training.wait_for_resume(4, "an automatic save of step 26")
        await eventually(
            "a warning", lambda: "without the script's own last checkpoint" in str(job.status()), pause=0.1
        )


@pytest.mark.suite("components")
async def test_damaged_automatic_save_does_not_fail_the_job(
    operator: OperatorProcess, job: LiveJob, tmp_path: Path
) -> None:
    async with train(operator, job, tmp_path, nodes=1, has_store=False) as training:
        (path,) = training.find("own-0/6.a1/files/*/rank_0.bin")
        path.write_text("7")
        (tmp_path / "until").write_text("0")
        training.kill_rank()
        await training.wait_for_resume(3, "an automatic save of step 5 with ['checkpoint-4']")
        assert training.list_failures("reason") == ["RankKilled", "RestoreFailed"]


@pytest.mark.suite("components")
@pytest.mark.parametrize("nodes", [1, 2])
async def test_drain_in_a_store_outage_hands_the_last_step_to_a_spare_or_peer(
    operator: OperatorProcess, job: LiveJob, tmp_path: Path, nodes: int
) -> None:
    async with train(operator, job, tmp_path, nodes=nodes) as training:
        if nodes == 1:
            job.kubectl("patch", "dsj", job.name, "--type=merge", "-p", '{"spec": {"watchdog": {"spares": 1}}}')
            await job.wait_for_status("the spare is ready", readySpares=1)
        training.s3.stop()
        await training.train_until(22)
        await eventually("the pods know that the store is too slow", training.prefers_automatic_saves, pause=0.1)
        job.kubectl("delete", "pod", "tiny-0-0", "--wait=false")
        await training.wait_for_resume(2, "an automatic save of step 23")


@pytest.mark.suite("components")
async def test_spare_finds_the_checkpoints_on_a_shared_volume(
    operator: OperatorProcess, job: LiveJob, tmp_path: Path
) -> None:
    async with train(operator, job, tmp_path, nodes=2, has_store=False, is_shared=True) as training:
        job.kubectl("patch", "dsj", job.name, "--type=merge", "-p", '{"spec": {"watchdog": {"spares": 1}}}')
        await job.wait_for_status("the spare is ready", readySpares=1)
        (tmp_path / "until").write_text("20")
        await eventually("the script's own save", lambda: training.get_checkpoint("lastCheckpoint")[0] == 21, pause=0.1)
        training.pods.lose("tiny-1-1")
        await training.wait_for_resume(2, "")
        assert "attempt 2 trains from its own save of step 20" in training.pods.agents["tiny-spare-2"].log


@pytest.mark.suite("components")
async def test_drain_hands_the_last_step_to_a_peer_and_uploads_it_too(
    operator: OperatorProcess, job: LiveJob, tmp_path: Path
) -> None:
    async with train(operator, job, tmp_path, nodes=4) as training:
        for attempt, name, step in ((2, "tiny-0-0", 7), (3, "tiny-2-2", 13)):
            await training.train_until(step - 1)
            job.kubectl("delete", "pod", name, "--wait=false")
            await training.wait_for_resume(attempt, f"an automatic save of step {step}")
            await training.wait_for("lastCommitted", step, "Store")
