"""Compares a real Job with a DeepSeekJob, for programs that need a container's limits and for a sample of the
others."""

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.conftest import Apply
from tests.support import environments
from tests.support.cluster import jobs
from tests.support.cluster.bucket import S3
from tests.support.cluster.commands import Command
from tests.support.differential.corpus import PROGRAMS, SCRIPTS, Program
from tests.support.differential.runs import MAX_PLAIN_RESTARTS, JobEnd, Run, compare
from tests.support.justified_warnings import collect_warnings
from tools.processes.waiting import eventually

pytestmark = pytest.mark.suite("pods")

IMAGE = "ciuic/deepseek-train:dev"
SAMPLE = ("batch_inference", "rotation")


def build_pod_spec(run: Run) -> dict[str, Any]:
    resources: dict[str, Any] = {"requests": {"cpu": "10m", "memory": "64Mi"}}
    if run.program.memory_bytes is not None:
        resources["limits"] = {"memory": str(run.program.memory_bytes)}
    container = {"name": "trainer", "workingDir": str(run.volume), "resources": resources}
    pod = {"containers": [container], "securityContext": {"runAsUser": 0}}
    environments.mount(pod, "scripts", SCRIPTS)
    environments.mount(pod, "run", run.directory)
    environments.set_variables(pod, **run.environment)
    return pod


@dataclass
class Cluster:
    kubectl: Command
    namespace: str
    apply: Apply
    s3: S3

    async def run_plain_job(self, run: Run) -> JobEnd:
        name = run.directory.name
        pod = build_pod_spec(run)
        pod["containers"][0] |= {"image": IMAGE, "command": run.program.command}
        spec = {"backoffLimit": MAX_PLAIN_RESTARTS, "template": {"spec": pod | {"restartPolicy": "Never"}}}
        self.apply({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name}, "spec": spec})

        def read_final_status() -> dict[str, Any]:
            status = json.loads(self.kubectl("get", "job", name, "-n", self.namespace, "-o", "json").stdout)["status"]
            # Earlier conditions, such as SuccessCriteriaMet, appear before the last pod is counted.
            has_ended = any(item["type"] in ("Complete", "Failed") for item in status.get("conditions", ()))
            return status if has_ended else {}

        status = await eventually("the Job ends", read_final_status, pause=2)
        log = self.kubectl("logs", "-n", self.namespace, "-l", f"job-name={name}", check=False).stdout
        return JobEnd(bool(status.get("succeeded")), status.get("failed", 0), log)

    async def run_deepseek_job(self, run: Run) -> JobEnd:
        name = run.directory.name
        job = self.apply(jobs.job(name, run.build_spec(jobs.STORE) | {"podTemplate": {"spec": build_pod_spec(run)}}))
        await eventually("the job ends", lambda: job.status().get("state") in ("Complete", "Failed"), pause=2)
        status = job.status()
        stored = {key: self.s3.read(key) for key in self.s3.keys(f"{self.namespace}/{name}")}
        return JobEnd(
            status["state"] == "Complete",
            status["restarts"]["total"],
            job.describe(),
            stored,
            warnings=collect_warnings(job.events(), status),
        )


@pytest.mark.parametrize(
    "program",
    [program for program in PROGRAMS if program.suite == "pods" or program.name in SAMPLE],
    ids=lambda program: program.name,
)
async def test_program_ends_as_well_as_in_a_real_job(
    program: Program, kubectl: Command, namespace: str, apply: Apply, s3: S3, tmp_path: Path
) -> None:
    cluster = Cluster(kubectl, namespace, apply, s3)
    comparison = await compare(program, tmp_path, cluster.run_plain_job, cluster.run_deepseek_job)
    comparison.check()
    assert comparison.killed.ours.stored
