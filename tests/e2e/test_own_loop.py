"""Test that the two labels and a class protect a loop that saves wherever it likes, on its pod's own disk."""

import re
from typing import Any

import pytest

from tests.e2e.conftest import Apply
from tests.support import WORKLOADS
from tests.support.cluster import jobs
from tests.support.cluster.commands import Command
from tests.support.cluster.governance import GovernedNamespace
from tests.support.cluster.stock_scripts import CONTAINER, IMAGE, SCRIPT, VOLUME, wait_for_line, wait_until_blocked
from tests.support.justified_warnings import list_own_warnings
from tests.support.kube_objects import job_class

PODS = pytest.mark.suite("pods")


def build_job(name: str, run_name: str, *arguments: str) -> dict[str, Any]:
    context = {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}
    container = CONTAINER | {"imagePullPolicy": "Never", "workingDir": "/tmp", "securityContext": context}
    spec = {
        "nodes": 2,
        "accelerator": "cpu",
        "image": IMAGE,
        "command": ["python", SCRIPT, *arguments],
        "podTemplate": {"spec": {"volumes": [VOLUME], "containers": [container]}},
    }
    if arguments[1].startswith("/"):
        spec["podTemplate"]["spec"]["securityContext"] = {"runAsUser": 0}
    body = jobs.job(name, spec)
    body["metadata"]["labels"]["ciuic.io/checkpoint-path"] = f"{jobs.STORE['path']}/{run_name}"
    return body


@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    ("kind", "path"),
    [
        ("torch", "last.pt"),
        pytest.param("torch", "/last.pt", marks=PODS),
        pytest.param("tutorial", "snapshot.pt", marks=PODS),
        pytest.param("zero3", "saves", marks=PODS),
    ],
)
def test_loop_matches_an_uninterrupted_run_after_a_kill_and_a_lost_pod(
    apply: Apply,
    kubectl: Command,
    deepseek: Command,
    namespace: str,
    governed: GovernedNamespace | None,
    run_name: str,
    kind: str,
    path: str,
) -> None:
    kubectl("create", "configmap", "train", "-n", namespace, f"--from-file=train.py={WORKLOADS / 'own_loop.py'}")
    if governed is None:
        kubectl("apply", "-f", "-", stdin=job_class(namespace, checkpoint=jobs.STORE))
    else:
        governed.set_class(checkpoint=jobs.STORE)
        governed.set_quota(pods=4)
    reference = apply(build_job("reference", run_name, kind, path))
    job = apply(build_job("loop", run_name, kind, path, "1:13", "2:23"))

    def read_values(name: str, pattern: str) -> list[str]:
        """The pods of a finished job are deleted if they have a sidecar, but its logs are stored."""
        return re.findall(pattern, deepseek("logs", name, "-n", namespace, "--rank", "all").stdout)

    job.execute(1, "sh", "-c", f"kill -KILL {wait_until_blocked(job, '13', 10)}")
    assert [wait_for_line(job, slot, r"attempt 2 continues after step (\d+);") for slot in (0, 1)] == ["10", "10"]

    wait_until_blocked(job, "23", 20)
    job.delete_pod(0, grace_seconds=0)
    status = job.wait_state("Complete")
    assert read_values("loop", r"attempt 3 continues after step (\d+);") == ["20", "20"]
    assert status["restarts"]["total"] == 2 and not list_own_warnings(status)

    reference.wait_state("Complete")
    weights = read_values("reference", r"weights (\w+);")
    assert len(weights) == 2 and read_values("loop", r"weights (\w+);") == weights
