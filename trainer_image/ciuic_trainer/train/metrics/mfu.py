"""What a step took of the machine: memory, and how much of what the devices can compute went into the model. Used by the loop.

The latter (MFU, model FLOPs utilization) is told where both are known: the operations of the model, and the device's peak.
"""

import os
from pathlib import Path

import torch

from ciuic_api.training.spec import Training
from ciuic_trainer.train.base.device import Device

MEMORY_OF_THIS_PROCESS = Path("/proc/self/statm")
PEAK_FLOPS = {
    "NVIDIA A100-SXM4-40GB": 312e12,
    "NVIDIA A100-SXM4-80GB": 312e12,
    "NVIDIA A800-SXM4-80GB": 312e12,
    "NVIDIA H100 80GB HBM3": 989e12,
    "NVIDIA H100 PCIe": 756e12,
    "NVIDIA H200": 989e12,
    "NVIDIA H800": 989e12,
    "NVIDIA H20": 148e12,
}
"""A second, in bf16 and fp16 without sparsity, as the vendor states it. By the name that the device gives itself."""


class Usage:
    def __init__(self, training: Training, dtype: torch.dtype, device: Device, world_size: int) -> None:
        self._device = device
        self.peak_flops = None
        """Of a device; None where it is not known."""
        if device.torch.type == "cuda" and dtype != torch.float32:
            self.peak_flops = PEAK_FLOPS.get(device.module.get_device_name(device.torch))
        self._tokens_per_second = tokens_per_second_at_peak(training, self.peak_flops, world_size)

    def of_step(self, tokens_per_second: float) -> dict[str, float]:
        found: dict[str, float] = {"memory_bytes": self._memory_bytes()}
        if self._tokens_per_second is not None:
            found["mfu"] = round(tokens_per_second / self._tokens_per_second, 4)
        return found

    def _memory_bytes(self) -> int:
        """The most that tensors took of an accelerator since the last call; on a CPU what the process has now."""
        if self._device.is_cpu:
            return int(MEMORY_OF_THIS_PROCESS.read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
        most = int(self._device.module.max_memory_allocated())
        self._device.module.reset_peak_memory_stats()
        return most


def tokens_per_second_at_peak(training: Training, peak_flops: float | None, world_size: int) -> float | None:
    """Of the job. None for a model of which only the size is known."""
    if peak_flops is None or training.model.config is not None:
        return None
    return world_size * peak_flops / training.model.architecture().flops_per_token(training.get_sequence_length())
