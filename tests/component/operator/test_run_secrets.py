"""Tests the Secret of `run --secret` with a real API server. The pod tests cover its deletion and the masking."""

import base64
import json
from typing import Any

import pytest

from deepseekjob import Client, Task
from deepseekjob.errors import ClientError
from tests.support.processes.live_job import LiveJob


def apply(job: LiveJob, *, nodes: int = 1, **settings: Any) -> None:
    spec = {"nodes": nodes, "accelerator": "cpu", "command": ["python", "x.py"]}
    body = {"apiVersion": "ciuic.io/v1alpha1", "kind": "DeepSeekJob", "metadata": {"name": job.name}, "spec": spec}
    Client(job.namespace, kubeconfig=job.api.kubeconfig).run(Task(file=body, **settings))


def list_secrets(job: LiveJob) -> dict[str, Any]:
    return {item["metadata"]["name"]: item for item in json.loads(job.kubectl("get", "secrets", "-o", "json"))["items"]}


def read_variable(job: LiveJob) -> str:
    (entry,) = job.body()["spec"]["env"]
    reference = entry["valueFrom"]["secretKeyRef"]
    secret = list_secrets(job)[reference["name"]]
    assert [owner["uid"] for owner in secret["metadata"]["ownerReferences"]] == [job.body()["metadata"]["uid"]]
    return base64.b64decode(secret["data"][reference["key"]]).decode()


def test_job_owns_its_secret_and_changes_only_with_the_value(job: LiveJob) -> None:
    apply(job, secrets={"HF_TOKEN": "first-$(value)"}, labels={"sweep": "lr"})
    assert read_variable(job) == "first-$(value)" and "first-" not in json.dumps(job.body())
    assert job.body()["metadata"]["labels"] == {"sweep": "lr"}

    apply(job, env={"HF_TOKEN": "first-$(value)"})
    apply(job)
    assert job.body()["metadata"]["generation"] == 1 and len(list_secrets(job)) == 1

    job.kubectl(
        "patch",
        "dsj",
        job.name,
        "--subresource=status",
        "--type=merge",
        "-p",
        '{"status": {"internal": {"ranksStarted": true}}}',
    )
    with pytest.raises(ClientError, match="nodes cannot be changed"):
        apply(job, nodes=2, secrets={"HF_TOKEN": "refused-value"})
    assert read_variable(job) == "first-$(value)" and len(list_secrets(job)) == 1

    apply(job, secrets={"HF_TOKEN": "second-value"})
    assert read_variable(job) == "second-value" and job.body()["metadata"]["generation"] == 2


def test_refused_job_leaves_no_secret(job: LiveJob) -> None:
    with pytest.raises(ClientError, match="nodes"):
        apply(job, nodes=0, secrets={"HF_TOKEN": "made-up-value"})
    assert not list_secrets(job)
