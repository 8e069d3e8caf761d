"""Runs a script that keeps crashing on a small checkpoint volume, with the real operator and a real agent."""

import asyncio
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.processes.live_job import LiveJob
from tests.support.processes.volumes import small_volume
from tools.processes.kubelet import Pods
from tools.processes.operator_process import OperatorProcess
from tools.processes.waiting import eventually

SCRIPT = """
import os, pathlib, shutil, sys, time
output = pathlib.Path(sys.argv[1])
gate = output.parent  # As an argument, its new files would be stored as results.
step = int(os.environ["CIUIC_RESUME_FROM"].rpartition("-")[2] or 0)
while True:
    if (gate / f"crash-{step}").exists():
        (gate / f"crash-{step}").unlink()
        sys.exit(1)
    if (gate / f"save-{step + 1}").exists():
        step += 1
        (output / f"step-{step}").mkdir(parents=True)
        (output / f"step-{step}/weights").write_bytes(os.urandom(2**20))
        shutil.rmtree(output / f"step-{step - 1}", ignore_errors=True)  # The store mirrors all that the script keeps.
        (output / f"step-{step}/.complete").touch()
    time.sleep(0.1)
"""


@pytest.fixture
def volume(tmp_path: Path) -> Iterator[Path]:
    """Return a file system with space for five and a half checkpoints.

    The job keeps two and uploads a third. Its resumes are not verified, so it also pins two.
    """
    with small_volume(tmp_path / "volume", 5632 * 1024) as path:
        yield path


@pytest.mark.suite("components")
async def test_restarts_do_not_fill_the_volume_and_a_full_one_is_no_crash_loop(
    operator: OperatorProcess, job: LiveJob, volume: Path, tmp_path: Path
) -> None:
    output = str(tmp_path / "output")
    job.apply(
        nodes=1,
        command=[sys.executable, "-c", SCRIPT, output],
        checkpoint={"directory": output, "path": "pvc://small/runs", "keep": {"last": 2}},
    )
    pods = Pods(job, tmp_path, {}, None)
    pods.store_volume = volume
    await operator.start()
    kubelet = asyncio.create_task(pods.run())

    async def wait_for(field: str, step: int) -> None:
        def has_step() -> bool:
            return bool(job.status().get("checkpoints", {}).get(field, {}).get("step") == step)

        await eventually(f"{field} has step {step}", has_step, pause=0.2)

    try:
        for step in range(1, 8):
            if step == 5:
                await eventually("retention", lambda: len(list(volume.rglob("chunks/0/*"))) == 3)
                (volume / "other data").write_bytes(bytes(2 * 2**20))
            (tmp_path / f"save-{step}").touch()
            await wait_for("lastCommitted" if step < 5 else "lastCheckpoint", step)
            (tmp_path / f"crash-{step}").touch()
            await job.wait_for_status("it restarts", state="Running", attempt=step + 1)
        await wait_for("lastCommitted", 4)
        (volume / "other data").unlink()
        await wait_for("lastCommitted", 7)  # The uploads skip to the newest checkpoint.
        await eventually("the usage", lambda: job.status()["checkpoints"].get("stored", {}).get("count") == 3)
        assert 3 * 2**20 < job.status()["checkpoints"]["stored"]["sizeBytes"] < 4 * 2**20
    finally:
        kubelet.cancel()
        pods.stop()
        print(job.status(), pods.log())
