"""Tests with a real operator and agents that a resumed script draws what it drew at its first start."""

import asyncio
import json
import sys

import pytest

from tests.support import WORKLOADS
from tools.processes.kubelet import Pods
from tools.processes.waiting import eventually

pytestmark = pytest.mark.suite("components")

SCRIPT = WORKLOADS / "random_draws.py"


@pytest.fixture
async def run(operator, job, tmp_path):
    pods = Pods(job, tmp_path, {}, None)
    await operator.start()
    kubelet = asyncio.create_task(pods.run())

    async def crash(command, attempts, **spec):
        """Crash attempt 1 before a save and later ones after one, and return the draws of each attempt and rank."""
        checkpoint = {"directory": str(tmp_path / "output"), "automaticSaves": {"mode": "Disabled"}}
        job.apply(command=command, checkpoint=checkpoint, **spec)
        for attempt in range(2, attempts + 1):
            (tmp_path / f"end-{attempt - 1}").touch()
            await eventually(
                f"the save of attempt {attempt}",
                lambda attempt=attempt: f"found checkpoint {2 * (attempt - 1)}.a{attempt}" in pods.log(),
            )
        files = [sorted(tmp_path.glob(f"draws-{attempt}-*")) for attempt in range(1, attempts + 1)]
        return [[json.loads(file.read_text()) for file in ranks] for ranks in files]

    yield crash
    kubelet.cancel()
    pods.stop()
    print(job.status(), pods.log())


def list_reasons(job):
    return [warning["reason"] for warning in job.status().get("warnings", ())]


async def test_each_rank_repeats_its_draws_and_all_have_one_hash_seed(run, job):
    command = [sys.executable, str(SCRIPT)]
    unsaved, saved, *resumed = await run(command, 4, nodes=2, ranksPerNode=2, hook={"prefork": "Enabled"})
    assert resumed == [saved, saved]
    assert [len(set(values)) for values in zip(*unsaved, *saved, strict=True)] == [8, 8, 1]
    assert "ResumeInexact" not in list_reasons(job)
    assert [entry["start"]["kind"] for entry in job.status()["failureHistory"]] == ["Warm", "Cold", "Warm"]


async def test_resume_with_another_seed_and_unknown_data_is_inexact(run, job):
    start = f"{sys.executable} {SCRIPT}"
    _, (saved,), (resumed,) = await run(["bash", "-c", f"{start} --prepare && {start} $RANDOM$RANDOM"], 3, nodes=1)
    assert resumed[:2] != saved[:2]
    await eventually("the warning", lambda: "ResumeInexact" in list_reasons(job))
