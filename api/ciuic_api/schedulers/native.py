"""The adapter for the PodGroups of Kubernetes itself. Spares are members, but the gang does not wait for them."""

from collections.abc import Iterator
from typing import Any

from ciuic_api.names import Resource

from .adapter import Context, Group, GroupOperation, Json, Request, Scheduler, Topology, TopologyMode, find_condition


class Native(Scheduler[Group]):
    name = "Kubernetes"
    kind = "PodGroup"
    resource = Resource("scheduling.k8s.io", "v1beta1", "podgroups")
    installation = "use Kubernetes 1.37 or later with that API and the GenericWorkload feature gate enabled"
    label_domains = ("scheduling.k8s.io",)

    def find_errors(self, request: Request, topology: Topology | None) -> Iterator[str]:
        if topology is not None and topology.mode is TopologyMode.PREFERRED:
            yield "spec.scheduling.topology.mode is Preferred, which Kubernetes PodGroups do not support; use Required"

    def read_group(self, body: Json, **identity: Any) -> Group:
        unscheduled = find_condition(body.get("status") or {}, "PodGroupInitiallyScheduled", "False")
        size = body["spec"]["schedulingPolicy"].get("gang", {}).get("minCount", 0)
        return Group(size=size, message=unscheduled.get("message"), **identity)

    async def build_group(self, context: Context) -> Json:
        spec = _build_size(context)
        if priority_class := context.request.pod_spec.get("priorityClassName"):
            spec["priorityClassName"] = priority_class
        if context.topology is not None:
            spec["schedulingConstraints"] = {"topology": [{"key": context.topology.key}]}
        return {"spec": spec}

    async def build_patch(self, context: Context, group: Group, operation: GroupOperation) -> Json:
        return {"spec": _build_size(context)}

    async def build_membership(self, context: Context, group: Group, quota_index: int | None) -> Json:
        return {"spec": {"schedulingGroup": {"podGroupName": context.group_name}}}


def _build_size(context: Context) -> Json:
    return {"schedulingPolicy": {"gang": {"minCount": context.request.nodes}}}


NATIVE = Native()
