"""Scripts that cannot succeed, with the real operator and a real agent."""

import asyncio
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from tests.component.operator.launches import Launch, launch
from tools.processes.waiting import eventually

__all__ = ["launch"]
pytestmark = pytest.mark.suite("components")

REJECTS_RESUME = """
import os, pathlib, sys, time
if "--load" in sys.argv:
    print("ERROR: --load is not allowed")
    sys.exit()
print("worker", os.getpid())
save = pathlib.Path(sys.argv[1], "step-40")
save.mkdir()
(save / "state.bin").write_text("40")
(save / ".complete").touch()
time.sleep(600)
"""


async def test_typo_fails_the_job_the_second_time(launch: Launch, tmp_path: Path) -> None:
    (tmp_path / "worker.py").write_text("print('loading')\nmodle.train()")
    status = await launch.run("python", launch.worker, nodes=1, ranksPerNode=1, watchdog={"restarts": {"max": 6}})
    assert (status["reason"], status["restarts"]["total"]) == ("CrashLoop", 1)
    assert "NameError: name 'modle'" in status["message"]
    assert "loading" in status["failureHistory"][-1]["output"]


async def test_missing_program_is_not_retried(launch: Launch) -> None:
    status = await launch.run("no-such-program", nodes=1, ranksPerNode=1, watchdog={})
    assert (status["state"], status["attempt"]) == ("Failed", 1)
    assert "no-such-program" in status["problem"]["cause"] and "or install it" in status["problem"]["remedy"]


@pytest.mark.parametrize("limit", [1, 2])
async def test_limit_bounds_a_script_without_steps(launch: Launch, tmp_path: Path, limit: int) -> None:
    (tmp_path / "worker.py").write_text("import time\ntime.sleep(2)\nraise ValueError('bad record')")
    status = await launch.run("python", launch.worker, nodes=1, ranksPerNode=1, watchdog={"restarts": {"max": limit}})
    assert (status["reason"], status["restarts"]["total"]) == ("RestartLimitExceeded", limit)


async def test_waiting_job_has_no_pods_and_still_shows_its_error(launch: Launch, tmp_path: Path) -> None:
    (tmp_path / "worker.py").write_text("print('loading the data')\nfrom json import a_renamed_function")
    job = launch.job
    job.apply(command=["python", launch.worker], nodes=1, ranksPerNode=1, watchdog={"restarts": {"max": 4}})

    async def run_plugin(command: str) -> str:
        arguments = [sys.executable, "-m", "ciuic_cli", command, job.name, "-n", job.namespace]
        environment = os.environ | {"KUBECONFIG": str(job.api.kubeconfig), "COLUMNS": "200"}
        output = await asyncio.to_thread(subprocess.check_output, arguments, env=environment)
        return output.decode()

    async def check_error(command: str) -> None:
        shown = await run_plugin(command)
        assert "loading the data" in shown and "ImportError: cannot import name" in shown

    def is_released(restart: int) -> bool:
        return f"Restart {restart} of 4" in job.status().get("message", "") and not job.pods()

    await eventually("the first release", lambda: is_released(3), pause=0.2)
    await run_plugin("restart")
    await eventually("the second release", lambda: is_released(4), pause=0.2)
    await check_error("status")
    await check_error("logs")
    await run_plugin("restart")
    await job.wait_for_status("the job fails", reason="RestartLimitExceeded")
    await check_error("status")
    await check_error("logs")


async def test_restart_that_exits_without_training_warns(launch: Launch, tmp_path: Path) -> None:
    (tmp_path / "worker.py").write_text(REJECTS_RESUME)
    directory = tmp_path / "out"
    job = launch.job
    directory.mkdir()
    checkpoint = {"directory": str(directory), "resumeArgs": ["--load", "$(CIUIC_RESUME_FROM)"]}
    job.apply(command=["python", launch.worker, str(directory)], nodes=1, ranksPerNode=1, checkpoint=checkpoint)
    await eventually("a checkpoint", lambda: "lastCheckpoint" in job.status().get("checkpoints", {}), pause=0.2)
    await eventually("the process ID", lambda: bool(launch.list_output("worker")))
    os.kill(int(launch.list_output("worker")[0]), signal.SIGKILL)
    status = await job.wait_for_status("the job completes", state="Complete")
    assert "ExitedWithoutTraining" in [warning["reason"] for warning in status["warnings"]]
