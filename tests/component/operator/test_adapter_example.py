"""Runs the example of the adapter guide with the real operator, a real agent and a real store."""

import asyncio
import sys
from pathlib import Path

import pytest

from tests.support.adapter_example import EXAMPLE, install_example
from tests.support.processes.live_job import LiveJob
from tools.processes.kubelet import Pods
from tools.processes.operator_process import OperatorProcess
from tools.processes.s3_server import S3Server
from tools.processes.waiting import eventually

PAUSE = """
import os, time, minitrain
load = minitrain.Trainer.load
def check_pointer(trainer, path):
    assert (trainer.directory / "latest").read_text() == "step-20.json", "the claimed file was not restored"
    load(trainer, path)
minitrain.Trainer.load = check_pointer
step = minitrain.Trainer.train_step
def pause(trainer):
    time.sleep(600 * (trainer.step == 25 and os.environ["CIUIC_ATTEMPT"] == "1"))
    step(trainer)
minitrain.Trainer.train_step = pause
"""


@pytest.mark.suite("components")
async def test_example_resumes_in_a_new_pod(operator: OperatorProcess, job: LiveJob, tmp_path: Path) -> None:
    s3 = S3Server(tmp_path / "s3")
    output = tmp_path / "output"
    s3.start()
    pods = Pods(job, tmp_path, s3.environment() | {"PYTHONPATH": str(install_example(tmp_path))}, None)
    await operator.start()
    kubelet = asyncio.create_task(pods.run())
    try:
        (tmp_path / "train.py").write_text(PAUSE + EXAMPLE["train.py"].replace('"output"', repr(str(output))))
        store = {"path": f"s3://{s3.bucket}/runs", "s3": {"endpoint": s3.endpoint, "region": "us-east-1"}}
        command = [sys.executable, str(tmp_path / "train.py")]
        job.apply(nodes=1, command=command, checkpoint=store, hook={"disabledAdapters": ["torch", "lightening"]})
        await eventually(
            "step 20 is stored", lambda: job.status().get("checkpoints", {}).get("lastCommitted", {}).get("step") == 20
        )
        warnings = {warning["reason"]: warning["cause"] for warning in job.status()["warnings"]}
        assert "names lightening, but there is no such adapter" in warnings["SpecIgnored"]

        (name,) = pods.agents
        pods.lose(name)
        output.rename(tmp_path / "lost")
        status = await job.wait_for_status("the job completes", state="Complete")
        assert status["checkpoints"]["restored"] == {"step": 20, "attempt": 1}
        await eventually("the script has resumed", lambda: "training from step 20" in pods.log())
        assert (output / "latest").read_text() == "step-40.json"
        states = {adapter["name"]: adapter["state"] for adapter in status["adapters"]}
        assert states == {"minitrain": "Active", "torch": "Disabled", "lightening": "Unknown"}
    finally:
        kubelet.cancel()
        pods.stop()
        s3.stop()
        print(job.status(), pods.log())
