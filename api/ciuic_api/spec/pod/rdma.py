"""Finds conflicts between `spec.network.rdma` and the rest of the spec."""

from collections.abc import Iterator
from typing import Any

from ciuic.protocol.accelerators import TRANSPORT_BACKENDS
from ciuic_api.schema import without_nulls

from .settings import Rdma, RdmaMode
from .validation import find_trainer_container


def get_security_context(template: dict[str, Any]) -> dict[str, Any]:
    """Return the trainer's security settings in a valid pod template, including those inherited from the pod."""
    inherited = without_nulls(template).get("spec", {}).get("securityContext", {})
    return {**inherited, **find_trainer_container(template).get("securityContext", {})}


def selects_non_root_user(template: dict[str, Any]) -> bool:
    """Return whether a valid pod template asks for the trainer to run as a user other than root."""
    context = get_security_context(template)
    return bool(context.get("runAsUser") or context.get("runAsNonRoot"))


def find_rdma_errors(rdma: Rdma, template: dict[str, Any], backend: str) -> Iterator[str]:
    """Yield a message for each RDMA setting that cannot take effect with this pod template and collective backend."""
    host_network = (template.get("spec") or {}).get("hostNetwork")
    if rdma.mode is RdmaMode.HOST_NETWORK:
        if host_network is False:
            yield "network.rdma.mode is HostNetwork, but podTemplate sets hostNetwork to false; remove one of them"
        if not rdma.resource_name and not get_security_context(template).get("privileged"):
            yield (
                "network.rdma.mode is HostNetwork, which does not grant access to /dev/infiniband by itself; set"
                " network.rdma.resourceName, or securityContext.privileged for the trainer container in podTemplate"
            )
    if rdma.networks and host_network:
        yield "network.rdma.networks has no effect because podTemplate sets hostNetwork; remove one of them"
    if rdma.run_as_root and selects_non_root_user(template):
        yield "network.rdma.runAsRoot is true, but podTemplate sets runAsUser or runAsNonRoot; remove one of them"
    if rdma.require and backend not in TRANSPORT_BACKENDS:
        yield f"network.rdma.require is true, but the transport of the {backend} backend cannot be detected; remove it"
