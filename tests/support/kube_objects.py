"""Builders for job and pod objects as the API server returns them."""

import base64
import json
from typing import Any

from ciuic_api.names import slot_label


def job_body(
    uid: str = "u",
    version: int = 1,
    name: str = "tiny",
    meta: dict[str, Any] | None = None,
    status: dict[str, Any] | None = None,
    **spec: Any,
) -> dict[str, Any]:
    body: dict[str, Any] = {
        "apiVersion": "ciuic.io/v1alpha1",
        "kind": "DeepSeekJob",
        "metadata": {
            "name": name,
            "namespace": "team",
            "uid": uid,
            "resourceVersion": str(version),
            "generation": 1,
            "creationTimestamp": "2026-11-30T12:00:00Z",
            **(meta or {}),
        },
        "spec": {"nodes": 2, "accelerator": "cpu", "command": ["python", "x.py"], **spec},
    }
    if status is not None:
        body["status"] = status
    return body


def job_class(namespace: str, **settings: Any) -> dict[str, Any]:
    """Return the default class of a namespace, which also gives the class its name."""
    body = {"apiVersion": "ciuic.io/v1alpha1", "kind": "DeepSeekJobClass", "metadata": {"name": namespace}}
    return body | {"spec": {"defaultFor": [namespace], **settings}}


def pod_body(
    name: str, version: int = 1, owner: str = "u", job: str = "tiny", slot: int = 0, incarnation: int = 0, **parts: Any
) -> dict[str, Any]:
    return {
        "metadata": {
            "name": name,
            "namespace": "team",
            "uid": f"uid-{name}",
            "resourceVersion": str(version),
            "labels": {
                "ciuic.io/job": job,
                "ciuic.io/slot": slot_label(slot),
                "ciuic.io/incarnation": str(incarnation),
            },
            "ownerReferences": [{"uid": owner, "controller": True}],
            **parts.pop("metadata", {}),
        },
        **parts,
    }


def pod_token(pod_uid: str, signature: str = "valid") -> str:
    """Return a string in the format of a service account token that is bound to a pod."""
    payload = json.dumps({"kubernetes.io": {"pod": {"uid": pod_uid}}}).encode()
    return f"header.{base64.urlsafe_b64encode(payload).decode().rstrip('=')}.{signature}"
