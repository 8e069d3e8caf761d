"""Test that configuration errors found at run time appear in the status and cause no restart loop."""

from typing import Any

import pytest

from tests.e2e.conftest import Apply
from tests.support.cluster.commands import Command
from tests.support.cluster.jobs import S3_KEY, S3_SECRET, TrainingJob, counting, tiny

pytestmark = pytest.mark.suite("pods")

CASES: dict[str, tuple[dict[str, Any], str, tuple[str, ...]]] = {
    "missing secret": ({"checkpoint": {"secretName": "nowhere"}}, "PodConfigError", ("nowhere",)),
    "unreachable endpoint": (
        {"checkpoint": {"s3": {"endpoint": "http://10.88.0.1:9"}}},
        "WaitingForStore",
        ("10.88.0.1:9",),
    ),
    "missing bucket": ({"checkpoint": {"path": "s3://no-such-bucket/x"}}, "StoreRefused", ("no-such-bucket",)),
    "missing config map": (
        {
            "podTemplate": {
                "spec": {
                    "containers": [{"name": "trainer", "volumeMounts": [{"name": "more", "mountPath": "/more"}]}],
                    "volumes": [{"name": "more", "configMap": {"name": "nowhere"}}],
                }
            }
        },
        "PodConfigError",
        ("FailedMount", "nowhere"),
    ),
    "image that does not exist": ({"image": "localhost/no-such-image:1"}, "ImageUnavailable", ("no-such-image",)),
    "job too large for the cluster": (
        {"podTemplate": {"spec": {"containers": [{"name": "trainer", "resources": {"requests": {"cpu": "900"}}}]}}},
        "Unschedulable",
        ("cpu",),
    ),
    "interface that does not exist": ({"network": {"interface": "ib0"}}, "PreflightFailed", ("ib0", "eth0")),
}


@pytest.mark.parametrize("case", CASES)
def test_configuration_error_is_reported(case: str, apply: Apply, run_name: str) -> None:
    changes, reason, fragments = CASES[case]
    job = apply(counting("job", run_name, **changes))
    status = job.wait_reason(reason)
    assert all(word in status["message"] for word in fragments), status["message"]
    assert_no_restart_loop(job)


def test_out_of_memory_is_reported(apply: Apply, run_name: str) -> None:
    little = {"resources": {"requests": {"memory": "300Mi"}, "limits": {"memory": "300Mi"}}}
    template = {"spec": {"containers": [{"name": "trainer", **little}]}}
    job = apply(tiny("tiny", run_name, nodes=1, podTemplate=template, watchdog={"restarts": {"max": 1}}))
    status = job.wait_state("Failed")
    assert "Out of memory at the container's limit of " in status["message"]


def test_corrected_credentials_apply_without_new_pods(apply: Apply, kubectl: Command, run_name: str) -> None:
    def set_secret(secret: str) -> None:
        keys = {"AWS_ACCESS_KEY_ID": S3_KEY, "AWS_SECRET_ACCESS_KEY": secret}
        apply({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "rotated"}, "stringData": keys})

    set_secret("not-the-secret")
    job = apply(counting("job", run_name, checkpoint={"secretName": "rotated"}))
    status = job.wait_reason("StoreRefused")
    assert "AWS_SECRET_ACCESS_KEY" in status["message"]
    assert_no_restart_loop(job)
    pods = job.uids()
    set_secret(S3_SECRET)
    # Changing a pod makes the kubelet refresh its Secrets immediately.
    kubectl("annotate", "pods", "--all", "-n", job.namespace, "looked-at=now")
    job.wait_committed(10)
    assert job.uids() == pods


def assert_no_restart_loop(job: TrainingJob) -> None:
    """Force two reconciles, one to act and one to observe, and assert that nothing is restarted."""
    for seconds in (100_000, 200_000):
        job.patch({"runPolicy": {"activeDeadlineSeconds": seconds}})
        generation = job.get()["metadata"]["generation"]
        status = job.wait("the change is reconciled", lambda status: status["observedGeneration"] == generation)  # noqa: B023
    assert status.get("restarts", {}).get("total", 0) == 0 and status["attempt"] <= 1
    assert status.get("internal", {}).get("nextIncarnation", 0) in (0, 2), "no pod is created again"
