"""Builds job objects as the API server returns them."""

import copy
from typing import Any

from pydantic import ValidationError

from deepseekjob.manifests.validation import parse_spec
from tools.processes.api_server import ApiServer, Response

BODY: dict[str, Any] = {
    "apiVersion": "ciuic.io/v1alpha1",
    "kind": "DeepSeekJob",
    "metadata": {
        "name": "tiny",
        "namespace": "team",
        "uid": "u-1",
        "resourceVersion": "12",
        "generation": 3,
        "creationTimestamp": "2026-11-30T12:00:00Z",
    },
    "spec": {"nodes": 2, "accelerator": "cpu", "image": "trainer:1", "training": {"steps": 10}},
}


def body(meta: dict[str, Any] | None = None, status: dict[str, Any] | None = None, **spec: Any) -> dict[str, Any]:
    result = copy.deepcopy(BODY)
    result["metadata"] |= meta or {}
    result["spec"] |= spec
    if spec.get("command"):
        del result["spec"]["training"]
    if status is not None:
        result["status"] = status
    return result


Json = dict[str, Any]


def applied(api: ApiServer, training: Json | None, **fields: Any) -> Response:
    spec = {
        "nodes": 1,
        "accelerator": "cpu",
        "training": {"steps": 100, "sequenceLength": 64, **training} if training is not None else None,
        "checkpoint": {"path": "s3://ckpt/x"},
        **fields,
    }
    job = {"apiVersion": "ciuic.io/v1alpha1", "kind": "DeepSeekJob", "metadata": {"name": "rules"}, "spec": spec}
    return dry_run(api, job)


def dry_run(api: ApiServer, job: Json) -> Response:
    """Return the API server's response to a job, after checking that a local run judges its spec in the same way."""
    from deepseekjob.manifests.rules import find_rule_errors  # Its library is installed only on Linux.

    response = api.dry_run_job(job)
    try:
        errors = find_rule_errors(parse_spec(job))
    except ValidationError:
        return response  # Then the operator refuses the job, even if the API server does not.
    assert bool(errors) == bool(response.error), (errors, response.error)
    return response
