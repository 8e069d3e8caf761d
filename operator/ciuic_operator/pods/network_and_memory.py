"""The NCCL interface, the RDMA devices, the shared memory and the huge-page setting of a rank pod.

RDMA and /dev/shm are part of the manifest. The other two settings are passed to the agent, which
applies them to the ranks:

- It resolves `network.interface` against the pod's interfaces, which exist only once the pod runs, and sets
  NCCL_SOCKET_IFNAME and GLOO_SOCKET_IFNAME. See `ciuic_agent.preflight.network`.
- It tests the RDMA ports, and sets NCCL_IB_HCA. See `ciuic_agent.rdma.selection`.
- It turns off transparent huge pages with prctl, which the ranks inherit and which needs no privilege.

Annotations repeat the interface, RDMA and huge pages in words, for `kubectl describe pod`. Nothing reads them.
"""

from typing import Any

from msgspec.structs import replace

from ciuic_api import names
from ciuic_api.spec.job import JobSpec
from ciuic_api.spec.pod.settings import HugePages, Memory, Rdma, RdmaMode
from ciuic_api.spec.pod.shared_memory import SHM_PATH, SHM_VOLUME, defines_shm_volume, find_shm_limit, find_shm_mount
from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.interfaces import AUTO
from ciuic_operator.model.plan import PodBody

RDMA_CLAIM = "ciuic-rdma"
NETWORKS_ANNOTATION = "k8s.v1.cni.cncf.io/networks"


def add_rdma(rdma: Rdma, pod: PodBody, trainer: dict[str, Any]) -> None:
    """Give a pod the RDMA devices, networks and rights that its job asks for. The pod template can override them."""
    if rdma.networks:  # Secondary networks are also useful without RDMA.
        pod["metadata"]["annotations"][NETWORKS_ANNOTATION] = rdma.networks
    if not rdma.is_requested:
        return
    if rdma.resource_name:
        trainer["resources"].setdefault("limits", {})[rdma.resource_name] = str(rdma.count)
    if rdma.mode is RdmaMode.HOST_NETWORK:
        pod["spec"]["hostNetwork"] = True
    if rdma.mode is RdmaMode.DRA:
        claim = {"name": RDMA_CLAIM, "resourceClaimTemplateName": rdma.resource_claim_template_name}
        pod["spec"]["resourceClaims"] = [claim]
        trainer["resources"]["claims"] = [{"name": RDMA_CLAIM}]
    if rdma.run_as_root is not False:  # RDMA locks registered memory.
        trainer["securityContext"] = {"capabilities": {"add": ["IPC_LOCK"]}}


def add_shared_memory(memory: Memory, pod: PodBody, trainer: dict[str, Any]) -> None:
    """Replace the container runtime's /dev/shm of 64 MiB. What the pod template has already set stays as it is."""
    if not defines_shm_volume(pod["spec"]):
        limit = {"sizeLimit": memory.shm} if memory.shm else {}
        pod["spec"]["volumes"].insert(0, {"name": SHM_VOLUME, "emptyDir": {"medium": "Memory", **limit}})
    if find_shm_mount(trainer) is None:
        trainer["volumeMounts"].insert(0, {"name": SHM_VOLUME, "mountPath": SHM_PATH})


def add_agent_settings(config: AgentConfig, spec: JobSpec) -> AgentConfig:
    """Return the agent's configuration with the settings that it applies to the ranks."""
    return replace(
        config,
        interface=spec.network.interface,
        rdma=spec.network.rdma.is_requested,
        require_rdma=spec.network.rdma.require,
        shm_limit=find_shm_limit(spec.memory, spec.effective_template),
        disable_transparent_huge_pages=spec.memory.transparent_huge_pages is HugePages.DISABLED,
    )


def build_annotations(spec: JobSpec) -> dict[str, str]:
    """Return the annotations that show a pod's three settings to a person."""
    huge_pages = "Inherit (the node's setting applies)"
    if spec.memory.transparent_huge_pages is HugePages.DISABLED:
        huge_pages = "Disabled (for the training processes)"
    return {
        names.ANNOTATION_INTERFACE: _describe_interface(spec),
        names.ANNOTATION_RDMA: _describe_rdma(spec.network.rdma),
        names.ANNOTATION_HUGE_PAGES: huge_pages,
    }


def _describe_interface(spec: JobSpec) -> str:
    interface = spec.network.interface
    if interface is None:
        return f"Not set ({spec.vendor.backend.upper()} chooses)"
    variables = " and ".join(name for name, _ in spec.vendor.interface_env)
    if interface == AUTO:
        return f"Auto (the agent sets {variables} to the fastest one)"
    return f"{interface} (the agent sets {variables})"


def _describe_rdma(rdma: Rdma) -> str:
    if rdma.mode is None:
        return "Not set (the operator adds no RDMA device)"
    details = []
    if rdma.resource_name:
        details.append(f"{rdma.count} x {rdma.resource_name}")
    if rdma.resource_claim_template_name:
        details.append(f"claim template {rdma.resource_claim_template_name}")
    if rdma.require:
        details.append("required")
    if not details:
        return str(rdma.mode)
    return f"{rdma.mode} ({', '.join(details)})"
