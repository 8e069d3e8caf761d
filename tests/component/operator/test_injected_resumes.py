"""Runs scripts that must not be resumed, with a real operator, agent and S3 server. Each crashes once."""

import asyncio
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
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

Run = Callable[..., Awaitable[tuple[dict[str, Any], list[str]]]]


@pytest.fixture
async def run(operator: OperatorProcess, job: LiveJob, tmp_path: Path) -> AsyncIterator[Run]:
    s3 = S3Server(tmp_path / "s3")
    s3.start()
    pods = Pods(job, tmp_path, s3.environment(), None)
    await operator.start()
    kubelet = asyncio.create_task(pods.run())

    async def complete(case: str, *, has_store: bool = True) -> tuple[dict[str, Any], list[str]]:
        """Return the final status, and the checkpoints that are both pinned and in the store."""
        checkpoint: dict[str, Any] = {"directory": str(tmp_path / "output"), "automaticSaves": {"mode": "Disabled"}}
        if has_store:
            store = {"endpoint": s3.endpoint, "region": "us-east-1"}
            checkpoint |= {"path": f"s3://{s3.bucket}/runs", "s3": store, "keep": {"last": 2}}
        command = [sys.executable, str(WORKLOADS / "unresumable.py"), case]
        job.apply(nodes=1, command=command, checkpoint=checkpoint)
        for attempt in range(2, 8):  # Each start has its own deadline.
            await eventually(
                f"attempt {attempt} or the end",
                lambda attempt=attempt: job.status().get("attempt", 0) >= attempt or "completionTime" in job.status(),  # type: ignore[misc]
                pause=0.5,
            )
        status = await job.wait_for_status("the job completes", state="Complete")
        pins, manifests = (
            {".".join(name.split(".")[:2]) for name in s3.objects(f"runs/{job.namespace}/{job.name}/{directory}")}
            for directory in ("pins", "manifests")
        )
        return status, sorted(pins & manifests)

    yield complete
    kubelet.cancel()
    pods.stop()
    s3.stop()
    print(job.status(), pods.log())


def list_warnings(status: dict[str, Any]) -> dict[str, str]:
    return {warning["reason"]: warning["cause"] for warning in status.get("warnings", ())}


def list_moved_directories(base: Path) -> list[Path]:
    return list(base.glob(".ciuic-output/*/moved"))


async def test_trainer_that_cannot_load_its_checkpoints_completes(run: Run, tmp_path: Path) -> None:
    status, pinned = await run("partial-save")
    assert [entry["reason"] for entry in status["failureHistory"]] == ["RankKilled", *["LoadFailed"] * 3]
    assert "AttributeError" in list_warnings(status)["ResumeAbandoned"]
    assert pinned == ["4.a1", "8.a1"]
    assert (tmp_path / "result").read_text() == "12 steps"


async def test_trainer_that_loses_a_tensor_never_trains_on_from_it(run: Run, tmp_path: Path) -> None:
    status, pinned = await run("missing-tensor")
    assert [entry["reason"] for entry in status["failureHistory"]] == ["RankKilled", *["LoadFailed"] * 3]
    assert (
        "initial values instead of the saved ones: module.encoder.weight." in list_warnings(status)["ResumeAbandoned"]
    )
    assert pinned == ["4.a1", "8.a1"]
    assert (tmp_path / "result").read_text() == "12 steps"


async def test_trainer_that_saves_no_optimizer_starts_again(run: Run, tmp_path: Path) -> None:
    status, pinned = await run("only-model")
    assert (status["attempt"], pinned) == (2, ["8.a1"])
    assert "save_only_model" in list_warnings(status)["ResumeUnverified"]
    assert (tmp_path / "result").read_text() == "12 steps"


async def test_folds_in_one_directory_never_load_each_other(run: Run, tmp_path: Path) -> None:
    status, _ = await run("folds")
    assert status["attempt"] == 2 and "the same output directory" in list_warnings(status)["ResumeUnverified"]
    assert (tmp_path / "result").read_text() == "24 steps"


async def test_newest_abandoned_checkpoint_stays_on_the_volume_until_completion(run: Run, tmp_path: Path) -> None:
    """The older one is left in place, where the script saves over it as it would in a plain Job."""
    await run("own-framework", has_store=False)
    assert (tmp_path / "moved").read_text() == "step 8 of attempt 1"
    assert not list_moved_directories(tmp_path)
