"""Runs `train.py` in a plain pod and as a DeepSeekJob, so that their final weights can be compared."""

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.cluster import kubectl
from benchmarks.fault_matrix.environments import OPERATOR, wait_for_operator
from tests.support import benchmark_report
from tests.support.cluster import jobs
from tests.support.cluster.bucket import S3
from tests.support.cluster.cleanup import fresh_namespace
from tests.support.cluster.governance import governed_namespace
from tests.support.cluster.jobs import TrainingJob
from tests.support.cluster.training_nodes import FIRST_NODE, IMAGE, training_nodes
from tools.localcluster.builds import IMAGES

RECOVERY_SECONDS = 900
SLOTS = (0, 1)
MEMORY_GIBIBYTES = 6
"""A pod's limit, which leaves room for automatic saves."""
SCRIPT = "/scripts/train.py"
SCRIPT_VOLUME = {"name": "scripts", "configMap": {"name": "train"}}
SCRIPT_MOUNT = {"name": "scripts", "mountPath": "/scripts"}
ONE_THREAD = {"name": "OMP_NUM_THREADS", "value": "1"}


def build_command(**options: object) -> list[str]:
    return ["torchrun", SCRIPT, *(f"--{name.replace('_', '-')}={value}" for name, value in options.items())]


def upload_script(namespace: str) -> None:
    kubectl("create", "configmap", "train", "-n", namespace, f"--from-file={Path(__file__).with_name('train.py')}")


def find_weights(log: str) -> str:
    """Return the hash of the final weights that the script has printed."""
    match = re.search(r"weights ([0-9a-f]{64})", log)
    assert match is not None, log
    return match[1]


def train_without_faults(steps: int) -> str:
    """Train in a plain pod, without sleeping, and return the hash of the final weights."""
    launcher, *arguments = build_command(steps=steps, save_steps=steps)
    container = {
        "name": "trainer",
        "image": IMAGES["stock"].name,
        "imagePullPolicy": "Never",
        "command": [launcher, f"--nproc-per-node={len(SLOTS)}", *arguments],
        "env": [ONE_THREAD],
        "volumeMounts": [SCRIPT_MOUNT],
    }
    spec = {"restartPolicy": "Never", "volumes": [SCRIPT_VOLUME], "containers": [container]}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "reference"}, "spec": spec}
    namespace = fresh_namespace(kubectl)
    try:
        upload_script(namespace)
        kubectl("apply", "-n", namespace, "-f", "-", stdin=pod)
        get_phase = ("get", "pod", "reference", "-n", namespace, "-o", "jsonpath={.status.phase}")
        jobs.wait_until(
            "the reference pod finishes",
            lambda: kubectl(*get_phase).stdout in ("Succeeded", "Failed"),
            seconds=4 * steps + 300,
        )
        log = kubectl("logs", "reference", "-n", namespace).stdout
    finally:
        kubectl("delete", "namespace", namespace, "--wait=false")
    return find_weights(log)


def pin_operator() -> None:
    """Keep the operator on the first node, which is never lost and is the only one that has its image."""
    pod = {"nodeSelector": {"kubernetes.io/hostname": FIRST_NODE}}
    kubectl("patch", *OPERATOR, "--patch", json.dumps({"spec": {"template": {"spec": pod}}}))
    wait_for_operator()


@contextmanager
def run_job(command: list[str]) -> Iterator[TrainingJob]:
    """Start a job with default settings, whose two pods fill the quota of a governed namespace on three nodes."""
    with (
        training_nodes() as node_fields,
        TemporaryDirectory() as directory,
        governed_namespace(kubectl, Path(directory)) as namespace,
    ):
        namespace.set_quota(len(SLOTS), pod_gibibytes=MEMORY_GIBIBYTES + 1)
        namespace.set_class(sidecar_image=IMAGE)  # Only the first node has the trainer image.
        upload_script(namespace.name)
        pod = node_fields["podTemplate"]["spec"]
        pod["volumes"].append(SCRIPT_VOLUME)
        pod["containers"][0]["volumeMounts"].append(SCRIPT_MOUNT)
        pod["containers"][0]["env"].append(ONE_THREAD)
        spec = {
            "nodes": len(SLOTS),
            "accelerator": "cpu",
            "command": command,
            "resources": {"limits": {"memory": f"{MEMORY_GIBIBYTES}Gi"}},
            "checkpoint": jobs.STORE | {"run": namespace.name},
        }
        body = jobs.job("endurance", namespace.replace_host_paths(spec | node_fields))
        for resource in (jobs.SECRET, body):
            namespace.user("apply", "-n", namespace.name, "-f", "-", stdin=resource)
        print(f"To watch the job, run: kubectl deepseek dashboard endurance -n {namespace.name}", flush=True)
        yield TrainingJob(namespace.user, namespace.name, "endurance", {})
        store = S3()
        store.delete(*store.keys(namespace.name))


def get_step(status: dict[str, Any]) -> int:
    return int(status.get("progress", {}).get("step", 0))


def wait_for_step(job: TrainingJob, step: int) -> None:
    job.wait(f"step {step}", lambda status: get_step(status) >= step, RECOVERY_SECONDS)


def wait_for_resume(job: TrainingJob, restarts: int) -> dict[str, Any]:
    """Wait until the job has restarted this often in total and has completed a step again, and return the status."""

    def has_resumed(status: dict[str, Any]) -> bool:
        resume = status.get("resume", {})
        has_outcome = resume.get("attempt") == status["attempt"] and resume["outcome"] != "Pending"
        has_stepped = has_outcome and "recoveredSeconds" in status["failureHistory"][-1]
        return bool(status["restarts"]["total"] >= restarts and has_stepped)

    return job.wait(f"the resume after {restarts} restarts", has_resumed, RECOVERY_SECONDS)


def wait_for_completion(job: TrainingJob) -> dict[str, Any]:
    return job.wait("completion", lambda status: status["state"] == "Complete", RECOVERY_SECONDS)


def describe_run(arguments: str) -> str:
    """Return the sentence that says how, when and where a result was measured."""
    return (
        f"Measured once with `make bench NAME=endurance {arguments}` on {datetime.now(UTC):%Y-%m-%d}, "
        f"commit {benchmark_report.get_commit()},\non {benchmark_report.describe_machine()}."
    )


def describe_weights(weights: str, expected_weights: str) -> str:
    """Return the table row that compares the final weights with those of the plain pod."""
    result = "Equal" if weights == expected_weights else "**Different**"
    return f"| Final weights, compared with an uninterrupted run | {result} |"
