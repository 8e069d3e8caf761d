"""Two jobs that each hold half of a quota, without Kueue or a gang scheduler."""

import json
from typing import Any

import pytest

from tests.e2e.conftest import Apply
from tests.support.cluster.commands import Command

pytestmark = pytest.mark.suite("soak")


def build_job(name: str) -> dict[str, Any]:
    return {
        "apiVersion": "ciuic.io/v1alpha1",
        "kind": "DeepSeekJob",
        "metadata": {"name": name, "labels": {"ciuic.io/watchdog": "true"}},
        "spec": {"nodes": 2, "accelerator": "cpu", "command": ["sh", "-c", "sleep 5"]},
    }


def test_both_jobs_finish(apply: Apply, kubectl: Command, namespace: str) -> None:
    kubectl("create", "quota", "q", "--hard=pods=1", "-n", namespace)
    older = apply(build_job("a"))
    # By then, the older job retries so rarely that the younger one gets the added quota first.
    older.wait("six refusals", lambda status: status.get("internal", {}).get("nextIncarnation", 0) >= 8)
    kubectl("patch", "quota", "q", "-n", namespace, "-p", json.dumps({"spec": {"hard": {"pods": "2"}}}))
    younger = apply(build_job("b"))
    first = older.wait_state("Complete")
    second = younger.wait_state("Complete")
    assert "PodsReleased" in dict((*older.events(), *younger.events()))
    assert first["restarts"]["total"] == second["restarts"]["total"] == 0
