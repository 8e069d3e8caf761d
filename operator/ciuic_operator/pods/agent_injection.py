"""These pure functions add the init container that copies the agent into a rank pod."""

from typing import Any

from ciuic_api import names
from ciuic_api.spec.pod.merge import merge_template
from ciuic_api.spec.pod.security import build_restricted_context

AGENT_COMMAND = (names.AGENT_PYTHON, "-u", "-m", "ciuic_agent")
COPY_TARGET = "/target"
INHERITED_RESOURCES = ("cpu", "memory", "ephemeral-storage")


def inject_agent(pod_spec: dict[str, Any], trainer: dict[str, Any], image: str) -> dict[str, Any]:
    """Return a copy of a pod spec with the agent's volume and init container. Entries of the same name override them."""
    volumes = [{"name": names.AGENT_INIT_CONTAINER, "emptyDir": {}}]
    mounts = [{"name": names.AGENT_INIT_CONTAINER, "mountPath": names.AGENT_PATH, "readOnly": True}]
    additions = {
        "initContainers": [_build_init_container(pod_spec, trainer, image)],
        "containers": [{"name": names.CONTAINER, "command": list(AGENT_COMMAND), "volumeMounts": mounts}],
        "volumes": volumes,
    }
    return merge_template(additions, pod_spec)


def _build_init_container(pod_spec: dict[str, Any], trainer: dict[str, Any], image: str) -> dict[str, Any]:
    return {
        "name": names.AGENT_INIT_CONTAINER,
        "image": image,
        "imagePullPolicy": "IfNotPresent",
        "args": [COPY_TARGET],
        "volumeMounts": [{"name": names.AGENT_INIT_CONTAINER, "mountPath": COPY_TARGET}],
        "resources": _inherit_resources(trainer),
        "terminationMessagePolicy": "FallbackToLogsOnError",
        # The user ID comes from the pod or the image, because some clusters assign a range to each namespace.
        "securityContext": {
            **build_restricted_context(read_only=True),
            "runAsNonRoot": pod_spec.get("securityContext", {}).get("runAsUser") != 0,
        },
    }


def _inherit_resources(trainer: dict[str, Any]) -> dict[str, Any]:
    """Copy the trainer's resources, which satisfies the same quotas and keeps the pod's total requests and QoS class."""
    return {
        kind: {name: amount for name, amount in amounts.items() if name in INHERITED_RESOURCES}
        for kind, amounts in trainer["resources"].items()
        if kind in ("requests", "limits")
    }
