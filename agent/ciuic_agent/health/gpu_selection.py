"""Finds the job's GPUs. NVML lists all GPUs of a machine or of a privileged pod, whichever of them CUDA may use."""

import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, NamedTuple

import pynvml
from pynvml import NVMLError

from ciuic_api.wire.agent_config import AgentConfig

logger = logging.getLogger(__name__)


class Gpu(NamedTuple):
    """A GPU or a MIG instance. What the driver does not report is empty or 0."""

    number: int
    """The index of the physical GPU in NVML and nvidia-smi."""
    name: str
    uuid: str
    memory_bytes: int


def read_driver_version() -> str:
    """Return the version of the NVIDIA driver, or an empty string without one."""
    with suppress(NVMLError):
        pynvml.nvmlInit()
        return str(pynvml.nvmlSystemGetDriverVersion())
    return ""


def list_visible_gpus(environ: Mapping[str, str]) -> list[Gpu]:
    """Return the GPUs that an environment selects, in its order. Without a driver, there are none."""
    try:
        pynvml.nvmlInit()
        count = pynvml.nvmlDeviceGetCount()
    except NVMLError:
        return []
    gpus = [_describe_gpu(number, pynvml.nvmlDeviceGetHandleByIndex, number) for number in range(count)]
    if "CUDA_VISIBLE_DEVICES" in environ:
        return _select_gpus(gpus, environ["CUDA_VISIBLE_DEVICES"].split(","))
    assigned = environ.get("NVIDIA_VISIBLE_DEVICES", "all").split(",")
    if len(assigned) < count:  # Otherwise, the container runtime has hidden the other GPUs and renumbered these.
        return _select_gpus(gpus, assigned) or gpus
    return gpus


def list_instance_ids(gpu: Gpu) -> list[int]:
    """Return the IDs of a GPU's MIG instances that the job may use. A container sees only its own."""
    ids = []
    with suppress(NVMLError):
        if gpu.uuid.startswith("MIG-"):
            return [pynvml.nvmlDeviceGetGpuInstanceId(pynvml.nvmlDeviceGetHandleByUUID(gpu.uuid))]
        parent = pynvml.nvmlDeviceGetHandleByIndex(gpu.number)
        for index in range(pynvml.nvmlDeviceGetMaxMigDeviceCount(parent)):
            with suppress(NVMLError):  # The indexes have gaps.
                device = pynvml.nvmlDeviceGetMigDeviceHandleByIndex(parent, index)
                ids.append(pynvml.nvmlDeviceGetGpuInstanceId(device))
    return ids


class GuestGpus:
    """The GPUs of a guest. Its ranks report which ones they use. Until then, only those that are certain count."""

    def __init__(self, config: AgentConfig, environ: Mapping[str, str], read_used: Callable[[], list[str]]) -> None:
        self._config = config
        self._environ = environ
        self._read_used = read_used
        self._used: list[str] = []
        self._gpus: list[Gpu] | None = None
        """The result is kept, because a lost GPU has no UUID by which to find it again."""

    def find(self) -> list[Gpu]:
        used = self._read_used()
        # A rank of the trainer may be unable to report because its GPU is broken.
        is_partial = not self._config.command and len(used) < len(self._gpus or ())
        if not is_partial and not set(used) <= set(self._used):
            self._used = used
            self._gpus = list_visible_gpus({"CUDA_VISIBLE_DEVICES": ",".join(used)})
            logger.info("watching GPUs %s, which the ranks use", [gpu.number for gpu in self._gpus])
        if self._gpus is None:
            gpus = list_visible_gpus(self._environ)
            is_known = not self._config.command or len(gpus) == 1 or "CUDA_VISIBLE_DEVICES" in self._environ
            is_known = is_known and _agrees_with_cuda(self._environ, self._config.ranks_per_node)
            self._gpus = gpus[: self._config.ranks_per_node] if is_known else []
        return self._gpus


def _agrees_with_cuda(environ: Mapping[str, str], count: int) -> bool:
    """Return whether CUDA selects the same `count` GPUs as NVML. By default, only CUDA puts faster models first."""
    gpus = list_visible_gpus({})
    return (
        len({gpu.name for gpu in gpus if gpu.name}) <= 1
        or count >= len(gpus)
        or environ.get("CUDA_DEVICE_ORDER") == "PCI_BUS_ID"
        or environ.get("CUDA_VISIBLE_DEVICES", "").startswith(("GPU-", "MIG-"))
    )


def _select_gpus(gpus: list[Gpu], entries: list[str]) -> list[Gpu]:
    """Look up indexes and UUIDs. Like CUDA, accept the beginning of a UUID and stop at the first invalid entry."""
    selected = []
    for entry in map(str.strip, entries):
        matches = [gpu for gpu in gpus if entry == str(gpu.number) or (entry and gpu.uuid.startswith(entry))]
        if entry.startswith("MIG-"):
            with suppress(NVMLError):
                parent = pynvml.nvmlDeviceGetDeviceHandleFromMigDeviceHandle(pynvml.nvmlDeviceGetHandleByUUID(entry))
                matches = [_describe_gpu(pynvml.nvmlDeviceGetIndex(parent), pynvml.nvmlDeviceGetHandleByUUID, entry)]
        if len(matches) != 1:
            break
        selected += matches
    return selected


def _describe_gpu(number: int, open_device: Callable[[Any], Any], key: int | str) -> Gpu:
    name = uuid = ""
    memory_bytes = 0
    with suppress(NVMLError):
        device = open_device(key)
        uuid = pynvml.nvmlDeviceGetUUID(device)
        name = pynvml.nvmlDeviceGetName(device)
        memory_bytes = pynvml.nvmlDeviceGetMemoryInfo(device).total
    return Gpu(number, name, uuid, memory_bytes)
