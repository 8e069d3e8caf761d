"""Tests of the health that Helm reports for a job. It uses kstatus, as Flux does."""

import asyncio
import subprocess
from pathlib import Path

import pytest

from tests.support.processes.live_job import LiveJob
from tools.processes.operator_process import OperatorProcess
from tools.processes.waiting import GUARD_SECONDS

MANIFEST = """
apiVersion: ciuic.io/v1alpha1
kind: DeepSeekJob
metadata: {name: tiny}
spec: {nodes: 2, accelerator: cpu, command: [python, x.py]}
"""


@pytest.mark.suite("components")
async def test_helm_waits_until_the_job_trains_and_reports_a_failed_job(
    operator: OperatorProcess, job: LiveJob, tmp_path: Path
) -> None:
    chart = tmp_path / "chart"
    (chart / "templates").mkdir(parents=True)
    (chart / "Chart.yaml").write_text("apiVersion: v2\nname: job\nversion: 0.1.0\n")
    (chart / "templates/job.yaml").write_text(MANIFEST)

    async def run_helm(seconds: float) -> subprocess.CompletedProcess[str]:
        command = [job.api.helm_path, "--kubeconfig", str(job.api.kubeconfig), "-n", job.namespace]
        command += ["upgrade", "--install", "tiny", str(chart), "--wait", f"--timeout={seconds:.0f}s"]
        return await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True)

    async def expect_in_progress() -> None:
        result = await run_helm(2)
        assert result.returncode != 0, result.stdout

    await expect_in_progress()  # The operator has not seen the job.
    await operator.start()
    await job.wait_for_pods("tiny-0-0", "tiny-1-1")
    await expect_in_progress()  # The agents have not connected.
    job.connect()
    running = await run_helm(GUARD_SECONDS)
    assert running.returncode == 0 and job.status()["state"] == "Running", running.stderr
    job.kubectl("patch", "dsj", "tiny", "--type=merge", "-p", '{"spec": {"watchdog": {"restarts": {"max": 0}}}}')
    await job.wait_for_status("the limit applies", observedGeneration=2)
    job.agents["tiny-1-1"].lose_rank()
    await job.wait_for_status("the job fails", state="Failed")
    failed = await run_helm(GUARD_SECONDS)
    assert failed.returncode != 0 and "status: Failed" in failed.stderr, failed.stderr
