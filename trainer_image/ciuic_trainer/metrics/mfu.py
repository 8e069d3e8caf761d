"""Measures the memory usage and model FLOPs utilization (MFU) of each step.

MFU is reported only if the device's peak FLOP/s are known.
"""

import math
import os
from pathlib import Path
from typing import Any

import torch

from ciuic_trainer.engine.device import Device
from ciuic_trainer.engine.partition import get_partition
from ciuic_trainer.model.parts import count_quantized_weights

STATM_PATH = Path("/proc/self/statm")
PEAK_FLOPS = {
    "NVIDIA GeForce RTX 3090": 71e12,
    "NVIDIA GeForce RTX 4090": 165e12,
    "NVIDIA A10": 125e12,
    "NVIDIA L4": 121e12,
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
    def __init__(self, model: Any, dtype: torch.dtype, device: Device, world_size: int) -> None:
        self._device = device
        self.peak_flops = None
        """The peak FLOP/s of one device, or None if unknown."""
        if device.torch.type == "cuda" and dtype != torch.float32:
            self.peak_flops = PEAK_FLOPS.get(device.module.get_device_name(device.torch))
        self._rank_flops_per_token = count_flops_per_token(model) / world_size

    def measure_step(self, tokens_per_second: float) -> dict[str, float]:
        metrics: dict[str, float] = {"memory_bytes": self._memory_bytes()}
        if self.peak_flops is not None:
            metrics["mfu"] = round(tokens_per_second * self._rank_flops_per_token / self.peak_flops, 4)
        return metrics

    def _memory_bytes(self) -> int:
        """Return the peak bytes allocated on the accelerator since the last call, or the current resident set size on a
        CPU."""
        if self._device.is_cpu:
            return int(STATM_PATH.read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
        peak_bytes = int(self._device.module.max_memory_allocated())
        self._device.module.reset_peak_memory_stats()
        return peak_bytes


def count_flops_per_token(model: Any) -> float:
    """Count 6 FLOPs for each trained weight that a token is multiplied with, and 4 for each frozen one.

    Attention scores are left out, because they depend on the lengths of the packed documents.
    """
    active_experts = getattr(model.config.get_text_config(), "num_experts_per_tok", None)
    flops = 4 * count_quantized_weights(model)
    for name, module in model.named_modules():
        if isinstance(module, torch.nn.Embedding):
            continue
        for weight in module.parameters(recurse=False):
            rows, *other_sizes = get_partition(weight).full_shape
            if active_experts and name.endswith(".experts"):  # The experts are stacked in the first dimension.
                rows = active_experts
            flops += rows * math.prod(other_sizes) * (6 if weight.requires_grad else 4)
    return flops
