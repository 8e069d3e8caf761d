"""The type that the model computes in: what is asked for, where the device can, and otherwise something that is said.

Used by engine.py and the loop.
"""

from typing import NamedTuple

import torch

from ciuic_api.training.deepspeed_config import Precision
from ciuic_api.training.spec import Training
from ciuic_trainer.train.base.device import Device


class Chosen(NamedTuple):
    dtype: torch.dtype
    """Of weights and activations in forward and backward pass."""
    fp8: bool = False
    """In the large linear layers."""
    remarks: tuple[str, ...] = ()
    """What was asked for and is not so, a sentence each."""

    @property
    def name(self) -> str:
        name = str(self.dtype).removeprefix("torch.")
        return f"{name}, fp8" if self.fp8 else name


def choose(training: Training, device: Device) -> Chosen:
    remarks = []
    dtype = _dtype(training.precision, device)
    if dtype == torch.bfloat16 and not device.has_bf16 and not device.is_cpu:
        dtype = torch.float16
        remarks.append(f"bf16 is slow on {device.torch}: it is fp16, with a loss scale")
    elif dtype == torch.float16 and not device.has_fp16:
        dtype = torch.bfloat16
        remarks.append(f"fp16 was asked for, which {device.torch} does not have: it is bf16, without a loss scale")
    fp8 = training.precision is Precision.FP8
    if fp8 and not device.has_fp8:
        fp8 = False
        remarks.append(
            f"fp8 was asked for, which {device.torch} does not have (NVIDIA's Ada, Hopper and later do): it is bf16"
        )
    return Chosen(dtype, fp8, tuple(remarks))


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
