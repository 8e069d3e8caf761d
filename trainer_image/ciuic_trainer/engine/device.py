"""Describes a rank's accelerator and its capabilities."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed

from ciuic.ipc.rank_env import RankEnv
from ciuic.protocol.accelerators import VENDORS, Vendor, parse_vendor
from ciuic_trainer.errors import ConfigurationError


@dataclass(frozen=True)
class Device:
    """Describes this rank's accelerator and its distributed backend."""

    torch: torch.device
    module: Any
    """The PyTorch device module, such as torch.cpu, torch.cuda or torch.npu."""
    backend: str

    @property
    def is_cpu(self) -> bool:
        return self.torch.type == "cpu"

    @property
    def name(self) -> str:
        """The model of a CUDA device, or else the device type."""
        return str(self.module.get_device_name(self.torch)) if self.torch.type == "cuda" else self.torch.type

    @property
    def has_bf16(self) -> bool:
        """Whether the device has native bf16. CPUs and NVIDIA GPUs before Ampere only emulate it slowly."""
        if self.torch.type == "cuda":
            return tuple(self.module.get_device_capability(self.torch)) >= BF16_CAPABILITY
        return not self.is_cpu and bool(getattr(self.module, "is_bf16_supported", lambda: True)())

    @property
    def has_fp16(self) -> bool:
        """Whether the device supports fp16. All accelerators do, but only some CPUs."""
        return not self.is_cpu or bool(torch.ops.mkldnn._is_mkldnn_fp16_supported())

    @property
    def has_fp8(self) -> bool:
        """Whether the device has native FP8, which requires NVIDIA Ada, Hopper or later."""
        return self.torch.type == "cuda" and tuple(self.module.get_device_capability(self.torch)) >= FP8_CAPABILITY

    @property
    def has_varlen_attention(self) -> bool:
        """Whether PyTorch has a variable-length attention kernel for this type of device. It is equal on all ranks."""
        return self.torch.type == "cuda"

    @property
    def benefits_from_compile(self) -> bool:
        """Whether torch.compile pays off.

        It saves kernel launches on accelerators, but costs more than it saves on a CPU.
        """
        return not self.is_cpu

    def get_nvml_uuid(self) -> str:
        """Return the ID of this GPU in NVML, whose indexes can differ from CUDA's.

        Raises ConfigurationError without CUDA.
        """
        if self.torch.type != "cuda":
            raise ConfigurationError(
                f"the load of a {self.torch.type} device cannot be read; set training.accumulation.prometheus"
            )
        return f"GPU-{self.module.get_device_properties(self.torch).uuid}"

    def copy_from_host(self, tokens: Any) -> Any:
        """Copy a host tensor to the device without waiting for queued kernels."""
        if self.is_cpu:
            return tokens
        return tokens.pin_memory().to(self.torch, non_blocking=True)

    def empty_cache(self) -> None:
        """Release the unused memory of the caching allocator.

        Call this on all ranks before allocation sizes change. Otherwise one rank may flush its cache mid-step and delay
        the rest.
        """
        if not self.is_cpu:
            self.module.empty_cache()


BF16_CAPABILITY = (8, 0)
FP8_CAPABILITY = (8, 9)


def gather_from_ranks(tensor: torch.Tensor) -> list[torch.Tensor]:
    """Return the tensor of each rank, in the order of the ranks. All ranks must call this with the same shape."""
    gathered = [torch.empty_like(tensor) for _ in range(torch.distributed.get_world_size())]
    torch.distributed.all_gather(gathered, tensor)
    return gathered


def find_vendor(env: RankEnv) -> Vendor:
    try:
        return parse_vendor(env.accelerator)
    except KeyError:
        raise ConfigurationError(
            f"accelerator {env.accelerator!r} is unknown; choose one of {', '.join(VENDORS)}"
        ) from None
