"""Finds out what limits a pod's /dev/shm: `memory.shm`, a volume of the pod template, or only the pod's memory."""

from typing import Any

from ciuic_api.wire.agent_config import ShmLimit

from .settings import Memory
from .validation import find_trainer_container

SHM_VOLUME = "shm"
SHM_PATH = "/dev/shm"


def has_shm_volume(template: dict[str, Any]) -> bool:
    """Return whether a valid pod template brings its own /dev/shm, with a mount or a volume of the default's name."""
    mounted = find_shm_mount(find_trainer_container(template))
    return defines_shm_volume(template.get("spec") or {}) or mounted not in (None, SHM_VOLUME)


def defines_shm_volume(pod_spec: dict[str, Any]) -> bool:
    return any(
        isinstance(volume, dict) and volume.get("name") == SHM_VOLUME for volume in pod_spec.get("volumes") or ()
    )


def find_shm_mount(container: dict[str, Any]) -> str | None:
    """Return the name of the volume that a container mounts at /dev/shm. The API server rejects malformed mounts."""
    for mount in container.get("volumeMounts") or ():
        match mount:
            case {"name": str(name), "mountPath": str(path)} if path.rstrip("/") == SHM_PATH:
                return name
    return None


def find_shm_limit(memory: Memory, template: dict[str, Any]) -> ShmLimit:
    if has_shm_volume(template):
        return ShmLimit.VOLUME
    return ShmLimit.POD_MEMORY if memory.shm is None else ShmLimit.FIELD
