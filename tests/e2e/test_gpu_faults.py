"""Tests the recovery from GPU and NCCL faults, and the self-test, with real pods on simulated GPUs."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from ciuic_api.signatures import Scope, find_signature
from tests.e2e.conftest import Apply
from tests.support.cluster import gpu_nodes, jobs
from tests.support.cluster.commands import Command
from tests.support.cluster.training_nodes import FIRST_NODE, training_nodes
from tests.support.simulated_gpus.attempts import PROBLEMS

pytestmark = pytest.mark.suite("pods")


@pytest.fixture(scope="module")
def nodes() -> Iterator[dict[str, Any]]:
    with training_nodes() as fields:
        yield fields


def start_job(apply: Apply, run_name: str, fields: dict[str, Any]) -> jobs.TrainingJob:
    job = apply(jobs.job("ddp", jobs.merge({"checkpoint": jobs.checkpoint(run_name)}, fields)))
    job.wait_committed(10)
    return job


def wait_for_recovery(job: jobs.TrainingJob) -> dict[str, Any]:
    """Wait until the job has saved a checkpoint after a restart, and return its status."""
    status = job.wait("a new checkpoint", lambda status: status["checkpoints"]["lastCommitted"]["attempt"] > 1)
    assert not any(problem in job.log(slot) for slot in (0, 1) for problem in PROBLEMS)
    return status


def list_notes(job: jobs.TrainingJob) -> str:
    return "\n".join(note for _, note in job.events())


def test_container_that_loses_its_gpu_is_restarted(nodes: dict[str, Any], apply: Apply, run_name: str) -> None:
    with gpu_nodes.gpu_job(nodes, has_free_node=False, has_node_faults=False) as fields:
        job = start_job(apply, run_name, fields)
        uids = job.uids()
        gpu_nodes.remove_gpu_access(job, 1)
        status = wait_for_recovery(job)
        print(list_notes(job))
        restarts = {slot: pod["status"]["containerStatuses"][0]["restartCount"] for slot, pod in job.pods().items()}
        assert (job.uids(), restarts) == (uids, {0: 0, 1: 1})
        assert "cannot access its GPUs" in list_notes(job) and not status.get("excludedNodes")


def test_node_without_fabric_manager_is_left(nodes: dict[str, Any], apply: Apply, run_name: str) -> None:
    with gpu_nodes.gpu_job(nodes, has_free_node=True, has_node_faults=True) as fields:
        job = start_job(apply, run_name, fields)
        broken = job.pods()[1]["spec"]["nodeName"]
        healthy = job.uids()[0]
        gpu_nodes.stop_fabric_manager(job, 1)
        status = wait_for_recovery(job)
        print(list_notes(job))
        assert [entry["node"] for entry in status["excludedNodes"]] == [broken]
        assert job.pods()[1]["spec"]["nodeName"] != broken and job.uids()[0] == healthy
        assert "Fabric Manager" in list_notes(job)


def test_network_error_restarts_the_ranks_in_place(nodes: dict[str, Any], apply: Apply, run_name: str) -> None:
    with gpu_nodes.gpu_job(nodes, has_free_node=True, has_node_faults=False) as fields:
        job = start_job(apply, run_name, fields)
        uids = job.uids()
        gpu_nodes.interrupt_network(job, 1)
        status = wait_for_recovery(job)
        print(list_notes(job))
        (failure,) = status["failureHistory"]
        signature = find_signature(failure.get("signature"))
        assert signature is not None and signature.scope is Scope.LINK, failure
        assert job.uids() == uids and not status.get("excludedNodes")


@pytest.mark.usefixtures("apply")
def test_selftest_passes(deepseek: Command, namespace: str, tmp_path: Path) -> None:
    file = tmp_path / "job.yaml"
    body = jobs.tiny("real", "real-run", accelerator="nvidia", podTemplate=gpu_nodes.build_pod_template())
    file.write_text(json.dumps(body))
    with gpu_nodes.advertised_gpus([FIRST_NODE], count=2):
        result = deepseek("selftest", "-n", namespace, "--image", "ciuic/deepseek-train:dev", "--from", str(file))
    print(result.stderr, result.stdout)
    assert "0 failed" in result.stdout
