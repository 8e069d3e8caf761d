"""Explains why the agent of a pod has not connected, and what the user can do about it.

The cause quotes the scheduler or the kubelet. Their text selects only the remedy, and never a decision.
"""

import re
from typing import NamedTuple

from ciuic_api.names import AGENT_INIT_CONTAINER, POD_SECURITY_TEXT, QUOTA_EXCEEDED_TEXT
from ciuic_api.reasons import Reason
from ciuic_api.spec.job import Accelerator, JobSpec
from ciuic_operator.model.world import Pod, World

from .faults import CONFIG_REASONS, IMAGE_REASONS
from .heartbeats import UNREACHABLE_SECONDS, disconnected_seconds

ACTION_REQUIRED_REASONS = (
    Reason.IMAGE_UNAVAILABLE,
    Reason.POD_CONFIG_ERROR,
    Reason.UNSCHEDULABLE,
    Reason.POD_FAILED,
    Reason.AGENT_UNREACHABLE,
)
REASON_PRIORITY = (*ACTION_REQUIRED_REASONS, Reason.WAITING_FOR_PODS, Reason.WAITING_FOR_AGENTS)

_NAME = r"([\w.-]{1,253})"
_CREATE = "Create the {kind} {{0}} in the job's namespace, or correct its name in the spec."
OBJECT_REMEDIES = {
    rf'configmap "{_NAME}" not found': _CREATE.format(kind="ConfigMap"),
    rf'secret "{_NAME}" not found': _CREATE.format(kind="Secret"),
    rf'persistentvolumeclaim "{_NAME}" not found': _CREATE.format(kind="PersistentVolumeClaim"),
    rf"couldn't find key {_NAME} in (Secret|ConfigMap)": "Add the key {0} to the {1}, or correct the key in the spec.",
    r"unbound immediate PersistentVolumeClaims": "Run `kubectl describe pvc` to see why the claim has no volume.",
}
"""Maps patterns in the messages of Kubernetes to remedies, which can refer to the pattern's groups. The first match
wins."""
REJECTION_REMEDIES = {
    r"must specify (limits|requests)\.": (
        "Set these amounts in resources.{0} of the job or its class. The quota requires them."
    ),
    r"must specify (cpu|memory)": (
        "Set these amounts in resources.requests of the job or its class. The quota requires them."
    ),
    QUOTA_EXCEEDED_TEXT: "Lower the job's resources, stop another job, or ask an administrator for more quota.",
    POD_SECURITY_TEXT: (
        "Set the named fields in the podTemplate of the job or its class. For an image that runs as root, set"
        " podTemplate.spec.securityContext.runAsUser to another user, such as 65532."
    ),
}
SCHEDULING_REMEDIES = {
    r"cannot allocate all claims": (
        "Free or add nodes that have the claimed devices. `kubectl get resourceslices` shows what DRA drivers offer,"
        " and `kubectl get resourceclaims --all-namespaces` shows what is in use."
    ),
    r"ResourceClaim not created yet": "Check that each ResourceClaimTemplate of the pod exists in the job's namespace.",
    r"Insufficient (cpu|memory|ephemeral-storage)\b": (
        "Lower resources.requests.{0}, or free or add nodes. `kubectl describe nodes` shows what each node has left."
    ),
    r"didn't match Pod's node affinity/selector": (
        "Compare nodeSelector and affinity in podTemplate with the labels of the nodes, or free or add nodes."
    ),
    r"untolerated taint": "Add a toleration to podTemplate.spec.tolerations, or free or add nodes without the taint.",
}
REGISTRY_REMEDIES = {
    (
        r"(?i)\b(429|5\d\d) [A-Z]|toomanyrequests|QPS exceeded|handshake timeout|deadline exceeded|connection reset"
        r"|\bEOF\b"
    ): (
        "The registry is failing or limiting requests. The kubelet keeps trying;"
        " if this lasts, ask the registry's administrator."
    ),
    r"no such host|i/o timeout|connection refused": (
        "The kubelet keeps trying."
        " If this lasts, check the registry's address in the image's name, or use a mirror that the nodes can reach."
    ),
}
"""These come first, because the runtime also says "failed to authorize" if a registry's token service is down."""
IMAGE_REMEDIES = REGISTRY_REMEDIES | {
    r"(?i)unauthorized|denied|forbidden|authoriz": (
        "Check the name in spec.image. For a private registry, add its Secret to podTemplate.spec.imagePullSecrets."
    ),
    r"not found|manifest unknown|invalid reference": "Correct the name and the tag in spec.image, or push the image.",
}
AGENT_IMAGE_REMEDY = (
    "Check the pod's imagePullSecrets and the chart value agentImage;"
    " after changing the chart value, suspend and resume the job."
)


class Delay(NamedTuple):
    reason: Reason
    cause: str
    """A sentence fragment."""
    remedy: str | None = None
    """A remedy that is more specific than the one in the catalog."""


def is_stranded(world: World, pod: Pod) -> bool:
    """Return whether a pod cannot start because Kubernetes has marked its node as unavailable."""
    node = world.get_node(pod)
    return pod.phase == "Pending" and pod.uid not in world.agents and node is not None and node.unreachable


def explain_pending_pod(world: World, pod: Pod) -> Delay:
    """Explain why a pod's agent has not connected."""
    if is_stranded(world, pod):
        return Delay(Reason.WAITING_FOR_PODS, f"node {pod.node} is unavailable, so pod {pod.name} cannot start")
    if pod.waiting_reason in IMAGE_REASONS and pod.init_container == AGENT_INIT_CONTAINER:
        cause = f"the agent image of pod {pod.name} cannot be pulled: {pod.waiting_message}"
        if registry_remedy := _find_remedy(REGISTRY_REMEDIES, pod.waiting_message):
            return Delay(
                Reason.IMAGE_UNAVAILABLE, cause, f"{registry_remedy} The chart value agentImage names this image."
            )
        return Delay(Reason.IMAGE_UNAVAILABLE, cause, AGENT_IMAGE_REMEDY)
    if pod.waiting_reason in IMAGE_REASONS:
        cause = f"the image of pod {pod.name} cannot be pulled: {pod.waiting_message}"
        return Delay(Reason.IMAGE_UNAVAILABLE, cause, _find_remedy(IMAGE_REMEDIES, pod.waiting_message))
    if pod.waiting_reason in CONFIG_REASONS:
        return _explain_config_error(world.job.spec, pod, pod.waiting_message)
    if pod.init_error:
        cause = f"init container {pod.init_container} of pod {pod.name} failed: {pod.init_error}"
        command = f"kubectl logs {pod.name} -n {world.job.namespace} -c {pod.init_container}"
        return Delay(Reason.POD_FAILED, cause, f"Find the error with `{command}`, and correct it.")
    if kubelet_warning := world.startup_warnings.get(pod.uid):
        return _explain_config_error(world.job.spec, pod, kubelet_warning)
    if pod.unschedulable:
        return _explain_unschedulable(world, pod)
    if pod.waiting_reason == "CrashLoopBackOff" or pod.restarts > 1:
        return Delay(Reason.POD_FAILED, f"the agent in pod {pod.name} keeps crashing: {pod.exit_message}")
    if disconnected_seconds(world, pod) >= UNREACHABLE_SECONDS:
        cause = (
            f"pod {pod.name} is running on node {pod.node}, but its agent has sent no heartbeat for more than a minute"
        )
        return Delay(Reason.AGENT_UNREACHABLE, cause)
    if pod.phase == "Running":
        return Delay(Reason.WAITING_FOR_AGENTS, f"the agent in pod {pod.name} has not connected yet")
    if pod.waiting_reason:
        return Delay(Reason.WAITING_FOR_PODS, f"pod {pod.name} is starting ({pod.waiting_reason})")
    return Delay(Reason.WAITING_FOR_PODS, f"pod {pod.name} is being scheduled")


def find_rejection_remedy(message: str) -> str | None:
    """Return the remedy for the message with which the API server has refused a pod."""
    return _find_remedy(REJECTION_REMEDIES, message)


def _explain_config_error(spec: JobSpec, pod: Pod, message: str) -> Delay:
    remedy = _find_remedy(OBJECT_REMEDIES, message)
    if spec.checkpoint is not None and f'secret "{spec.checkpoint.secret_name}" not found' in message:
        remedy = "Create the Secret named in checkpoint.secretName, and the pod will start."
    return Delay(Reason.POD_CONFIG_ERROR, f"pod {pod.name} cannot start: {message}", remedy)


def _explain_unschedulable(world: World, pod: Pod) -> Delay:
    summary = f"pod {pod.name} cannot be scheduled"
    if world.job.excluded_nodes:
        summary += f" (excluded nodes: {', '.join(world.job.excluded_nodes)})"
    # The scheduler appends a long sentence about preemption, which `kubectl describe pod` still shows.
    message = pod.unschedulable.partition(". ")[0]
    remedy = _suggest_accelerator(world, message) or _find_remedy(OBJECT_REMEDIES | SCHEDULING_REMEDIES, message)
    return Delay(Reason.UNSCHEDULABLE, f"{summary}: {message}", remedy)


def _suggest_accelerator(world: World, message: str) -> str | None:
    """Name the fields that request a missing device, because the user may have set neither of them."""
    spec = world.job.spec
    resource = spec.vendor.resource
    if resource is None or f"Insufficient {resource}" not in message:
        return None
    default = " (the default)" if spec.accelerator is Accelerator.NVIDIA else ""
    remedy = (
        f"Free or add nodes. Each pod needs {spec.ranks_per_node} {resource}, because ranksPerNode is"
        f" {spec.ranks_per_node} and accelerator is {spec.accelerator}{default}."
    )
    has_run = world.job.status.attempt > 0 or any(pod.node is not None for pod in world.pods)
    if has_run:
        return remedy
    remedy += " If the cluster offers them through DRA, add a claim to podTemplate."
    if world.is_started_by_command:
        return f"{remedy} To train on CPUs, use --gpus 0."
    return f"{remedy} To train on CPUs, set accelerator: cpu."


def _find_remedy(remedies: dict[str, str], message: str) -> str | None:
    for pattern, remedy in remedies.items():
        if match := re.search(pattern, message):
            return remedy.format(*match.groups())
    return None
