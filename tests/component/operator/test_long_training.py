"""Faults during 2,000 steps must not change the training result.

The test uses real ranks, agents, operator and S3 server.
"""

import asyncio
import json
import os
import pydoc_data.topics
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from ciuic_trainer.commands.tokenize import Options, tokenize
from tests.component.operator.checkpoint_steps import RANK, newest
from tests.support.fakes.overloaded_s3 import overloaded
from tests.support.processes.live_job import LiveJob
from tools.processes.api_server import ApiServer
from tools.processes.kubelet import Pods
from tools.processes.operator_process import OperatorProcess
from tools.processes.s3_server import S3Server
from tools.processes.waiting import eventually

STEPS = 2000
SEEDS = (1, 2, 3, 4, 5)
POISONED_SAMPLE = 77
OUTAGE_SECONDS = 60.0
RUN_SECONDS = 1800.0


class Run:
    """This runs one training job with its own pods and S3 server."""

    def __init__(self, job: LiveJob, data: Path, directory: Path, seed: int, environment: dict[str, str]) -> None:
        directory.mkdir()
        self.s3 = S3Server(directory / "s3")
        self.s3.start()
        self._job = job
        own = {
            "OMP_NUM_THREADS": "1",
        }
        self.pods = Pods(job, directory, self.s3.environment() | own | environment, RANK)
        store = {"endpoint": self.s3.endpoint, "region": "us-east-1", "pathStyle": True}
        self._spec = {
            "training": {
                "steps": STEPS,
                "seed": seed,
                "trackers": ["JsonStdout"],
                "data": {"path": str(data)},
                "model": {"preset": "Tiny", "config": {"num_hidden_layers": 2}},
                "sequenceLength": 32,
                "accumulation": {"steps": 1},
                "eval": {"everySteps": STEPS},
                "checkpointEverySteps": 50,
                "snapshots": {"everySteps": 10},
            },
            "checkpoint": {
                "path": f"s3://{self.s3.bucket}/run",
                "secretName": "s3",
                "s3": store,
            },
            "watchdog": {"restarts": {"max": 20}},
        }

    async def start(self) -> None:
        self._job.apply(**self._spec)
        await self._job.wait_for_pods("tiny-0-0", "tiny-1-1")
        self.pods.start()

    async def reaches(self, step: int) -> None:
        await eventually(f"step {step}", lambda: max(self.losses(), default=0) >= step, RUN_SECONDS, pause=0.2)

    async def ends(self) -> float:
        """Wait for the job to complete and return its evaluation loss."""
        status = await self._job.wait_for_status("it completes", RUN_SECONDS, state="Complete")
        assert status["progress"]["step"] == STEPS
        return float(status["progress"]["evalLoss"])

    def records(self, kind: str) -> list[dict[str, Any]]:
        lines = self.pods.agents["tiny-0-0"].log.splitlines() if self.pods.agents else []
        return [
            record for line in lines if f'"kind": "{kind}"' in line for record in (json.loads(line[line.index("{") :]),)
        ]

    def losses(self) -> dict[int, float]:
        """Return the loss of each step from the latest attempt that ran it."""
        return {record["step"]: record["loss"] for record in self.records("step")}

    def verdicts(self) -> set[tuple[int, str]]:
        """Return the step and verdict of each triggered training guard."""
        return {(record["step"], record["verdict"]) for record in self.records("guard")}

    def quarantined(self) -> list[int]:
        """Return the steps of the checkpoints that were quarantined as unreadable."""
        return [checkpoint["step"] for checkpoint in self._job.status().get("internal", {}).get("quarantined", [])]

    def kill_rank(self) -> None:
        """Kill the rank in slot 1."""
        for pid in self.pods.agents["tiny-1-1"].ranks():
            os.kill(pid, signal.SIGKILL)

    def stop(self) -> None:
        self.pods.stop()
        self.s3.stop()


NewRun = Callable[..., Run]


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("data")
    (directory / "manual.txt").write_text("\n".join(pydoc_data.topics.topics.values()))
    tokenize([directory / "manual.txt"], directory / "tokens", Options(held_out_every=10))
    return directory / "tokens"


@pytest.fixture
def new_run(api: ApiServer, data: Path, tmp_path: Path) -> Iterator[NewRun]:
    with ExitStack() as ends:

        def make(name: str, seed: int, **environment: str) -> Run:
            namespace = f"long-{name}-{os.getpid()}"
            api.create_namespace(namespace)
            run = Run(LiveJob(api, namespace), data, tmp_path / name, seed, environment)
            ends.callback(run.stop)
            return run

        yield make


@pytest.mark.suite("soak")
@pytest.mark.timeout(7200)
async def test_faults_do_not_change_the_training_result(operator: OperatorProcess, new_run: NewRun, data: Path) -> None:
    await operator.start()
    supervisor = asyncio.create_task(operator.supervise())
    clean: dict[int, tuple[float, dict[int, float]]] = {}
    ordinary: dict[int, set[tuple[int, str]]] = {}
    """These guards triggered in fault-free runs, because some seeds have a loss spike on some CPUs."""
    for seed in SEEDS:
        run = new_run(f"clean-{seed}", seed)
        await run.start()
        clean[seed] = (await run.ends(), run.losses())
        ordinary[seed] = run.verdicts()
        run.stop()
        print(f"seed {seed}: held-out loss {clean[seed][0]}", flush=True)
    seed = sorted(SEEDS, key=lambda candidate: clean[candidate][0])[len(SEEDS) // 2]

    killed = new_run("killed", seed)
    await killed.start()
    for step in (300, 1200):
        await killed.reaches(step)
        killed.kill_rank()
    assert (await killed.ends(), killed.losses()) == clean[seed]
    killed.stop()

    run = new_run("faulty", seed, POISONED_SAMPLE=str(POISONED_SAMPLE), POISONED_DATA=str(data))
    await run.start()
    await run.reaches(200)
    run.kill_rank()
    await run.reaches(500)
    await eventually("that checkpoint is in S3", lambda: newest(run.s3)[0] >= 500)  # Avoid a race with its upload.
    damaged = damage_newest(run.s3)
    run.pods.lose_memory()
    await run.reaches(700)
    run.s3.stop()
    with overloaded(run.s3.port):
        began = time.monotonic()
        await run.reaches(900)
        run.kill_rank()
        await asyncio.sleep(OUTAGE_SECONDS - (time.monotonic() - began))
    run.s3.start()
    loss = await run.ends()
    print(f"with faults: held-out loss {loss}", flush=True)
    assert sorted(run.losses()) == list(range(1, STEPS + 1))
    assert {verdict for _, verdict in run.verdicts() - ordinary[seed]} == {"LossNotFinite"}
    assert damaged in run.quarantined()
    losses = [eval_loss for eval_loss, _ in clean.values()]
    assert min(losses) <= loss <= max(losses)
    supervisor.cancel()


def damage_newest(s3: S3Server) -> int:
    """Corrupt one byte of the newest checkpoint and return its step."""
    step, manifest = newest(s3)
    shard = manifest.parents[1] / "steps" / manifest.stem / "rank-00001"
    content = bytearray(shard.read_bytes())
    content[len(content) // 2] ^= 1
    shard.write_bytes(content)
    return step
