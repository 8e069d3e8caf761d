"""Builds job objects as the API server returns them."""

import copy
from typing import Any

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
    return api.dry_run_job(job)
