"""Checks whether the operator is installed and the cluster can run jobs."""

import enum
from collections import Counter
from collections.abc import Iterator

from ciuic.protocol.accelerators import VENDORS
from ciuic_api.plurals import format_count
from ciuic_api.spec.job_class import CLASSES, ClassError, read_class, select_class
from ciuic_cli.common.errors import ApiRejectedError, NotFoundError

from .kube import Cluster
from .liveness import Liveness, check_operator

SELECTOR = "app.kubernetes.io/name=deepseekjob"


class Health(enum.StrEnum):
    OK = "OK"
    SKIPPED = "Skipped"
    WARNING = "Warning"
    ERROR = "Error"


def check_installation(cluster: Cluster) -> Iterator[tuple[str, Health, str]]:
    """Yield the name, result and explanation of each check. Checks that the user has no permission for are skipped."""
    checks = {"API": _check_api, "Operator": _check_operator, "Admission policy": _check_policy, "Nodes": _check_nodes}
    checks["Job classes"] = _check_classes
    for name, check in checks.items():
        try:
            yield name, *check(cluster)
        except NotFoundError as error:
            yield name, Health.ERROR, str(error)
        except ApiRejectedError as error:
            if error.code != 403:
                raise
            yield name, Health.SKIPPED, "you do not have permission to check this"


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
    try:
        for body in classes:
            read_class(body["metadata"]["name"], body["spec"])
        default = select_class(classes, cluster.namespace, None)
    except ClassError as error:
        return Health.ERROR, str(error)
    return (
        Health.OK,
        f"{len(classes)} in the cluster; the default of namespace {cluster.namespace} is {default.name or 'none'}",
    )


def _check_policy(cluster: Cluster) -> tuple[Health, str]:
    bindings = cluster.list_objects("/apis/admissionregistration.k8s.io/v1/validatingadmissionpolicybindings")
    if any(binding["metadata"]["name"] == "deepseekjob-metadata" for binding in bindings):
        return Health.OK, "installed"
    return Health.WARNING, "invalid labels and annotations are not rejected; set the chart value policies.install"


def _check_nodes(cluster: Cluster) -> tuple[Health, str]:
    accelerators = {vendor.resource for vendor in VENDORS.values()}
    ready = [
        node["status"]
        for node in cluster.list_objects("/api/v1/nodes")
        if not node.get("spec", {}).get("unschedulable")
        and any((entry["type"], entry["status"]) == ("Ready", "True") for entry in node["status"].get("conditions", ()))
    ]
    if not ready:
        return Health.WARNING, "no node is ready and schedulable; run: kubectl get nodes"
    offered = Counter(
        resource
        for status in ready
        for resource, quantity in status.get("allocatable", {}).items()
        if "/" in resource and quantity != "0"
    )
    summary = ", ".join([f"{len(ready)} ready", *(f"{count} with {name}" for name, count in sorted(offered.items()))])
    if accelerators.isdisjoint(offered):
        return (
            Health.WARNING,
            f"{summary}, none with a known accelerator; install its device plugin or use accelerator: cpu",
        )
    return Health.OK, summary
