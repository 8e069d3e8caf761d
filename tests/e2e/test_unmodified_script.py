"""Test that a script, an image and a launcher that know nothing about DeepSeekJob recover from faults exactly."""

import re
from typing import Any

import pytest

from tests.e2e.conftest import Apply
from tests.support import WORKLOADS
from tests.support.cluster import jobs
from tests.support.cluster.bucket import S3
from tests.support.cluster.commands import Command
from tests.support.cluster.jobs import TrainingJob, wait_until
from tests.support.cluster.stock_scripts import CONTAINER, IMAGE, SCRIPT, VOLUME, wait_for_line, wait_until_blocked

STARTUP_SECONDS = 600
"""Importing Transformers and DeepSpeed in both pods takes most of a minute on idle cores, and five in a busy parallel
suite."""


def build_watchdog(step_seconds: int = 600) -> dict[str, Any]:
    return {"watchdog": {"timeouts": {"stepSeconds": step_seconds, "checkpointSeconds": 600}}}


def build_job(run_name: str, *block_points: str) -> dict[str, Any]:
    spec = {
        "nodes": 2,
        "accelerator": "cpu",
        "image": IMAGE,
        "command": ["torchrun", SCRIPT, *block_points],
        "checkpoint": jobs.checkpoint(run_name),
        "podTemplate": {"spec": {"volumes": [VOLUME], "containers": [CONTAINER | {"imagePullPolicy": "Never"}]}},
    }
    return jobs.job("unmodified", spec | build_watchdog())


def build_reference_pod() -> dict[str, Any]:
    """Build a plain pod that checks that the image lacks our packages, and then trains without faults."""
    line = f"! python -c 'import ciuic' 2>/dev/null && torchrun --nproc-per-node=2 {SCRIPT}"
    container = CONTAINER | {"image": IMAGE, "imagePullPolicy": "Never", "command": ["sh", "-c", line]}
    spec = {"restartPolicy": "Never", "volumes": [VOLUME], "containers": [container]}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "reference"}, "spec": spec}


def read_reference_log(kubectl: Command, namespace: str) -> str:
    get_phase = ("get", "pod", "reference", "-n", namespace, "-o", "jsonpath={.status.phase}")
    wait_until("the reference pod finishes", lambda: kubectl(*get_phase).stdout in ("Succeeded", "Failed"))
    return kubectl("logs", "reference", "-n", namespace).stdout


def wait_for_first_step(job: TrainingJob, attempt: int) -> None:
    """Wait until an attempt trains, so that later waits do not include its imports."""

    def has_stepped(status: dict[str, Any]) -> bool:
        if attempt == 1:
            return bool(status.get("progress", {}).get("step"))
        return any(item["attempt"] == attempt - 1 and "recoveredSeconds" in item for item in status["failureHistory"])

    job.wait(f"attempt {attempt} has completed a step", has_stepped, STARTUP_SECONDS)


def parse_results(log: str) -> set[str]:
    return set(re.findall(r"rank \d (?:step \d+ samples \[.*?\]|weights \w+)", log))


@pytest.fixture
def script(kubectl: Command, namespace: str) -> None:
    kubectl("create", "configmap", "train", "-n", namespace, f"--from-file=train.py={WORKLOADS / 'hf_deepspeed.py'}")


def read_finished_log(job: TrainingJob) -> str:
    for slot in (0, 1):
        wait_for_line(job, slot, r"rank \d weights (\w+)")
    return "\n".join(job.saved_logs.values())


@pytest.mark.usefixtures("script")
@pytest.mark.timeout(1800)
def test_trainer_under_torchrun_resumes_from_s3_after_losing_a_pod(apply: Apply, run_name: str, s3: S3) -> None:
    job = apply(build_job(run_name, "step-6"))
    wait_for_first_step(job, attempt=1)
    wait_until_blocked(job, "step-6", 4)
    job.delete_pod(0)

    wait_for_first_step(job, attempt=2)
    status = job.wait_state("Complete")
    assert status["launchMode"] == "PerNode" and status["restarts"] == jobs.restarts(disruption=1)
    assert s3.manifests(run_name)[-1][0] == 20
    batches = re.findall(r"rank 1 step (\d+) samples (\[.*?\])", read_finished_log(job))
    assert [int(step) for step, _ in batches] == [*range(1, 7), *range(5, 21)]
    assert len(set(batches)) == 20, "the repeated steps get the same samples"


@pytest.mark.suite("pods")
@pytest.mark.usefixtures("script")
@pytest.mark.timeout(1800)
def test_trainer_under_torchrun_matches_an_uninterrupted_run_after_four_faults(
    apply: Apply, kubectl: Command, namespace: str, run_name: str, s3: S3
) -> None:
    kubectl("apply", "-n", namespace, "-f", "-", stdin=build_reference_pod())
    body = build_job(run_name, "step-6", "step-10", "step-14", "save-16", "step-18")
    # An automatic save would be due after the pause in step 14, and would be restored instead of checkpoint 12.
    body["spec"]["checkpoint"]["automaticSaves"] = {"mode": "Disabled"}
    job = apply(body)

    job.execute(1, "sh", "-c", f"kill -KILL {wait_until_blocked(job, 'step-6', 4)}")

    job.execute(1, "sh", "-c", f"kill -STOP {wait_until_blocked(job, 'step-10', 8)}")
    job.patch(build_watchdog(step_seconds=5))
    job.wait("the hang is detected", lambda status: status["restarts"]["total"] == 2)
    job.patch(build_watchdog())

    wait_until_blocked(job, "step-14", 12)
    job.execute(1, "sh", "-c", "echo continue > /tmp/step-14")
    pid = wait_until_blocked(job, "save-16", 12)
    wait_for_line(job, 0, "rank 0 step (17) ")  # Rank 0 has finished its part and deleted the previous checkpoint.
    job.execute(1, "sh", "-c", f"kill -KILL {pid}")

    wait_until_blocked(job, "step-18", 16)
    job.delete_pod(0)

    status = job.wait_state("Complete")
    failures = status["failureHistory"]
    assert status["launchMode"] == "PerNode"
    assert status["restarts"] == jobs.restarts(software=3, disruption=1), failures
    assert [failure["slot"] for failure in failures] == [1, 1, 1, 0], failures
    assert (failures[1]["reason"], failures[1]["rank"]) == ("Hang", 1)
    assert [failure["restored"]["step"] for failure in failures] == [4, 8, 12, 16]
    assert s3.manifests(run_name)[-1][0] == 20

    log = read_finished_log(job)
    steps = [int(step) for step in re.findall(r"rank 1 step (\d+) samples", log)]
    assert steps == [*range(1, 7), *range(5, 11), *range(9, 17), *range(13, 19), *range(17, 21)]
    reference = read_reference_log(kubectl, namespace)
    assert len(parse_results(reference)) == 2 * (20 + 1), reference
    assert parse_results(log) == parse_results(reference)
