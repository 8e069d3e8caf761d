"""The product's main promises, each with a real API server, operator, agents, ranks and S3 server.

`make test` runs the stories that `tests/suites.py` lists. They need no compiler and no privileges, and they wait only
for conditions, so they also pass on a busy host.
"""

import asyncio
import json
import os
import signal
import sys
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from ciuic_api.wire.agent_config import StoreConfig
from ciuic_store.backends.s3 import S3Store
from ciuic_trainer.commands.tokenize import Options, tokenize
from ciuic_trainer.metrics.log import JSON_LOG_DIR
from tests.component.operator.checkpoint_steps import get_committed_step
from tests.support import WORKLOADS
from tests.support.processes.live_job import LiveJob
from tools.process_demo import RANK_VARIABLES
from tools.processes.kubelet import Pods
from tools.processes.minio_server import serve_minio
from tools.processes.operator_process import OperatorProcess
from tools.processes.s3_server import S3Server
from tools.processes.waiting import eventually

BUCKET = "stories"
HELD_STEP = 8


@dataclass
class Story:
    job: LiveJob
    operator: OperatorProcess
    endpoint: str
    directory: Path
    pods: Pods | None = None
    kubelet: asyncio.Task[None] | None = None

    def start(self, script: Path | None = None, variables: dict[str, str] | None = None, **spec: Any) -> Pods:
        """Apply the job and run its pods. Each pod has its own disk, which is lost with it."""
        environment = S3Server.environment() | RANK_VARIABLES | (variables or {})
        self.pods = Pods(self.job, self.directory, environment, script)
        self.pods.has_own_directories = "directory" in spec.get("checkpoint", {})
        store = {"path": f"s3://{BUCKET}/runs", "s3": {"endpoint": self.endpoint, "region": "us-east-1"}}
        self.job.apply(**spec | {"checkpoint": store | spec.get("checkpoint", {})})
        self.kubelet = asyncio.create_task(self.pods.run())
        return self.pods

    async def start_loop(self, nodes: int, saves: tuple[int, ...] = (20,)) -> Pods:
        """Run the summing loop until it waits after step 25, and these saves are in the store."""
        self.set_limit(0)
        command = [sys.executable, str(WORKLOADS / "summing_loop.py")]
        checkpoint = {"directory": "/output", "automaticSaves": {"mode": "Disabled"}}
        pods = self.start(nodes=nodes, command=command, checkpoint=checkpoint)
        for step in saves:
            self.set_limit(step + 5)
            await self.wait_for_step(step + 5)
            await self.wait_for_commit(step)
        return pods

    def set_limit(self, step: int) -> None:
        staged = self.directory / "limit.new"
        staged.write_text(str(step))
        staged.replace(self.directory / "limit")

    async def wait_for_commit(self, step: int) -> None:
        await eventually(f"checkpoint {step} is stored", lambda: get_committed_step(self.job) == step, pause=0.1)

    async def wait_for_step(self, step: int) -> None:
        await eventually(f"step {step}", lambda: step in self.read_numbers("steps-0"))

    async def wait_for_starts(self, count: int) -> None:
        await eventually(f"start {count} of rank 0", lambda: len(self.read_numbers("starts-0")) >= count)

    def read_numbers(self, name: str) -> list[int]:
        path = self.directory / name
        return [int(line) for line in path.read_text().split()] if path.exists() else []

    def set_timeouts(self, timeouts: dict[str, int] | None) -> None:
        patch = json.dumps({"spec": {"watchdog": {"timeouts": timeouts}}})
        self.job.kubectl("patch", "dsj", self.job.name, "--type=merge", "-p", patch)

    async def finish(self) -> dict[str, Any]:
        """Wait until the job is complete, and return its status."""
        await eventually("the job ends", lambda: self.job.status()["state"] in ("Complete", "Failed"), pause=0.1)
        status = self.job.status()
        assert status["state"] == "Complete"
        return status

    async def finish_loop(self, starts: list[int], failures: list[str]) -> None:
        """Let the summing loop end. Check where each attempt has started, why, and that no step was lost."""
        await self.wait_for_starts(len(starts))
        last_step = max(self.read_numbers("steps-0")) + 100
        self.set_limit(last_step)
        (self.directory / "end").touch()
        status = await self.finish()
        assert list_failures(status) == failures
        assert get_committed_step(self.job) == last_step
        for rank in range(self.job.body()["spec"]["nodes"]):
            assert self.read_numbers(f"starts-{rank}") == starts
            assert (self.directory / f"result-{rank}").read_text() == str(sum(range(last_step + 1)))


def list_failures(status: dict[str, Any]) -> list[str]:
    return [failure["reason"] for failure in status["failureHistory"]]


def kill_rank(pods: Pods, pod_name: str) -> None:
    os.kill(pods.agents[pod_name].ranks()[0], signal.SIGKILL)


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with serve_minio(tmp_path_factory.mktemp("s3"), BUCKET) as url:
        yield url


@pytest.fixture
async def story(operator: OperatorProcess, job: LiveJob, endpoint: str, tmp_path: Path) -> AsyncIterator[Story]:
    await operator.start()
    instance = Story(job, operator, endpoint, tmp_path)
    supervisor = asyncio.create_task(operator.supervise())
    yield instance
    supervisor.cancel()
    if instance.pods is not None and instance.kubelet is not None:
        instance.kubelet.cancel()
        instance.pods.stop()
        print(job.status(), instance.pods.log())


async def test_kill(story: Story) -> None:
    pods = await story.start_loop(nodes=2)
    uids = story.job.uids()
    kill_rank(pods, "tiny-1-1")
    await story.wait_for_starts(2)
    assert story.job.uids() == uids, "healthy pods are kept"
    await story.finish_loop(starts=[0, 20], failures=["RankKilled"])


async def test_hang(story: Story) -> None:
    await story.start_loop(nodes=1)
    (story.directory / "hang").touch()
    # The short timeout applies only while the rank hangs, so a busy host cannot cause a second restart.
    story.set_timeouts({"stepSeconds": 5})
    await story.job.wait_for_status("the hang is detected", attempt=2)
    story.set_timeouts(None)
    await story.finish_loop(starts=[0, 20], failures=["Hang"])


async def test_lost_pod(story: Story) -> None:
    pods = await story.start_loop(nodes=2)
    pods.lose("tiny-1-1")
    await story.finish_loop(starts=[0, 20], failures=["PodDeleted"])


async def test_drain(story: Story) -> None:
    await story.start_loop(nodes=1)
    story.set_limit(10**6)
    await story.wait_for_commit(30)
    await story.wait_for_step(35)
    story.job.kubectl("delete", "pod", "tiny-0-0", "--wait=false")
    await story.job.wait_for_status("the pod has stopped", attempt=2)
    story.set_limit(0)
    await story.wait_for_starts(2)
    await story.finish_loop(starts=[0, story.read_numbers("starts-0")[1]], failures=["PodDeleted"])
    steps = story.read_numbers("steps-0")
    assert steps == list(range(1, len(steps) + 1)), "no step is repeated"
    assert story.job.status()["restarts"]["disruption"] == 1


async def test_damaged_save(story: Story, monkeypatch: pytest.MonkeyPatch) -> None:
    pods = await story.start_loop(nodes=1, saves=(10, 20))
    for name, value in S3Server.environment().items():
        monkeypatch.setenv(name, value)
    store = S3Store(StoreConfig(bucket=BUCKET, prefix="runs", endpoint=story.endpoint, path_style=True))
    (chunk,) = store.list(f"runs/{story.job.namespace}/tiny/chunks/0/20.")
    store.put(chunk.key, store.get(chunk.key)[0].replace(b"sum 210", b"sum 999"))
    pods.lose("tiny-0-0")
    await story.finish_loop(starts=[0, 10], failures=["PodDeleted", "RestoreFailed"])


async def test_operator_restart(story: Story) -> None:
    pods = await story.start_loop(nodes=2)
    uids = story.job.uids()
    await story.operator.kill()
    story.set_limit(35)
    await story.wait_for_commit(30)
    assert story.job.uids() == uids and story.read_numbers("starts-0") == [0], (
        "training does not depend on the operator"
    )
    await story.operator.kill()
    kill_rank(pods, "tiny-0-0")
    await story.finish_loop(starts=[0, 30], failures=["RankKilled"])


async def test_zero3_resume(story: Story) -> None:
    text = story.directory / "text"
    text.write_text("".join(f"The square of {number} is {number**2}.\n" for number in range(4000)))
    tokenize([text], story.directory / "tokens", Options(held_out_every=10, document_lines=20))
    log = story.directory / "logs/rank-00000.jsonl"

    def read_losses(attempt: int) -> dict[int, str]:
        lines = log.read_text().split("\n")[:-1] if log.exists() else []
        steps = [record for record in map(json.loads, lines) if record["kind"] == "step"]
        return {record["step"]: record["loss"] for record in steps if record["attempt"] == attempt}

    training = {
        "steps": 10,
        "data": {"path": str(story.directory / "tokens")},
        "eval": {"everySteps": 0},
        "snapshots": {"everySteps": 4},
        "checkpointEverySteps": 4,
    }
    variables = {JSON_LOG_DIR: str(log.parent), "HELD_STEP": str(HELD_STEP)}
    pods = story.start(WORKLOADS / "held_builtin_trainer.py", variables, training=training)
    await eventually("the ranks are held", lambda: HELD_STEP - 1 in read_losses(1))
    await story.wait_for_commit(4)
    kill_rank(pods, "tiny-1-1")
    assert list_failures(await story.finish()) == ["RankKilled"]
    assert list(read_losses(2)) == list(range(5, 11))
    for step in range(5, HELD_STEP):
        assert read_losses(2)[step] == read_losses(1)[step]


async def test_trainer_resume(story: Story) -> None:
    losses = story.directory / "losses"
    losses.touch()
    script = WORKLOADS / "held_hf_trainer.py"
    command = [sys.executable, str(script), str(story.directory / "output"), str(losses), str(HELD_STEP)]
    pods = story.start(nodes=1, command=command, checkpoint={"automaticSaves": {"mode": "Disabled"}})
    await eventually("the rank is held", lambda: losses.read_text().count("\n") == HELD_STEP - 1)
    await story.wait_for_commit(4)
    kill_rank(pods, "tiny-0-0")
    status = await story.finish()
    assert list_failures(status) == ["RankKilled"] and status["resume"]["outcome"] == "Verified"
    lines = losses.read_text().splitlines()
    assert [int(line.split()[0]) for line in lines] == [*range(1, HELD_STEP), *range(5, 11)]
    assert lines[4:7] == lines[7:10], "the repeated steps have the same losses"
