"""These pure functions build a job's Kueue Workload and PodGroup, and add pods to them."""

import hashlib
import json
from collections.abc import Iterable, Mapping
from decimal import Decimal
from typing import Any

from ciuic_api import names
from ciuic_api.schema import parse_quantity
from ciuic_api.spec.scheduling import (
    KUEUE_PREFIX,
    TOPOLOGY_ANNOTATIONS,
    TOPOLOGY_GATE,
    Scheduler,
    Topology,
    TopologyMode,
    find_topology,
)
from ciuic_operator.core.model import Job, PodBody
from ciuic_operator.core.revision import normalize_template

from .template_merge import merge_template

POD_SET = "ranks"
"""Rank pods and spares share one pod set, so that they get the same resource flavor and topology domain."""
VOLCANO_GROUP_ANNOTATIONS = ("scheduling.k8s.io/group-name", "scheduling.volcano.sh/group-name")
PLACEMENT_FIELDS = (
    *("affinity", "nodeSelector", "overhead", "priorityClassName", "resourceClaims", "resources", "runtimeClassName"),
    *("tolerations", "topologySpreadConstraints"),
)
"""These pod fields and the containers' resources determine which quota and nodes a pod can use."""

Manifest = dict[str, Any]


def format_group_name(job: Job) -> str:
    """Return the name of a job's groups. It contains part of the UID, so a recreated job cannot inherit an admission."""
    return f"{job.name}-{job.uid[:8]}"


def count_workload_pods(job: Job) -> int:
    """Return the number of pods that a job needs quota for. An elastic job keeps the quota for its full size."""
    return job.spec.nodes + job.watchdog_config.spares


def hash_group_settings(job: Job, scheduler: Scheduler) -> str:
    """Hash the settings that cannot change while a group has pods.

    Only the user's input is hashed, so an operator upgrade that builds pods differently does not stop running jobs.
    """
    topology = _get_topology(job, scheduler)
    placement = _select_placement_fields(_get_template_spec(job), ("name", "resources", "restartPolicy"))
    for key in ("containers", "initContainers"):
        placement[key] = [container for container in placement.get(key, ()) if container.get("resources")]
    settings: list[Any] = [job.spec.nodes, job.spec.ranks_per_node, topology and topology.to_json(), placement]
    settings += _list_added_resources(job)
    if scheduler is Scheduler.KUEUE and job.queue is not None:
        settings += [job.queue.name, job.queue.max_seconds, job.queue.annotations]
    else:
        settings.append(job.spec.scheduling.queue)
    return hashlib.sha256(json.dumps(settings, sort_keys=True).encode()).hexdigest()[:12]


def _list_added_resources(job: Job) -> list[Any]:
    """List the editable settings outside podTemplate that change a pod's requests: RDMA devices and the memory tier."""
    rdma, checkpoint = job.spec.network.rdma, job.spec.checkpoint
    tier = checkpoint and (checkpoint.memory.size_limit or [checkpoint.memory.peers, job.spec.min_world_size])
    return [rdma.resource_name, rdma.count, rdma.resource_claim_template_name, tier]


def get_pod_priority_class(job: Job) -> str:
    return str(_get_template_spec(job).get("priorityClassName") or "")


def build_workload(job: Job, pod: PodBody, priority: Manifest) -> Manifest:
    """Build a Kueue Workload for pods like `pod`. `priority` holds the Workload's priority fields."""
    assert job.queue is not None
    request = {"podIndexLabel": names.LABEL_QUOTA_INDEX}
    if (topology := _get_topology(job, Scheduler.KUEUE)) is not None:
        request[topology.mode.lower()] = topology.key
    # Environment variables are left out, because more people can read Workloads than pods.
    template = _select_placement_fields(pod["spec"], ("name", "image", "resources", "restartPolicy"))
    pod_set = {
        "name": POD_SET,
        "count": count_workload_pods(job),
        "template": {"spec": template},
        "topologyRequest": request,
    }
    spec = {"queueName": job.queue.name, "podSets": [pod_set], **priority}
    if job.queue.max_seconds:
        spec["maximumExecutionTimeSeconds"] = int(job.queue.max_seconds)
    metadata = _build_metadata(job, Scheduler.KUEUE, pod)
    metadata["labels"][f"{KUEUE_PREFIX}job-uid"] = job.uid
    metadata["annotations"] |= {**dict(job.queue.annotations), names.ANNOTATION_AVOID: ",".join(job.avoid_nodes)}
    return {"kind": "Workload", "metadata": metadata, "spec": spec}


def build_pod_group(job: Job, scheduler: Scheduler, pod: PodBody) -> Manifest:
    """Build a Volcano or Kubernetes PodGroup for pods like `pod`. Spares are members, but the gang does not wait for them."""
    spec = build_pod_group_size(job, scheduler, pod)
    if priority_class := get_pod_priority_class(job):
        spec["priorityClassName"] = priority_class
    topology = _get_topology(job, scheduler)
    if scheduler is Scheduler.VOLCANO:
        spec["queue"] = job.spec.scheduling.queue or "default"
        if topology is not None:
            mode = "hard" if topology.mode is TopologyMode.REQUIRED else "soft"
            spec["networkTopology"] = {"mode": mode, "highestTierName": topology.key}
    elif topology is not None:
        spec["schedulingConstraints"] = {"topology": [{"key": topology.key}]}
    return {"kind": "PodGroup", "metadata": _build_metadata(job, scheduler, pod), "spec": spec}


def build_pod_group_size(job: Job, scheduler: Scheduler, pod: PodBody) -> Manifest:
    """Build the fields of a PodGroup's spec that depend on the job's current number of nodes."""
    if scheduler is Scheduler.KUBERNETES:
        return {"schedulingPolicy": {"gang": {"minCount": job.nodes}}}
    totals = {name: f"{(amount * job.nodes).normalize():f}" for name, amount in _sum_requests(pod["spec"]).items()}
    return {"minMember": job.nodes, "minResources": totals}


def join_pod_group(job: Job, scheduler: Scheduler, pod: PodBody) -> PodBody:
    """Return a copy of a pod that is a member of the job's PodGroup."""
    name = format_group_name(job)
    if scheduler is Scheduler.KUBERNETES:
        return merge_template(pod, {"spec": {"schedulingGroup": {"podGroupName": name}}})
    annotations = dict.fromkeys(VOLCANO_GROUP_ANNOTATIONS, name)
    spec = {"schedulerName": pod["spec"].get("schedulerName", "volcano")}
    return merge_template(pod, {"metadata": {"annotations": annotations}, "spec": spec})


def join_workload(
    job: Job, pod: PodBody, quota_index: int, updates: Iterable[Mapping[str, Any]], has_topology: bool
) -> PodBody:
    """Return a copy of a pod that runs where Kueue has admitted the job.

    Each of `updates` comes from a resource flavor or an admission check, and has the fields of Kueue's PodSetUpdate.
    With `has_topology`, the pod is gated until Kueue has selected the domain for its quota index.
    """
    labels = {f"{KUEUE_PREFIX}podset": POD_SET, names.LABEL_QUOTA_INDEX: str(quota_index)}
    annotations = {f"{KUEUE_PREFIX}workload": format_group_name(job)}
    node_selector: dict[str, str] = {}
    tolerations = list(pod["spec"].get("tolerations", ()))
    for update in updates:
        labels |= update.get("labels", {})
        annotations |= update.get("annotations", {})
        node_selector |= update.get("nodeSelector", {})
        tolerations += [entry for entry in update.get("tolerations", ()) if entry not in tolerations]
    spec: Manifest = {"nodeSelector": node_selector, "tolerations": tolerations}
    if has_topology:
        spec["schedulingGates"] = [*pod["spec"].get("schedulingGates", ()), {"name": TOPOLOGY_GATE}]
        if (topology := _get_topology(job, Scheduler.KUEUE)) is not None:
            annotations[TOPOLOGY_ANNOTATIONS[topology.mode]] = topology.key
        else:
            annotations[f"{KUEUE_PREFIX}podset-unconstrained-topology"] = "true"
    return merge_template(pod, {"metadata": {"labels": labels, "annotations": annotations}, "spec": spec})


def _build_metadata(job: Job, scheduler: Scheduler, pod: PodBody) -> Manifest:
    return {
        "name": format_group_name(job),
        "namespace": job.namespace,
        "labels": {names.LABEL_JOB: job.name},
        "annotations": {names.ANNOTATION_GROUP_HASH: hash_group_settings(job, scheduler)},
        "ownerReferences": pod["metadata"]["ownerReferences"],
    }


def _get_template_spec(job: Job) -> Manifest:
    return {} if job.pod_error else normalize_template(job.spec.pod_template or {}).get("spec", {})


def _get_topology(job: Job, scheduler: Scheduler) -> Topology | None:
    """Return the topology that a scheduler must apply. If a job uses two schedulers, only Kueue does."""
    if job.pod_error or (job.queue is not None and scheduler is not Scheduler.KUEUE):
        return None
    return find_topology(job.spec.scheduling, job.spec.pod_template or {})


def _select_placement_fields(pod_spec: Manifest, container_fields: tuple[str, ...]) -> Manifest:
    selected = {key: pod_spec[key] for key in PLACEMENT_FIELDS if pod_spec.get(key)}
    for key in ("containers", "initContainers"):
        if containers := pod_spec.get(key):
            selected[key] = [{field: item[field] for field in container_fields if field in item} for item in containers]
    return selected


def _sum_requests(pod_spec: Manifest) -> dict[str, Decimal]:
    """Add up the requests of the containers that run for the pod's lifetime. Requests default to limits."""
    sidecars = [item for item in pod_spec.get("initContainers", ()) if item.get("restartPolicy") == "Always"]
    totals: dict[str, Decimal] = {}
    for container in (*pod_spec["containers"], *sidecars):
        resources = container.get("resources", {})
        for name, amount in (resources.get("limits", {}) | resources.get("requests", {})).items():
            totals[name] = totals.get(name, Decimal(0)) + parse_quantity(str(amount))
    return totals
