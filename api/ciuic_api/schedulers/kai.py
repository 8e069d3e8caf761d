"""The adapter for the KAI Scheduler. Spares are members of the PodGroup, but the gang does not wait for them.

KAI's own pod grouper gives a job kind that it does not know a gang of one pod. The pods therefore opt out of it and
join the job's PodGroup, and this module reads the labels that the pod grouper would read.
"""

from collections.abc import Iterator
from typing import Any

from ciuic_api.names import Resource

from .adapter import Context, Group, GroupOperation, Json, Request, Scheduler, SchedulerError, Topology

PREFIX = "kai.scheduler/"
LABEL_QUEUE = f"{PREFIX}queue"
LABEL_PREEMPTIBILITY = f"{PREFIX}preemptibility"
LABEL_NODE_POOL = f"{PREFIX}node-pool"
TOPOLOGIES = Resource("kai.scheduler", "v1alpha1", "topologies")
NEVER_STALE = "-1s"
"""By default, KAI deletes all pods of a gang that has lacked one for a minute. They may hold the newest checkpoint."""


class Kai(Scheduler[Group]):
    name = "KAI"
    kind = "PodGroup"
    resource = Resource("scheduling.run.ai", "v2alpha2", "podgroups")
    installation = "install the KAI Scheduler 0.17 or later"
    scheduler_name = "kai-scheduler"
    listed_resources = (TOPOLOGIES,)
    queue_advice = "for a KAI queue, set gangScheduler: KAI"
    silence_advice = "Check that the scheduler is running and that the queue exists."

    def get_queue(self, request: Request) -> str:
        return request.queue or _get_label(request, LABEL_QUEUE) or "default-queue"

    def find_errors(self, request: Request, topology: Topology | None) -> Iterator[str]:
        if not self.is_requested(request):
            return
        label = _get_label(request, LABEL_QUEUE)
        if label and label != self.get_queue(request):
            yield f"spec.scheduling.queue is {request.queue}, but the label {LABEL_QUEUE} is {label}; keep only one"
        for key in request.pod_metadata.get("annotations") or ():
            if key.startswith((f"{PREFIX}topology", f"{PREFIX}segment")):
                yield f"spec.podTemplate has the annotation {key}, which has no effect; use spec.scheduling.topology"

    def get_fixed_settings(self, request: Request) -> Json:
        labels = {name: _get_label(request, name) for name in (LABEL_PREEMPTIBILITY, LABEL_NODE_POOL)}
        return super().get_fixed_settings(request) | labels

    def read_group(self, body: Json, **identity: Any) -> Group:
        messages = []
        for condition in (body.get("status") or {}).get("schedulingConditions") or ():
            if (condition.get("type"), condition.get("status")) == ("UnschedulableOnNodePool", "True"):
                messages += [reason.get("message", "") for reason in condition.get("reasons") or [condition]]
        return Group(size=body["spec"].get("minMember", 0), message=" ".join(messages) or None, **identity)

    async def build_group(self, context: Context) -> Json:
        request = context.request
        spec: Json = {"minMember": request.nodes, "queue": self.get_queue(request), "stalenessGracePeriod": NEVER_STALE}
        if priority_class := request.pod_spec.get("priorityClassName"):
            spec["priorityClassName"] = priority_class
        if preemptibility := _get_label(request, LABEL_PREEMPTIBILITY):
            spec["preemptibility"] = preemptibility
        if (topology := context.topology) is not None:
            spec["topologyConstraint"] = {
                "topology": await _find_topology_name(context, topology.key),
                f"{topology.mode.lower()}TopologyLevel": topology.key,
            }
        node_pool = _get_label(request, LABEL_NODE_POOL)
        return {"metadata": {"labels": {LABEL_NODE_POOL: node_pool} if node_pool else {}}, "spec": spec}

    async def build_patch(self, context: Context, group: Group, operation: GroupOperation) -> Json:
        return {"spec": {"minMember": context.request.nodes}}

    async def build_membership(self, context: Context, group: Group, quota_index: int | None) -> Json:
        return {
            "metadata": {
                "labels": {LABEL_QUEUE: self.get_queue(context.request)},
                "annotations": {"pod-group-name": context.group_name, f"{PREFIX}skip-podgrouper": "true"},
            },
            "spec": {"schedulerName": context.pod["spec"].get("schedulerName", self.scheduler_name)},
        }


def _get_label(request: Request, name: str) -> str | None:
    labels = {**request.labels, **(request.pod_metadata.get("labels") or {})}
    return labels.get(name) or None


async def _find_topology_name(context: Context, key: str) -> str:
    """Return the first Topology that has a node label as a level. Raises SchedulerError if there is none."""
    names: dict[str, str] = {}
    for item in await context.list_objects(TOPOLOGIES):
        for level in item["spec"]["levels"]:
            names.setdefault(level["nodeLabel"], item["metadata"]["name"])
    if key not in names:
        remedy = f"use one of {', '.join(sorted(names))}" if names else "create a Topology or remove the topology"
        raise SchedulerError(f"spec.scheduling.topology.key is {key}, but no Topology of KAI has that level; {remedy}")
    return names[key]


KAI = Kai()
