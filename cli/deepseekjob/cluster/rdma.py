"""Derives a class's RDMA settings from the extended resources that the nodes offer.

Kubernetes does not say which resources are RDMA devices, so they are recognized by their names. Whether the adapters
work is known only inside a pod, where the agent tests them. See docs/cluster/network.md.
"""

import re
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

import yaml

from ciuic_api.schema import parse_quantity
from ciuic_api.spec.pod.settings import RdmaMode
from deepseekjob.errors import ApiRejectedError, NotFoundError

from .kube import Cluster, Json

RDMA_RESOURCE = re.compile(r"rdma|infiniband|mlnx|mellanox|hostdev|sriov|(?<![a-z])(?:efa|ib|hca|roce)(?![a-z])")
EFA_RESOURCE = "vpc.amazonaws.com/efa"
ERDMA_RESOURCE = "aliyun/erdma"
NETWORK_DEFINITIONS = "/apis/k8s.cni.cncf.io/v1/network-attachment-definitions"
NETWORK_RESOURCE_ANNOTATION = "k8s.v1.cni.cncf.io/resourceName"
MAX_ADAPTERS = 8
"""A plugin that offers more units per node shares its adapters or splits them, so a pod needs only one unit."""


class Advice(NamedTuple):
    explanation: str
    class_settings: str
    """YAML for the spec of a DeepSeekJobClass."""


def suggest_rdma_settings(cluster: Cluster, nodes: Sequence[Json]) -> Advice:
    """Return the settings for the RDMA resource that the most of the accelerator `nodes` offer."""
    units = _collect_units(nodes)
    if not units:
        explanation = (
            "no accelerator node offers an RDMA resource: install the device plugin of your adapters (see"
            " docs/cluster/network.md), or accept TCP with the settings below"
        )
        return Advice(explanation, _format_settings({"mode": str(RdmaMode.DISABLED)}))
    resource, *others = sorted(units, key=lambda name: (-len(units[name]), name))
    count = min(units[resource])
    rdma: Json = {"mode": str(RdmaMode.SHARED_DEVICE), "resourceName": resource}
    if resource == EFA_RESOURCE:
        rdma["count"] = count
        note = "the image needs libfabric and aws-ofi-nccl"
    elif resource == ERDMA_RESOURCE:
        rdma["mode"] = str(RdmaMode.HOST_NETWORK)
        note = "the image needs Alibaba's eRDMA libraries"
    elif network := _find_network(cluster, resource):
        count = count if count <= MAX_ADAPTERS else 1
        rdma |= {"mode": str(RdmaMode.SRIOV), "count": count, "networks": ",".join([network] * count)}
        note = f"it belongs to the network {network}"
    else:
        note = "RoCE adapters also need network.rdma.networks or the mode HostNetwork"
    explanation = f"{len(units[resource])} of {len(nodes)} accelerator nodes offer {resource} ({note})"
    if others:
        explanation += f"; they also offer {', '.join(others)}, which a class can add in resources.limits"
    return Advice(explanation, _format_settings(rdma))


def _collect_units(nodes: Sequence[Json]) -> dict[str, list[int]]:
    """Return, for each RDMA resource, how many units each node that offers it has."""
    units = defaultdict(list)
    for node in nodes:
        for resource, quantity in node["status"].get("allocatable", {}).items():
            if "/" in resource and RDMA_RESOURCE.search(resource.lower()) and quantity != "0":
                units[resource].append(int(parse_quantity(quantity)))
    return units


def _find_network(cluster: Cluster, resource: str) -> str | None:
    """Return the Multus network whose interfaces are devices of the resource, as NAMESPACE/NAME."""
    with suppress(NotFoundError, ApiRejectedError):  # Multus is not installed, or the user may not read its networks.
        for definition in cluster.list_objects(NETWORK_DEFINITIONS):
            metadata = definition["metadata"]
            if metadata.get("annotations", {}).get(NETWORK_RESOURCE_ANNOTATION) == resource:
                return f"{metadata['namespace']}/{metadata['name']}"
    return None


def _format_settings(rdma: Json) -> str:
    return yaml.safe_dump({"spec": {"network": {"rdma": rdma}}}, sort_keys=False, width=float("inf"))
