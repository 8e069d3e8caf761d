"""The adapter for Volcano. Spares are members of the PodGroup, but the gang does not wait for them."""

from decimal import Decimal
from typing import Any

from ciuic_api.names import Resource
from ciuic_api.schema import parse_quantity

from .adapter import (
    Context,
    Group,
    GroupOperation,
    Json,
    Request,
    Scheduler,
    SchedulerError,
    TopologyMode,
    find_condition,
    normalize_amounts,
)

HYPER_NODES = Resource("topology.volcano.sh", "v1alpha1", "hypernodes")
GROUP_ANNOTATIONS = ("scheduling.k8s.io/group-name", "scheduling.volcano.sh/group-name")


class Volcano(Scheduler[Group]):
    name = "Volcano"
    kind = "PodGroup"
    resource = Resource("scheduling.volcano.sh", "v1beta1", "podgroups")
    installation = "install Volcano"
    scheduler_name = "volcano"
    listed_resources = (HYPER_NODES,)
    label_domains = ("volcano.sh",)
    queue_advice = "for a Volcano queue, set gangScheduler: Volcano"
    silence_advice = "Check that the scheduler is running and that the queue exists."

    def get_queue(self, request: Request) -> str:
        return request.queue or "default"

    def read_group(self, body: Json, **identity: Any) -> Group:
        unschedulable = find_condition(body.get("status") or {}, "Unschedulable")
        size = body["spec"].get("minMember", 0)
        demand = normalize_amounts(body["spec"].get("minResources", {}))
        return Group(size=size, demand=demand, message=unschedulable.get("message"), **identity)

    def describe_demand(self, pod_spec: Json, size: int) -> Json:
        return normalize_amounts({name: amount * size for name, amount in _sum_requests(pod_spec).items()})

    async def build_group(self, context: Context) -> Json:
        spec = {**_build_size(context), "queue": self.get_queue(context.request)}
        if priority_class := context.request.pod_spec.get("priorityClassName"):
            spec["priorityClassName"] = priority_class
        if context.topology is not None:
            await _require_tier(context, context.topology.key)
            mode = "hard" if context.topology.mode is TopologyMode.REQUIRED else "soft"
            spec["networkTopology"] = {"mode": mode, "highestTierName": context.topology.key}
        return {"spec": spec}

    async def build_patch(self, context: Context, group: Group, operation: GroupOperation) -> Json:
        return {"spec": _build_size(context)}

    async def build_membership(self, context: Context, group: Group, quota_index: int | None) -> Json:
        return {
            "metadata": {"annotations": dict.fromkeys(GROUP_ANNOTATIONS, context.group_name)},
            "spec": {"schedulerName": context.pod["spec"].get("schedulerName", self.scheduler_name)},
        }


async def _require_tier(context: Context, name: str) -> None:
    """Raise SchedulerError if no HyperNode has this tier name, because Volcano would ignore the topology."""
    hyper_nodes = await context.list_objects(HYPER_NODES)
    tiers = sorted({tier for item in hyper_nodes if (tier := item.get("spec", {}).get("tierName"))})
    if name not in tiers:
        remedy = f"use one of {', '.join(tiers)}" if tiers else "create HyperNodes or remove the topology"
        raise SchedulerError(f"spec.scheduling.topology.key is {name}, but no HyperNode has that tierName; {remedy}")


def _build_size(context: Context) -> Json:
    nodes = context.request.nodes
    requests = _sum_requests(context.pod["spec"])
    totals = {name: f"{(amount * nodes).normalize():f}" for name, amount in requests.items()}
    return {"minMember": nodes, "minResources": totals}


def _sum_requests(pod_spec: Json) -> dict[str, Decimal]:
    """Add up the requests of the containers that run for the pod's lifetime. Requests default to limits."""
    sidecars = [item for item in pod_spec.get("initContainers", ()) if item.get("restartPolicy") == "Always"]
    totals: dict[str, Decimal] = {}
    for container in (*pod_spec["containers"], *sidecars):
        resources = container.get("resources", {})
        for name, amount in (resources.get("limits", {}) | resources.get("requests", {})).items():
            totals[name] = totals.get(name, Decimal(0)) + parse_quantity(str(amount))
    return totals


VOLCANO = Volcano()
