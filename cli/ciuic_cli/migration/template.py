"""Converts a pod template. Functions append to `notes` whatever the user should review."""

from collections.abc import Iterator
from typing import Any

from ciuic.protocol.accelerators import VENDORS
from ciuic_api.names import CONTAINER, RESERVED_ENV
from ciuic_api.schedulers import GANG_SCHEDULERS_BY_POD_NAME, LABEL_DOMAINS
from ciuic_api.schedulers.kueue import (
    LABEL_MAX_SECONDS,
    LABEL_PRIORITY_CLASS,
    LABEL_QUEUE,
    PROVISIONING_PREFIX,
    TOPOLOGY_ANNOTATIONS,
)
from ciuic_api.spec.pod.validation import find_template_errors
from deepseekjob.errors import ClientError

from .source import Json, Metadata, Role

RENDEZVOUS_PREFIXES = ("PET_RDZV_", "PET_MASTER_", "PET_NODE_RANK")
DEFAULT_GRACE_SECONDS = 30
GENERATED_ANNOTATION = "kubectl.kubernetes.io/last-applied-configuration"
QUEUE_DOMAINS = (*LABEL_DOMAINS, "scheduling.x-k8s.io", "jobset.sigs.k8s.io")
JOB_QUEUE_KEYS = (LABEL_QUEUE, LABEL_PRIORITY_CLASS, LABEL_MAX_SECONDS, PROVISIONING_PREFIX)
"""Keys that begin with one of these have the same meaning on a DeepSeekJob."""
UNSUPPORTED_POD_FIELDS = {
    "restartPolicy": "the watchdog restarts the ranks",
    "hostPID": "the agent must be PID 1",
    "shareProcessNamespace": "the agent must be PID 1",
}
CUSTOM_ACCELERATORS = {
    "amd.com/gpu": {"device": "cuda", "backend": "nccl"},
    "habana.ai/gaudi": {"device": "hpu", "backend": "hccl"},
}


def convert_metadata(metadata: Metadata, queue_keys: tuple[str, ...], notes: list[str]) -> Json:
    """Return the labels and annotations that also apply to a DeepSeekJob. Of a scheduler's, only `queue_keys` do."""
    result: Json = {}
    for section, entries in (("labels", metadata.labels), ("annotations", metadata.annotations)):
        for key, value in entries.items():
            if key.partition("/")[0].endswith(QUEUE_DOMAINS) and not key.startswith(queue_keys):
                notes.append(f"{key} was removed from the {section}: see docs/jobs/scheduling.md for its replacement.")
            elif key != GENERATED_ANNOTATION:
                result.setdefault(section, {})[key] = value
    return result


def parse_template(role: Role, container_name: str | None, notes: list[str]) -> Json:
    """Validate a pod template and rename its training container. Raises ClientError.

    Among several containers, that is the one named `container_name`, or the first if that is None.
    """
    source, path = role.template, role.path
    metadata = convert_metadata(source.metadata, tuple(TOPOLOGY_ANNOTATIONS.values()), notes)
    template = {"metadata": metadata, "spec": source.spec}
    if not metadata:
        del template["metadata"]
    if error := next(find_template_errors(template, path), None):
        raise ClientError(error)
    containers = {container["name"]: container for container in source.spec.get("containers", ())}
    name = next(iter(containers), CONTAINER)
    if len(containers) != 1 and container_name:
        name = container_name
    elif len(containers) > 1:
        notes.append(f"The first container, {name}, is taken to train. If another one does, move it to the top.")
    if name != CONTAINER and CONTAINER in containers:
        raise ClientError(f"{path}.spec.containers has {CONTAINER} beside the training container {name}; rename it")
    if "image" not in containers.get(name, {}):
        raise ClientError(f"{path}.spec.containers has no container named {name} with an image; add one")
    containers[name]["name"] = CONTAINER
    for entry in containers[name].get("env", ()):
        reference = entry.get("valueFrom", {}).get("resourceFieldRef", {})
        if reference.get("containerName") == name:
            reference["containerName"] = CONTAINER
    return template


def get_trainer(template: Json) -> Json:
    """Return the training container of a parsed template, so that it can be modified in place."""
    return next(container for container in template["spec"]["containers"] if container["name"] == CONTAINER)


def remove_managed_fields(template: Json, notes: list[str]) -> None:
    """Remove the settings that conflict with the operator and the agent."""
    pod = template["spec"]
    trainer = get_trainer(template)
    for field, reason in UNSUPPORTED_POD_FIELDS.items():
        if pod.pop(field, None):
            notes.append(f"The pod's {field} was removed: {reason}.")
    for container in pod["containers"]:
        for entry in list(container.get("env", ())):
            if entry["name"] in RESERVED_ENV or entry["name"].startswith(RENDEZVOUS_PREFIXES):
                container["env"].remove(entry)
                notes.append(
                    f"The variable {entry['name']} was removed: the operator sets up the ranks and their rendezvous."
                )
    notes += [
        f"{probe} was kept. Remove it if it checks the training process, which does not run between attempts."
        for probe in ("livenessProbe", "startupProbe")
        if probe in trainer
    ]
    if pod.get("schedulerName", "default-scheduler") not in ("default-scheduler", *GANG_SCHEDULERS_BY_POD_NAME):
        notes.append(f"schedulerName {pod['schedulerName']} was kept, but no PodGroup is created for this scheduler.")


def preserve_pod_behavior(pod: Json, container: Json, notes: list[str]) -> None:
    """Adjust the settings that have another default or meaning in a DeepSeekJob."""
    if "serviceAccountName" in pod or "serviceAccount" in pod:
        pod.setdefault("automountServiceAccountToken", True)
    if (seconds := pod.get("terminationGracePeriodSeconds", 0)) >= DEFAULT_GRACE_SECONDS:
        pod["terminationGracePeriodSeconds"] = 2 * seconds
        notes.append(f"terminationGracePeriodSeconds was doubled: ranks get {seconds} s, and the rest is for uploads.")


def find_accelerator(container: Json, notes: list[str]) -> tuple[Json, int | None]:
    """Return the accelerator fields of the job spec, and the number of devices per pod if it is known."""
    resources = container.get("resources", {})
    requested = resources.get("requests", {}) | resources.get("limits", {})
    amounts = {str(name): amount for name, amount in requested.items()}  # YAML allows a number as a key.
    devices = {
        name: int(amount) for name, amount in amounts.items() if "/" in name and str(amount).isdecimal() and int(amount)
    }
    for resource, count in devices.items():
        if resource.startswith(("nvidia.com/mig-", "nvidia.com/gpu.")):
            return {"accelerator": "nvidia"}, count
        if resource in CUSTOM_ACCELERATORS:
            custom = {"resource": resource, **CUSTOM_ACCELERATORS[resource]}
            return {"accelerator": "Custom", "customAccelerator": custom}, count
        for name, vendor in VENDORS.items():
            if vendor.resource == resource:
                return {"accelerator": name}, count
    if claims := resources.get("claims"):
        notes.append(
            f"accelerator is nvidia, because the claim {claims[0].get('name')} may provide GPUs."
            " Check that ranksPerNode is their number, or set accelerator: cpu."
        )
        return {"accelerator": "nvidia"}, None
    if unknown := list(devices):
        notes.append(
            f"accelerator is cpu, because {unknown[0]} is not a known accelerator. If it is one, set accelerator:"
            " Custom, customAccelerator and ranksPerNode."
        )
    return {"accelerator": "cpu"}, None


def flatten_fields(value: Any, path: str) -> Iterator[tuple[str, Any]]:
    """Yield the path and value of each field. List items that have distinct names are identified by name."""
    if isinstance(value, dict):
        for key, item in value.items():
            yield from flatten_fields(item, f"{path}.{key}")
    elif isinstance(value, list) and _has_distinct_names(value):
        for item in value:
            fields = {key: field for key, field in item.items() if key != "name"}
            yield from flatten_fields(fields or item, f"{path}[{item['name']}]")
    else:
        yield path, value


def _has_distinct_names(items: list[Any]) -> bool:
    names = {item["name"] for item in items if isinstance(item, dict) and "name" in item}
    return len(names) == len(items)
