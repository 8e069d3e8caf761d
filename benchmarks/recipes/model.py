"""Converts counted work to seconds on a GPU. Every constant here is a data sheet's value or an assumption."""

from typing import NamedTuple

HOST_SPEEDUP = 2.5
"""How much faster a core of a GPU server is assumed to be than the core that recorded the results."""
MIN_KERNEL_SECONDS = 2e-6
DROPOUT = 0.1
"""The dropout of the adapters in the run with uneven records."""


class Gpu(NamedTuple):
    """The rates per second that a GPU is assumed to reach."""

    flops: float
    memory_bytes: float
    link_bytes: float

    def compute_kernel_seconds(self, flops: float, moved_bytes: float) -> float:
        return max(flops / self.flops, moved_bytes / self.memory_bytes, MIN_KERNEL_SECONDS)


GPUS = {
    "RTX 4070": Gpu(0.8 * 58e12, 0.43e12, 20e9),
    "RTX 4090": Gpu(0.8 * 165e12, 0.85e12, 20e9),
    "RTX 5090": Gpu(0.8 * 209e12, 1.5e12, 40e9),
    "A100": Gpu(0.8 * 312e12, 1.7e12, 220e9),
    "H100": Gpu(0.7 * 989e12, 2.8e12, 350e9),
}


class Work(NamedTuple):
    """What one rank does in a step or in a save."""

    launches: int
    sent_bytes: int
    cpu_seconds: float
    kernel_seconds: dict[str, float]

    def compute_seconds(self, gpu: str) -> float:
        """Assume that the host runs ahead of the device, and that no communication overlaps with kernels."""
        device_seconds = self.kernel_seconds[gpu] + self.sent_bytes / GPUS[gpu].link_bytes
        return max(device_seconds, self.cpu_seconds / HOST_SPEEDUP)


class TrainerResult(NamedTuple):
    step: Work
    evaluation: Work
    """The forward passes over the records of one step."""
    digests: Work
    lengths: list[int]
    """The tokens in each record of the measured step, on all ranks."""
    passes: int
    recomputed_layers: int
    estimated_bytes: int
    allocated_bytes: int
