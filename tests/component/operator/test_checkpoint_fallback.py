"""Returns a script to older checkpoints, with a real operator, agent and store, and the plugin."""

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.processes.live_job import LiveJob
from tools.processes.kubelet import Pods
from tools.processes.operator_process import OperatorProcess
from tools.processes.s3_server import S3Server
from tools.processes.waiting import eventually

pytestmark = pytest.mark.suite("components")

SCRIPT = """
import os, pathlib, sys, time
from ciuic import progress, saves

output, control = pathlib.Path(os.environ["CIUIC_CHECKPOINT_DIR"]), pathlib.Path(os.environ["TEST_DIRECTORY"])
found = sorted(int(path.name[5:]) for path in output.glob("step-*"))
step = int((output / f"step-{found[-1]}/state").read_text()) if found else 0
print(f"attempt {os.environ['CIUIC_ATTEMPT']} starts at {step} with {sys.argv[1:]}", flush=True)
if found:
    progress.restored(step)

def save():
    (output / f"step-{step}").mkdir(parents=True, exist_ok=True)
    (output / f"step-{step}/state").write_text("damaged" if (control / f"damage {step}").exists() else str(step))
    (output / f"step-{step}/.complete").touch()
    return output / f"step-{step}"

while True:
    time.sleep(0.02)
    if step < int((control / "until").read_text() or 0):
        step += 1
        progress.step(step)
        if step % 30 == 0 and not (control / "saves only on request").exists():
            save()
        saves.save_if_requested(step, save)
"""


@dataclass
class Script:
    job: LiveJob
    pods: Pods
    s3: S3Server
    control: Path

    async def train_until(self, step: int) -> None:
        def has_arrived() -> bool:
            status = self.job.status()
            committed = status.get("checkpoints", {}).get("lastCommitted", {})
            return (status.get("progress", {}).get("step"), committed.get("step")) == (step, step - step % 30)

        (self.control / "until").write_text(str(step))
        await eventually(f"step {step}", has_arrived, pause=0.1)

    async def wait_for_start(self, text: str) -> None:
        await eventually(text, lambda: text in self.pods.log(), pause=0.1)

    async def run_plugin(self, command: str, *options: str) -> tuple[int | None, str]:
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-m",
            "ciuic_cli",
            command,
            self.job.name,
            "-n",
            self.job.namespace,
            *options,
            env=os.environ
            | self.s3.environment()
            | {"CIUIC_TRUSTED_STORES": self.s3.endpoint}
            | {"KUBECONFIG": str(self.job.api.kubeconfig), "COLUMNS": "200", "PYTHONWARNINGS": "ignore"},
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        output = (await process.communicate())[0].decode()
        print(output)
        return process.returncode, output


@pytest.fixture
async def script(operator: OperatorProcess, job: LiveJob, tmp_path: Path) -> AsyncIterator[Script]:
    s3 = S3Server(tmp_path / "s3")
    s3.start()
    pods = Pods(job, tmp_path, s3.environment(), None)
    pods.has_own_directories = True
    await operator.start()
    kubelet = asyncio.create_task(pods.run())
    (tmp_path / "until").write_text("0")
    (tmp_path / "train.py").write_text(SCRIPT)
    keys = (f"--from-literal={name}={value}" for name, value in s3.environment().items())
    job.kubectl("create", "secret", "generic", "keys", *keys)
    checkpoint = {
        "path": f"s3://{s3.bucket}/runs",
        "s3": {"endpoint": s3.endpoint, "region": "us-east-1"},
        "secretName": "keys",
        "directory": "/output",
        "resumeArgs": ["--step=$(CIUIC_RESUME_STEP)"],
    }
    job.apply(nodes=1, command=[sys.executable, str(tmp_path / "train.py")], checkpoint=checkpoint)
    yield Script(job, pods, s3, tmp_path)
    kubelet.cancel()
    print(job.status(), pods.log())
    pods.stop()
    s3.stop()


@pytest.mark.parametrize("loses_pod", [False, True])
async def test_user_is_told_how_to_leave_a_checkpoint_whose_load_cannot_be_seen(
    script: Script, loses_pod: bool
) -> None:
    (script.control / "damage 90").touch()
    for step in (30, 60, 95):
        await script.train_until(step)
    (script.control / "until").write_text("70")
    if loses_pod:
        script.pods.lose("tiny-0-0")
    else:
        os.kill(script.pods.agents["tiny-0-0"].ranks()[0], signal.SIGKILL)
    await eventually("the third failure", lambda: "Restart 3 of 6" in script.job.status()["message"], pause=0.1)
    await script.job.wait_for_status("the job waits", reason="BackOff")
    assert "If checkpoint 90 is the cause" in (await script.run_plugin("status"))[1]
    assert (await script.run_plugin("restart", "--from-step=60"))[0] == 0
    await script.wait_for_start("starts at 60 with ['--step=60']")


async def test_rehearsal_saves_first_and_a_user_can_move_between_checkpoints(script: Script) -> None:
    for step in (30, 65):
        await script.train_until(step)
    await eventually("requests", lambda: script.job.status()["checkpoints"].get("saves", {}).get("onRequest"))
    await eventually(
        "the preview", lambda: "step-60" in script.job.status()["checkpoints"]["onRestart"].get("path", "")
    )
    shown = (await script.run_plugin("status"))[1]
    assert "--step=60" in shown and "the script must load" in shown
    (script.control / "saves only on request").touch()
    (script.control / "until").write_text(str(10**6))
    code, output = await script.run_plugin("restart", "--rehearse")
    saved = script.job.status()["checkpoints"]["restored"]["step"]
    assert code == 0 and saved > 65 and f"step {saved}" in output
    await script.wait_for_start(f"attempt 2 starts at {saved} with ['--step={saved}']")

    (script.control / "until").write_text("0")
    await eventually("the upload", lambda: script.job.status()["checkpoints"]["lastCommitted"]["step"] == saved)
    code, output = await script.run_plugin("restart", "--from-step=50")
    assert code == 1 and f"choose one of 30, 60, {saved}" in output
    for attempt, step in ((3, 30), (4, saved)):
        assert (await script.run_plugin("restart", f"--from-step={step}"))[0] == 0
        await script.wait_for_start(f"attempt {attempt} starts at {step} with ['--step={step}']")
