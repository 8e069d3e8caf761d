"""Gives a pod the volumes for a script's automatic saves, and tells its agent the limits that these must respect.

The volumes have no size limit and add nothing to the pod's requests, because the size of a save is only known once the script
runs. The agent uses only the space that the job leaves free.
"""

import itertools
from collections.abc import Iterator
from typing import Any

import msgspec

from ciuic_api.schema import quantity_bytes
from ciuic_api.wire.agent_config import DISK_PATH, AgentConfig

DISK_VOLUME = "ciuic-disk"


def add_disk_volume(pod_spec: dict[str, Any], trainer: dict[str, Any]) -> None:
    pod_spec["volumes"].append({"name": DISK_VOLUME, "emptyDir": {}})
    trainer["volumeMounts"].append({"name": DISK_VOLUME, "mountPath": DISK_PATH})


def add_limits(config: AgentConfig, pod_spec: dict[str, Any], trainer: dict[str, Any]) -> AgentConfig:
    """Return the configuration with the limits that the agent cannot read in its container."""
    disk_limit_bytes = _read_limit(trainer, "ephemeral-storage")
    volume_limits = {}
    for path, size_limit_bytes in (("/", 0), *_list_disk_mounts(pod_spec, trainer)):
        if size_limit_bytes or disk_limit_bytes:
            volume_limits[path] = min(filter(None, (size_limit_bytes, disk_limit_bytes)))
    return msgspec.structs.replace(
        config,
        memory_limit_bytes=_read_limit(pod_spec, "memory"),
        disk_limit_bytes=disk_limit_bytes,
        volume_limits=volume_limits,
    )


def _list_disk_mounts(pod_spec: dict[str, Any], trainer: dict[str, Any]) -> Iterator[tuple[str, int]]:
    """Yield the mount point and size limit of the other emptyDir volumes on disk. The API server rejects malformed ones."""
    for volume, mount in itertools.product(pod_spec["volumes"], trainer["volumeMounts"]):
        match volume, mount:
            case {"name": name, "emptyDir": dict(source)}, {"name": mounted, "mountPath": str(path)}:
                if name == mounted != DISK_VOLUME and not source.get("medium"):
                    yield path, _parse_bytes(source.get("sizeLimit", 0))


def _read_limit(owner: dict[str, Any], resource: str) -> int:
    return _parse_bytes(owner.get("resources", {}).get("limits", {}).get(resource, 0))


def _parse_bytes(quantity: object) -> int:
    try:
        return quantity_bytes(str(quantity))
    except ValueError:  # The API server rejects the pod and names the field.
        return 0
