"""Chooses the training precision, falling back with a warning if the device does not support the requested one."""

from typing import NamedTuple

import torch

from ciuic.engine.device import Device
from ciuic_api.training.deepspeed_config import Precision
from ciuic_api.training.spec import Training


class PrecisionChoice(NamedTuple):
    dtype: torch.dtype
    """The dtype of weights and activations in the forward and backward passes."""
    fp8: bool = False
    """Whether the large linear layers compute in FP8."""
    warnings: tuple[str, ...] = ()
    """There is one warning for each fallback from the requested precision."""

    @property
    def name(self) -> str:
        name = str(self.dtype).removeprefix("torch.")
        return f"{name}, fp8" if self.fp8 else name


def choose_precision(training: Training, device: Device) -> PrecisionChoice:
    warnings = []
    dtype = _dtype(training.precision, device)
    if dtype == torch.bfloat16 and not device.has_bf16 and not device.is_cpu:
        dtype = torch.float16
        warnings.append(f"Using fp16 with loss scaling instead of bf16, which is slow on {device.torch}.")
    elif dtype == torch.float16 and not device.has_fp16:
        dtype = torch.bfloat16
        warnings.append(f"Using bf16 without loss scaling instead of fp16, which {device.torch} does not support.")
    fp8 = training.precision is Precision.FP8
    if fp8 and not device.has_fp8:
        fp8 = False
        warnings.append(
            f"Using bf16 instead of fp8, which {device.torch} does not support. FP8 requires NVIDIA Ada, Hopper or later."
        )
    return PrecisionChoice(dtype, fp8, tuple(warnings))


def _dtype(precision: Precision, device: Device) -> torch.dtype:
    match precision:
        case Precision.BF16 | Precision.FP8:
            return torch.bfloat16
        case Precision.FP16:
            return torch.float16
        case Precision.FP32:
            return torch.float32
        case Precision.AUTO:
            return torch.float32 if device.is_cpu else torch.bfloat16
