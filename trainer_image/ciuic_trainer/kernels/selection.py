"""Enables the fast implementations that suit a job, and describes each fallback to a reference implementation."""

from typing import NamedTuple

import torch

from ciuic.engine.adapter import Engine
from ciuic.engine.device import Device
from ciuic.protocol.units import format_bytes
from ciuic_api.training import memory_estimate
from ciuic_api.training.deepspeed_config import OffloadDevice
from ciuic_api.training.spec import Training

from .checks import UnavailableError
from .chunked_loss import enable_chunked_loss
from .fused_adamw import find_fused_adamw_problem
from .varlen_attention import enable_varlen_attention


class Kernels(NamedTuple):
    enabled: list[str]
    warnings: list[str]


def find_optimizer_problem(training: Training, device: Device) -> str | None:
    """Return the reason why fused AdamW cannot be used where the optimizer state is kept, or None."""
    is_offloaded = training.zero().offload_optimizer.device is not OffloadDevice.NONE
    return find_fused_adamw_problem(torch.device("cpu") if is_offloaded else device.torch)


def enable_kernels(engine: Engine, training: Training, device: Device, dtype: torch.dtype) -> Kernels:
    """Check and enable the fast implementations. All ranks must call this, after document masking has been set up."""
    kernels = Kernels([], [])
    if problem := find_optimizer_problem(training, device):
        kernels.warnings.append(f"Using the slower unfused AdamW, because the fused one failed its check: {problem}.")
    else:
        kernels.enabled.append("fused AdamW")

    logits = memory_estimate.count_micro_batch_tokens(training) * training.model.dimensions().vocabulary_size
    if logits > memory_estimate.MAX_LOGITS_PER_CHUNK:
        try:
            enable_chunked_loss(engine, memory_estimate.MAX_LOGITS_PER_CHUNK)
            kernels.enabled.append("chunked loss")
        except UnavailableError as error:
            size = format_bytes(memory_estimate.estimate_logits_bytes(logits, dtype.itemsize))
            kernels.warnings.append(
                f"Computing the loss without chunks, which takes {size} of memory, because {error}. If memory runs out,"
                " lower microBatchSize or sequenceLength."
            )

    # The kernel needs 16-bit inputs, and its backward pass is not deterministic with every backend.
    if training.document_masking and device.has_varlen_attention and dtype.itemsize == 2 and not training.deterministic:
        try:
            enable_varlen_attention(engine)
            kernels.enabled.append("variable-length attention")
        except UnavailableError as error:
            size = format_bytes(memory_estimate.estimate_mask_bytes(training, dtype.itemsize))
            kernels.warnings.append(
                f"Using a slower dense document mask of {size}, because variable-length attention is unavailable: {error}."
            )
    return kernels
