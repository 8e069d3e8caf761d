"""A tenant that has only the `edit` role in its own namespace cannot harm a job in another namespace."""

import functools
import json
from collections.abc import Iterator
from typing import Any

import pytest

from tests.e2e.conftest import SELECTOR, Apply, Operator
from tests.support.cluster.cleanup import fresh_namespace
from tests.support.cluster.commands import Command
from tests.support.cluster.jobs import REPORT_STEPS, TrainingJob, script, wait_until

pytestmark = pytest.mark.suite("pods")

USER = "hostile-tenant"
FAILING_JOBS = 5
OVERFLOWING_RULE = {"name": "overflow", "pattern": "a{,99999999999}"}
SLOW_RULE = {"name": "slow", "pattern": ".*.*.*.*failed"}
"""The API server accepts these patterns, but they crash or block Python's `re` module."""
PRINT_LONG_LINE = f"print('a' * 1000){REPORT_STEPS}"


class Tenant:
    """Runs kubectl as a user who has no permissions outside one namespace."""

    def __init__(self, admin: Command, namespace: str) -> None:
        self.namespace = namespace
        self.kubectl = functools.partial(admin, f"--as={USER}")

    def create(self, body: dict[str, Any]) -> None:
        self.kubectl("create", "-n", self.namespace, "-f", "-", stdin=body)

    def submit(self, name: str, code: str = "exit(1)", nodes: int = 1, **spec: Any) -> TrainingJob:
        self.create(script(name, code, nodes, **spec))
        return TrainingJob(self.kubectl, self.namespace, name, {})

    def can_create(self, resource: str, namespace: str) -> bool:
        return self.kubectl("auth", "can-i", "create", resource, "-n", namespace, check=False).returncode == 0


@pytest.fixture
def tenant(operator: Operator, kubectl: Command) -> Iterator[Tenant]:
    namespace = fresh_namespace(kubectl)
    kubectl("create", "rolebinding", USER, "-n", namespace, "--clusterrole=edit", f"--user={USER}")
    hostile = Tenant(kubectl, namespace)
    wait_until("the role is in effect", lambda: hostile.can_create("deepseekjobs", namespace))
    yield hostile
    kubectl("delete", "dsj", "--all", "-n", namespace, "--wait=false")
    kubectl("delete", "namespace", namespace, "--wait=false")


def forge_pod(victim: TrainingJob, incarnation: int) -> dict[str, Any]:
    """Return a pod that claims to replace the victim's pod in slot 0."""
    labels = victim.pods()[0]["metadata"]["labels"] | {"ciuic.io/incarnation": str(incarnation)}
    # The garbage collector cannot look up an owner of an unknown kind, so it keeps the pod.
    owner = {"apiVersion": "example.com/v1", "kind": "Unknown", "name": victim.name, "controller": True}
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "name": f"{victim.name}-0-{incarnation}",
            "labels": labels,
            "ownerReferences": [owner | {"uid": victim.get()["metadata"]["uid"]}],
        },
        "spec": {"schedulingGates": [{"name": "example.com/never"}], "containers": [{"name": "trainer", "image": "x"}]},
    }


def exhaust_quota(admin: Command, namespace: str) -> None:
    admin("create", "quota", "pods", "-n", namespace, "--hard=pods=0")
    admin("wait", "quota/pods", "-n", namespace, "--for=jsonpath={.status.hard.pods}=0", "--timeout=300s")


def count_restarts(operator: Operator) -> int:
    pods = json.loads(
        operator.kubectl("get", "pods", *operator.namespace_arguments, "-l", SELECTOR, "-o", "json").stdout
    )["items"]
    return sum(pod["status"]["containerStatuses"][0]["restartCount"] for pod in pods)


def kill_rank_and_wait(victim: TrainingJob) -> None:
    """Kill one rank and wait for the next attempt."""
    attempt = victim.wait_step(victim.status().get("internal", {}).get("highestStep", 0) + 10)["attempt"]
    victim.signal_ranks(1)

    def has_recovered(status: dict[str, Any]) -> bool:
        return bool(status["attempt"] == attempt + 1 and status["state"] == "Running")

    victim.wait("the next attempt runs", has_recovered)


def test_hostile_tenant_cannot_disturb_another_job(
    apply: Apply, tenant: Tenant, operator: Operator, kubectl: Command
) -> None:
    victim = apply(script("victim", REPORT_STEPS))
    victim.wait_state("Running")
    pod_uids = victim.uids()
    operator_restarts = count_restarts(operator)
    assert not tenant.can_create("pods", victim.namespace)

    for incarnation in (1, 900):  # The operator has issued the first number but not the second.
        tenant.create(forge_pod(victim, incarnation))
    tenant.submit("regex", watchdog={"logRules": [OVERFLOWING_RULE]}).wait_reason("InvalidSpec")
    watchdog = {"logRules": [SLOW_RULE]}
    failing = [tenant.submit(f"failing-{index}", PRINT_LONG_LINE, watchdog=watchdog) for index in range(FAILING_JOBS)]
    for job in failing:
        job.wait_step(1)
    exhaust_quota(kubectl, tenant.namespace)
    hog = tenant.submit("hog", nodes=4096)
    assert "exceeded quota" in hog.wait_reason("PodConfigError")["message"]
    for job in failing:
        job.signal_ranks(0)
    for job in failing:
        job.wait(
            "the failure is recorded",
            lambda status: status.get("failureHistory"),
        )

    for _ in range(2):
        kill_rank_and_wait(victim)

    assert victim.uids() == pod_uids
    assert hog.status()["internal"]["nextIncarnation"] < 2 * 4096, "a refused job retries one pod, not all of them"
    assert count_restarts(operator) == operator_restarts
