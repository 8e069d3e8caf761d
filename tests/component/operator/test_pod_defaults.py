"""Compares a training pod with the pod of a Job, after a real API server has added its defaults to both."""

import json
from dataclasses import replace
from typing import Any

import pytest

from ciuic_api.names import CONTAINER
from ciuic_operator.pods.agent import Platform
from ciuic_operator.pods.builder import build_rank_pod
from tests.support import builders
from tools.processes.api_server import ApiServer

COMMAND = ["python", "train.py"]
INTENDED_DIFFERENCES = {
    # The agent is copied into the pod, and starts the command. It has its own volumes, which include a larger /dev/shm.
    "initContainers",
    "volumes",
    "container.command",
    "container.env",
    "container.volumeMounts",
    # The final checkpoint needs more than 30 seconds.
    "terminationGracePeriodSeconds",
    # Training code gets no access to the API server unless it asks for it.
    "automountServiceAccountToken",
    # A Service named master would set MASTER_PORT.
    "enableServiceLinks",
}


def apply_defaults(api: ApiServer, version: str, kind: str, spec: dict[str, Any]) -> dict[str, Any]:
    body = {"apiVersion": version, "kind": kind, "metadata": {"name": "sft", "namespace": "default"}, "spec": spec}
    return dict(json.loads(api.kubectl("create", "--dry-run=server", "-o", "json", "-f", "-", stdin=body))["spec"])


def read_pod_fields(api: ApiServer, spec: dict[str, Any]) -> dict[str, Any]:
    fields = apply_defaults(api, "v1", "Pod", spec)
    (container,) = fields.pop("containers")
    return fields | {f"container.{name}": value for name, value in container.items()}


@pytest.mark.parametrize("image", ["team/sft", "team/sft:latest", "team/sft:1.0"])
def test_pod_differs_from_that_of_a_job_only_as_intended(api: ApiServer, image: str) -> None:
    template = {"restartPolicy": "OnFailure", "containers": [{"name": CONTAINER, "image": image, "command": COMMAND}]}
    plain_job = apply_defaults(api, "batch/v1", "Job", {"template": {"spec": template}})
    plain = read_pod_fields(api, plain_job["template"]["spec"])

    job = replace(builders.job(image=image, command=COMMAND), agent_image="agent:1")
    ours = read_pod_fields(api, build_rank_pod(job, 0, 0, Platform(server_url="wss://operator", cluster="c"))["spec"])

    assert {name for name in plain | ours if plain.get(name) != ours.get(name)} == INTENDED_DIFFERENCES
