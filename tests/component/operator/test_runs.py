"""Resubmits and restarts a script with the real operator, a real agent and a real store."""

import asyncio
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from deepseekjob.cluster.location import RunLocation
from tests.support.cli_apps import app
from tests.support.cluster.commands import bind_command
from tests.support.processes.live_job import LiveJob
from tools.processes.kubelet import Pods
from tools.processes.operator_process import CA_SECRET, RELEASE_NAMESPACE, OperatorProcess
from tools.processes.s3_server import S3Server
from tools.processes.waiting import eventually

SCRIPT = """
import os, pathlib, sys, time
from ciuic import progress

output, first = pathlib.Path(os.environ["CIUIC_CHECKPOINT_DIR"]), 0
if "--resume" in sys.argv:
    assert pathlib.Path(sys.argv[-1], "weights").read_text() == "attempt 1"
    first = 5
    progress.restored(first)
elif os.environ["CIUIC_RESUME_FROM"] and "--pause" in sys.argv:
    progress.step(1)  # Without PyTorch, only its steps show that it has started again.
else:
    progress.step(5)
    (output / "step-5").mkdir(parents=True, exist_ok=True)
    (output / "step-5/weights").write_text("attempt " + os.environ["CIUIC_ATTEMPT"])
    (output / "step-5/DONE").touch()
while "--pause" in sys.argv and not first:
    time.sleep(1)
"""
RESUME_ARGS = ["--resume", "$(CIUIC_RESUME_FROM)"]


@dataclass
class Experiment:
    job: LiveJob
    pods: Pods
    s3: S3Server
    directory: Path

    def apply(self, *args: str, has_store: bool = True, **checkpoint: Any) -> None:
        checkpoint |= {"directory": str(self.directory / "output"), "completionMarker": "DONE"}
        if has_store:
            store = {"endpoint": self.s3.endpoint, "region": "us-east-1"}
            checkpoint |= {"path": f"s3://{self.s3.bucket}/runs", "s3": store}
        self.job.apply(nodes=1, command=[sys.executable, "-c", SCRIPT], args=list(args), checkpoint=checkpoint)

    def delete(self) -> None:
        """Delete the job with its pods and their disks. The API server runs without a garbage collector."""
        self.job.kubectl("delete", "dsj", self.job.name)
        for name in list(self.pods.agents):
            self.pods.lose(name)
        shutil.rmtree(self.directory / "output")


@pytest.fixture
async def experiment(operator: OperatorProcess, job: LiveJob, tmp_path: Path) -> AsyncIterator[Experiment]:
    s3 = S3Server(tmp_path / "s3")
    s3.start()
    pods = Pods(job, tmp_path, s3.environment(), None)
    await operator.start()
    kubelet = asyncio.create_task(pods.run())
    yield Experiment(job, pods, s3, tmp_path)
    kubelet.cancel()
    pods.stop()
    s3.stop()
    print(job.status(), pods.log())


@pytest.mark.suite("components")
async def test_unfinished_run_is_continued_as_advised_after_the_new_run_has_saved(
    experiment: Experiment, monkeypatch: pytest.MonkeyPatch
) -> None:
    job = experiment.job
    s3 = experiment.s3

    async def submit_and_save() -> None:
        experiment.apply("--pause", resumeArgs=RESUME_ARGS)
        await eventually("a stored checkpoint", lambda: job.status().get("checkpoints", {}).get("lastCommitted"))

    def run_without_pod(_cluster: object, run: RunLocation, program: Any, arguments: Any, _print: object) -> int:
        command = [sys.executable, "-m", "ciuic_store", program[-1], run.uri, *arguments, f"--endpoint={s3.endpoint}"]
        return subprocess.call(command, env=os.environ | s3.environment())

    await submit_and_save()
    experiment.delete()
    await submit_and_save()
    assert "restored" not in job.status()["checkpoints"]
    (remedy,) = (warning["remedy"] for warning in job.status()["warnings"] if warning["reason"] == "RunNotContinued")
    fork, setting = re.findall("`([^`]*)`", remedy)
    monkeypatch.setattr("ciuic_cli.commands.checkpoints.run_in_pod", run_without_pod)
    result = CliRunner().invoke(app, [*fork.split()[2:], f"--kubeconfig={job.api.kubeconfig}"])
    assert result.exit_code == 0, result
    experiment.delete()
    experiment.apply(resumeArgs=RESUME_ARGS, run=setting.removeprefix("checkpoint.run: "))
    status = await job.wait_for_status("it completes", state="Complete")
    assert status["checkpoints"]["restored"] == {"step": 5, "attempt": 1}


NIGHTLY = """
import os, pathlib, sys, time
from ciuic import progress

output, restored = pathlib.Path(os.environ["CIUIC_CHECKPOINT_DIR"]), os.environ["CIUIC_RESUME_FROM"]
day, behavior = pathlib.Path(sys.argv[1]).read_text().split()
print("started on", day, flush=True)
time.sleep(600 * (behavior == "hangs"))
if restored:
    weights = pathlib.Path(restored, "weights").read_text()
    progress.restored(5)
else:
    weights = day
    progress.step(5)
    (output / "step-5").mkdir(parents=True, exist_ok=True)
    (output / "step-5/weights").write_text(weights)
    (output / "step-5/DONE").touch()
while "completes" not in pathlib.Path(sys.argv[1]).read_text():
    time.sleep(0.1)
(output / "model.txt").write_text(weights)
"""


@pytest.mark.suite("components")
async def test_completed_run_is_kept_and_only_a_named_one_continues(experiment: Experiment) -> None:
    job = experiment.job
    s3 = experiment.s3
    data = experiment.directory / "data"
    store = {"path": f"s3://{s3.bucket}/runs", "s3": {"endpoint": s3.endpoint, "region": "us-east-1"}}
    settings = store | {"directory": str(experiment.directory / "output"), "completionMarker": "DONE"}

    def submit(text: str, **checkpoint: str) -> None:
        data.write_text(text)
        job.apply(nodes=1, command=[sys.executable, "-c", NIGHTLY, str(data)], checkpoint=settings | checkpoint)

    async def complete() -> dict[str, Any]:
        status = await job.wait_for_status("the job completes", state="Complete")
        await eventually(
            "the agent exits", lambda: [pod["status"]["phase"] for pod in job.pods().values()] == ["Succeeded"]
        )
        experiment.delete()
        return status

    def run_plugin(*arguments: str) -> str:
        options = ("--store", str(store["path"]), "--store-endpoint", s3.endpoint, "--store-secret", "keys")
        return bind_command(sys.executable, job.api.kubeconfig)(
            "-m", "ciuic_cli", *arguments, "-n", job.namespace, *options
        ).stdout

    def download_model(*options: str) -> str:
        directory = Path(tempfile.mkdtemp(dir=experiment.directory))
        run_plugin("download", job.name, str(directory), *options)
        return (directory / "model.txt").read_text()

    keys = (f"--from-literal={name}={value}" for name, value in s3.environment().items())
    job.kubectl("create", "secret", "generic", "keys", *keys)
    submit("monday saves")
    await eventually("a stored checkpoint", lambda: job.status().get("checkpoints", {}).get("lastCommitted"))
    data.write_text("monday completes")
    status = await complete()
    results = f"runs/{job.namespace}/{job.name}/results/"
    assert "runStart" not in status["checkpoints"] and f"s3://{s3.bucket}/{results} " in status["message"]
    assert (s3.bucket_path / results / "model.txt").read_text() == "monday"

    submit("tuesday hangs")  # It is deleted before its first checkpoint, so the next job has nothing to resume.
    await eventually("the script starts", lambda: "started on tuesday" in experiment.pods.log())
    assert job.status()["checkpoints"]["runStart"] == 2
    await eventually("the event", lambda: "StartingNewRun" in dict(job.events()))
    experiment.delete()
    submit("wednesday saves")
    await eventually("a stored checkpoint", lambda: job.status().get("checkpoints", {}).get("lastCommitted"))
    assert "restored" not in job.status()["checkpoints"] and job.status()["checkpoints"]["runStart"] == 3
    experiment.delete()
    submit("thursday completes", run=f"{job.namespace}/{job.name}")
    assert (await complete())["checkpoints"]["restored"] == {"step": 5, "attempt": 3}
    assert (download_model(), download_model("--attempt", "1")) == ("wednesday", "monday")
    assert (s3.bucket_path / results / "model.txt").read_text() == "wednesday"
    listing = json.loads(run_plugin("checkpoints", "list", job.name, "-o", "json"))
    assert listing["results"] == f"s3://{s3.bucket}/{results}"
    listed = listing["checkpoints"]
    assert [(item["checkpoint"], item["state"]) for item in listed] == [("5.a3", "Available"), ("5.a1", "EarlierRun")]
    log = run_plugin("logs", job.name)
    assert "thursday" in log and "monday" not in log
    prune = ("checkpoints", "prune", job.name, "--keep-last=2", "--keep-every-steps=0")
    assert "5.a1" not in run_plugin(*prune, "--abandoned") and "5.a1" in run_plugin(*prune, "--earlier-runs")

    submit("friday completes", run=f"{job.namespace}/{job.name}")
    status = await job.wait_for_status("the named run continues", state="Complete")
    assert status["checkpoints"]["restored"] == {"step": 5, "attempt": 3}


async def test_script_that_starts_again_runs_on_with_a_warning(experiment: Experiment) -> None:
    job = experiment.job
    experiment.apply("--pause", has_store=False)
    await eventually("a checkpoint", lambda: job.status().get("checkpoints", {}).get("lastCheckpoint"))
    job.kubectl("annotate", "dsj", job.name, "ciuic.io/restarted-at=now")
    # The host can cause other warnings, for example if its disk is nearly full.
    await eventually(
        "a warning", lambda: any("resumeArgs" in each["remedy"] for each in job.status().get("warnings", []))
    )
    assert job.status()["state"] == "Running"


FRAMEWORK = """
import pathlib, sys, time
from ciuic.hook.checkpoints import checkpoints
from ciuic.ipc.checkpoint_directory import Scope

weights = pathlib.Path(sys.argv[1], "checkpoint-5/weights")
if weights.exists():  # Like many scripts, it looks for a checkpoint before the framework names the directory.
    print("found", weights.read_text(), flush=True)
if not checkpoints.begin_stage("Test", sys.argv[1]):
    with checkpoints.saving(weights.parent, Scope.JOB, step=5):
        weights.parent.mkdir(parents=True)
        weights.write_text("the first weights")
time.sleep(600)
"""


@pytest.mark.suite("components")
async def test_directory_that_only_the_script_knows_is_restored_in_new_pods_and_jobs(
    experiment: Experiment, operator: OperatorProcess
) -> None:
    job = experiment.job
    pods = experiment.pods
    s3 = experiment.s3
    output = experiment.directory / "output"

    def submit() -> None:
        store = {"path": f"s3://{s3.bucket}/runs", "s3": {"endpoint": s3.endpoint, "region": "us-east-1"}}
        command = [sys.executable, "-c", FRAMEWORK, str(output)]
        job.apply(nodes=1, command=command, checkpoint=store | {"run": "named"})

    async def wait_for_restore() -> None:
        def has_restored() -> bool:
            return output.exists() and any("found the first weights" in pod.log for pod in pods.agents.values())

        await eventually("the script finds its checkpoint", has_restored)

    async def restart_operator_without(*secrets: str) -> None:
        experiment.delete()
        await operator.stop()
        job.api.kubectl("delete", "secret", "--namespace", RELEASE_NAMESPACE, *secrets)
        await operator.start()

    submit()
    await eventually("a stored checkpoint", lambda: job.status().get("checkpoints", {}).get("lastCommitted"))
    shutil.rmtree(output)
    pods.lose(next(iter(pods.agents)))
    await wait_for_restore()

    await restart_operator_without(CA_SECRET, f"{CA_SECRET}-state")
    submit()
    await wait_for_restore()
