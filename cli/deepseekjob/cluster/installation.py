"""Checks whether the operator is installed and the cluster can run jobs."""

import enum
from collections import Counter
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import suppress
from itertools import chain
from typing import NamedTuple

from ciuic.protocol.accelerators import VENDORS
from ciuic_api.device_claims import RESOURCE_SLICES, get_driver_name
from ciuic_api.plurals import format_count
from ciuic_api.spec.job import Accelerator
from ciuic_api.spec.job_class import CLASSES, ClassError, read_class, select_class
from deepseekjob.errors import ApiRejectedError, NotFoundError

from .kube import Cluster, Json
from .liveness import Liveness, check_operator
from .rdma import suggest_rdma_settings

SELECTOR = "app.kubernetes.io/name=deepseekjob"


class Health(enum.StrEnum):
    OK = "OK"
    SKIPPED = "Skipped"
    WARNING = "Warning"
    ERROR = "Error"


class Check(NamedTuple):
    name: str
    health: Health
    details: str
    class_settings: str = ""
    """YAML for the spec of a DeepSeekJobClass that would resolve the finding."""


def check_installation(cluster: Cluster) -> Iterator[Check]:
    """Yield the result of each check. Checks that the user has no permission for are skipped."""
    checks: dict[str, Callable[[Cluster], tuple[Health, str] | tuple[Health, str, str]]] = {
        "API": _check_api,
        "Operator": _check_operator,
        "Admission policy": _check_policy,
        "Nodes": _check_nodes,
        "Job classes": _check_classes,
        "RDMA": _check_rdma,
    }
    for name, check in checks.items():
        try:
            yield Check(name, *check(cluster))
        except NotFoundError as error:
            yield Check(name, Health.ERROR, str(error))
        except ApiRejectedError as error:
            if error.code != 403:
                raise
            yield Check(name, Health.SKIPPED, "you do not have permission to check this")


def list_operators(cluster: Cluster) -> list[dict[str, str]]:
    """Return the namespace, name, version and image of each operator Deployment in the cluster."""
    return [
        {
            "namespace": deployment["metadata"]["namespace"],
            "name": deployment["metadata"]["name"],
            "version": deployment["metadata"]["labels"].get("app.kubernetes.io/version", "unknown"),
            "image": deployment["spec"]["template"]["spec"]["containers"][0]["image"],
        }
        for deployment in cluster.list_objects("/apis/apps/v1/deployments", SELECTOR)
    ]


def _check_api(cluster: Cluster) -> tuple[Health, str]:
    return Health.OK, f"{format_count(len(cluster.list_jobs()), 'job')} in namespace {cluster.namespace}"


def _check_operator(cluster: Cluster) -> tuple[Health, str]:
    state = check_operator(cluster)
    if state.warning is None:
        return Health.OK, f"running; {state.evidence}"
    if state.liveness is Liveness.UNKNOWN:
        return Health.WARNING, state.warning
    return Health.ERROR, f"{state.warning} with: kubectl describe pods -A -l {SELECTOR}"


def _check_classes(cluster: Cluster) -> tuple[Health, str]:
    classes = cluster.list_objects(CLASSES.path())
    errors = []
    for body in classes:
        try:
            read_class(body["metadata"]["name"], body["spec"])
        except ClassError as error:
            errors.append(str(error))
    try:
        default = select_class(classes, cluster.namespace, None)
    except ClassError as error:
        errors.append(str(error))
    if errors:
        return Health.ERROR, "\n".join(dict.fromkeys(errors))
    return (
        Health.OK,
        f"{len(classes)} in the cluster; the default of namespace {cluster.namespace} is {default.name or 'none'}",
    )


def _check_policy(cluster: Cluster) -> tuple[Health, str]:
    bindings = cluster.list_objects("/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicybindings")
    if any(binding["metadata"]["name"] == "deepseekjob-metadata" for binding in bindings):
        return Health.OK, "installed"
    return Health.WARNING, "invalid labels and annotations are not rejected; set the chart value policies.install"


def list_devices(cluster: Cluster, nodes: Sequence[Json]) -> Counter[str]:
    """Count the nodes that offer each extended resource and each DRA driver. Raises ApiRejectedError."""
    return Counter(chain.from_iterable(_list_devices_per_node(cluster, nodes)))


def _list_devices_per_node(cluster: Cluster, nodes: Sequence[Json]) -> list[set[str]]:
    devices = []
    for node in nodes:
        allocatable = node.get("status", {}).get("allocatable", {})
        devices.append({resource for resource, quantity in allocatable.items() if "/" in resource and quantity != "0"})
    if find_accelerator(set(chain.from_iterable(devices))) is Accelerator.CPU:
        with suppress(NotFoundError):  # The cluster is older than Kubernetes 1.34.
            by_name = {node.get("metadata", {}).get("name"): found for node, found in zip(nodes, devices, strict=True)}
            for item in cluster.list_objects(RESOURCE_SLICES.path()):
                node_name = item["spec"].get("nodeName")
                if item["spec"].get("devices") and node_name in by_name:
                    by_name[node_name].add(item["spec"]["driver"])
    return devices


def find_accelerator(offered: Container[str]) -> Accelerator:
    """Return the first built-in accelerator whose extended resource or DRA driver is offered, or the CPU."""
    for name, vendor in VENDORS.items():
        if vendor.resource and (vendor.resource in offered or get_driver_name(vendor.resource) in offered):
            return Accelerator(name)
    return Accelerator.CPU


def _check_nodes(cluster: Cluster) -> tuple[Health, str]:
    ready = _list_ready_nodes(cluster)
    if not ready:
        return Health.WARNING, "no node is ready and schedulable; run: kubectl get nodes"
    offered = list_devices(cluster, ready)
    summary = ", ".join([f"{len(ready)} ready", *(f"{count} with {name}" for name, count in sorted(offered.items()))])
    if find_accelerator(offered) is Accelerator.CPU:
        return (
            Health.WARNING,
            f"{summary}, none with a known accelerator; install its device plugin or use accelerator: cpu",
        )
    if not any(vendor.resource in offered for vendor in VENDORS.values()):
        summary += "; jobs need a DRA claim, see docs/cluster/hardware.md"
    return Health.OK, summary


def _list_ready_nodes(cluster: Cluster) -> list[Json]:
    return [
        node
        for node in cluster.list_objects("/api/v1/nodes")
        if not node.get("spec", {}).get("unschedulable")
        and any((entry["type"], entry["status"]) == ("Ready", "True") for entry in node["status"].get("conditions", ()))
    ]


def _check_rdma(cluster: Cluster) -> tuple[Health, str] | tuple[Health, str, str]:
    """Compare the RDMA devices of the accelerator nodes with what the namespace's default class requests."""
    ready = _list_ready_nodes(cluster)
    nodes = []
    offered: Counter[str] = Counter()
    for node, devices in zip(ready, _list_devices_per_node(cluster, ready), strict=True):
        if find_accelerator(devices) is not Accelerator.CPU:
            nodes.append(node)
            offered.update(devices)
    if len(nodes) < 2:
        return Health.OK, "not needed with fewer than two accelerator nodes"
    chosen: Json = {}
    with suppress(ClassError):  # The check of the classes reports it.
        default = select_class(cluster.list_objects(CLASSES.path()), cluster.namespace, None)
        chosen = default.settings.get("network", {}).get("rdma", {})
    resource = chosen.get("resourceName")
    if resource and offered[resource]:
        return Health.OK, f"the default class requests {resource}, which {offered[resource]} of {len(nodes)} nodes have"
    if "mode" in chosen and not resource:
        return Health.OK, f"the default class has chosen the mode {chosen['mode']}"
    problem = "jobs on several nodes will use TCP, which can be slower than one node"
    if resource:
        problem = f"the default class requests {resource}, which no accelerator node has"
    advice = suggest_rdma_settings(cluster, nodes)
    return Health.WARNING, f"{problem}; {advice.explanation}", advice.class_settings
