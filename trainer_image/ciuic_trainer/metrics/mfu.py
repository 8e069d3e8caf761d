"""Measures the memory usage and model FLOPs utilization (MFU) of each step.

MFU is reported only if both the model's FLOPs per token and the device's peak FLOP/s are known.
"""

import os
from pathlib import Path

import torch

from ciuic_api.training.spec import Training
from ciuic_trainer.engine.device import Device

STATM_PATH = Path("/proc/self/statm")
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
"""The peak dense bf16 and fp16 FLOP/s from the vendor's data sheets, by device name."""


class UsageMeter:
    def __init__(self, training: Training, dtype: torch.dtype, device: Device, world_size: int) -> None:
        self._device = device
        self.peak_flops = None
        """The peak FLOP/s of one device, or None if unknown."""
        if device.torch.type == "cuda" and dtype != torch.float32:
            self.peak_flops = PEAK_FLOPS.get(device.module.get_device_name(device.torch))
        self._tokens_per_second = tokens_per_second_at_peak(training, self.peak_flops, world_size)

    def measure_step(self, tokens_per_second: float) -> dict[str, float]:
        metrics: dict[str, float] = {"memory_bytes": self._memory_bytes()}
        if self._tokens_per_second is not None:
            metrics["mfu"] = round(tokens_per_second / self._tokens_per_second, 4)
        return metrics

    def _memory_bytes(self) -> int:
        """Return the peak bytes allocated on the accelerator since the last call, or the current resident set size on a
        CPU."""
        if self._device.is_cpu:
            return int(STATM_PATH.read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
        peak_bytes = int(self._device.module.max_memory_allocated())
        self._device.module.reset_peak_memory_stats()
        return peak_bytes


def tokens_per_second_at_peak(training: Training, peak_flops: float | None, world_size: int) -> float | None:
    """Return the job's tokens per second at 100% MFU, or None if the FLOPs of the device or the model are unknown."""
    if peak_flops is None or training.model.config is not None:
        return None
    if training.lora is not None or training.freeze is not None:
        return None  # The FLOPs per token include a gradient for every weight.
    return world_size * peak_flops / training.model.architecture().flops_per_token(training.get_sequence_length())
