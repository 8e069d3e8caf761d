"""Runs scripts whose weights become NaN at step 51, with a real operator, agent and S3 server."""

import asyncio
import sys
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.support import WORKLOADS
from tests.support.processes.live_job import LiveJob
from tools.processes.kubelet import Pods
from tools.processes.operator_process import OperatorProcess
from tools.processes.s3_server import S3Server
from tools.processes.waiting import eventually

pytestmark = pytest.mark.suite("components")

NAMED = "The last finite checkpoint is at step 40."


@dataclass
class Run:
    job: LiveJob
    s3: S3Server
    directory: Path

    async def apply(self, loop: str, steps: int, **watchdog: str) -> None:
        store = {"endpoint": self.s3.endpoint, "region": "us-east-1"}
        checkpoint = {"path": f"s3://{self.s3.bucket}/runs", "s3": store, "keep": {"last": 2}}
        if loop == "plain":
            checkpoint |= {"directory": str(self.directory / "output"), "pattern": "step-*.pt"}
        command = [sys.executable, str(WORKLOADS / "diverging.py"), loop, str(steps)]
        self.job.apply(nodes=1, command=command, checkpoint=checkpoint, watchdog=watchdog)
        await eventually("checkpoint 40", lambda: 40 in self.list_steps("manifests"), pause=0.5)
        (self.directory / "saved").touch()

    def list_steps(self, kind: str) -> list[int]:
        names = self.s3.objects(f"runs/{self.job.namespace}/{self.job.name}/{kind}")
        return sorted({int(name.partition(".")[0]) for name in names})


@pytest.fixture
async def run(operator: OperatorProcess, job: LiveJob, tmp_path: Path) -> AsyncIterator[Run]:
    s3 = S3Server(tmp_path / "s3")
    s3.start()
    pods = Pods(job, tmp_path, s3.environment(), None)
    await operator.start()
    kubelet = asyncio.create_task(pods.run())
    yield Run(job, s3, tmp_path)
    kubelet.cancel()
    pods.stop()
    s3.stop()
    print(job.status(), pods.log())


def list_warnings(status: dict[str, Any]) -> dict[str, str]:
    return {warning["reason"]: warning["cause"] for warning in status.get("warnings", ())}


async def test_trainer_that_ends_with_nan_weights_fails_with_its_last_finite_checkpoint(run: Run) -> None:
    await run.apply("trainer", 70)
    status = await run.job.wait_for_status("the job fails", state="Failed")
    assert status["reason"] == "Diverged" and NAMED in status["message"]
    assert NAMED in list_warnings(status)["Diverged"]
    await eventually("the pin", lambda: 40 in run.list_steps("pins"))


async def test_trainer_that_may_continue_shows_nan_and_keeps_its_last_finite_checkpoint(run: Run) -> None:
    await run.apply("trainer", 140, onDivergence="Warn")
    status = await run.job.wait_for_status("the job completes", state="Complete")
    assert status["progress"]["loss"] == "nan" and NAMED in list_warnings(status)["Diverged"]
    await eventually("retention", lambda: 60 not in run.list_steps("manifests"))
    assert 40 in run.list_steps("pins") and 40 in run.list_steps("manifests")


async def test_plain_loop_rolls_back_once_and_continues_after_a_correction(run: Run) -> None:
    await run.apply("plain", 10_000, onDivergence="RollBack")
    status = await run.job.wait_for_status("the job fails", state="Failed")
    assert [entry["reason"] for entry in status["failureHistory"]] == ["RolledBack", "Diverged"]
    assert NAMED in status["message"]

    (run.directory / "corrected").touch()
    await run.apply("plain", 80)
    run.job.kubectl("annotate", "dsj", run.job.name, "ciuic.io/restarted-at=now")
    status = await run.job.wait_for_status("the job completes", state="Complete")
    assert (run.directory / "starts").read_text().split() == ["0", "40", "40"]
    assert "Diverged" not in list_warnings(status)


async def test_kill_does_not_let_a_plain_loop_complete_with_nan_weights(run: Run) -> None:
    (run.directory / "preempted").touch()
    await run.apply("plain", 70)
    await eventually("the checkpoint with NaN weights", lambda: 60 in run.list_steps("manifests"), pause=0.5)
    (run.directory / "kill").touch()
    status = await run.job.wait_for_status("the job fails", state="Failed")
    assert [entry["reason"] for entry in status["failureHistory"]] == ["RankKilled", "Diverged"]
    assert (run.directory / "starts").read_text().split() == ["0", "40"]
