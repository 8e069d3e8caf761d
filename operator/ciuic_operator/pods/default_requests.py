"""Requests CPUs and snapshot memory for a pod whose template does not mention them.

These requests are estimates, so they give way to everything that a user or an administrator has stated: a request or a
limit in the template, a queue's quota, and a namespace's LimitRange. They never become limits.
"""

import copy
import re
from typing import Any

from ciuic_api import names
from ciuic_operator.model.plan import PodBody
from ciuic_operator.model.world import Job

ANNOTATION = "ciuic.io/default-requests"
"""This annotation lists the resources whose requests the operator has estimated."""
CPUS_PER_DEVICE = 2
"""A rank keeps its main thread and a communication thread busy. More would not fit on cloud nodes with 4 CPUs per
GPU."""
MAX_MEMORY_BYTES_PER_RANK = 48 * 2**30
"""An estimate never raises a pod's memory above this, because the trainer can do with less. This fits nodes with 64 GB
per GPU."""

_SIZE_IN_NAME = re.compile(r"[-_](\d{1,3}(?:\.\d{1,2})?)([bm])(?![a-z0-9])")
_NOT_OF_THAT_SIZE = re.compile(r"tiny-|random|test|dummy|draft|eagle")
"""Test models and draft models are named after a much larger model."""


def estimate_parameters(pretrained: str) -> int | None:
    """Return the parameter count that a Hugging Face model ID states, such as 8 billion for Qwen/Qwen3-8B, or None."""
    text = pretrained.lower()
    if text.startswith(("/", "s3://")) or _NOT_OF_THAT_SIZE.search(text):
        return None
    match = _SIZE_IN_NAME.search(text.rpartition("/")[2])
    if match is None:
        return None
    return round(float(match[1]) * (10**9 if match[2] == "b" else 10**6))


def add_default_requests(job: Job, pod: PodBody, trainer: dict[str, Any], snapshot_bytes: int) -> None:
    """Add the requests. `snapshot_bytes` is the estimated size of snapshots that nothing else reserves, or 0."""
    annotations = pod["metadata"]["annotations"]
    annotations.pop(ANNOTATION, None)  # Discard any value from the pod template.
    if job.quota_scheduler is not None:  # A queue never admits a job that requests a resource without a quota.
        return
    resources = trainer["resources"]
    defaults = {}
    # A fraction of a GPU has another resource name. Many such pods share one node.
    if job.claims.has_accelerators or job.spec.vendor.resource in resources.get("limits", {}):
        defaults["cpu"] = str(CPUS_PER_DEVICE * job.spec.ranks_per_node)
    if snapshot_bytes:
        defaults["memory"] = str(min(snapshot_bytes, MAX_MEMORY_BYTES_PER_RANK * job.spec.ranks_per_node))
    for owner in (trainer, pod["spec"]):
        for kind in ("requests", "limits"):
            for name in owner.get("resources", {}).get(kind, {}):
                defaults.pop(name, None)
    if defaults:
        resources.setdefault("requests", {}).update(defaults)
        annotations[ANNOTATION] = ",".join(defaults)


def remove_default_requests(pod: PodBody) -> PodBody | None:
    """Return a copy of the pod without the estimated requests, or None if it has none."""
    if ANNOTATION not in pod["metadata"].get("annotations", {}):
        return None
    pod = copy.deepcopy(pod)
    estimated = pod["metadata"]["annotations"].pop(ANNOTATION).split(",")
    for container in (*pod["spec"]["initContainers"], *pod["spec"]["containers"]):
        if container["name"] in (names.CONTAINER, names.AGENT_INIT_CONTAINER):
            for name in estimated:
                container["resources"]["requests"].pop(name, None)
    return pod
