"""Enables the fast implementations that suit a job, and describes each fallback to a reference implementation."""

from functools import cache
from typing import Any, NamedTuple

import torch

from ciuic.protocol.units import format_bytes
from ciuic_api.training import memory_estimate
from ciuic_api.training.deepspeed_config import OffloadDevice
from ciuic_api.training.spec import Training
from ciuic_trainer.engine.device import Device
from ciuic_trainer.kernels.checks import UnavailableError, describe_failure, require_close
from ciuic_trainer.kernels.chunked_loss import enable_chunked_loss
from ciuic_trainer.kernels.varlen_attention import enable_varlen_attention, has_kernel

_PROBE_ELEMENTS = 4099
_PROBE_STEPS = 3


@cache
def find_fused_adamw_problem(device: torch.device) -> str | None:
    """Return the reason why fused AdamW cannot be used on a device, or None if it matches the plain implementation."""
    if device.type == "cpu":  # The test suite covers this implementation.
        return None
    try:
        require_close(
            "updates", _compute_update(device, fused=True), _compute_update(device, fused=False), tolerance=1e-3
        )
    except UnavailableError as error:
        return str(error)
    except RuntimeError as error:
        return describe_failure(error)
    return None


def _compute_update(device: torch.device, *, fused: bool) -> torch.Tensor:
    generator = torch.Generator().manual_seed(0)
    initial, *gradients = torch.randn(1 + _PROBE_STEPS, _PROBE_ELEMENTS, generator=generator).to(device)
    weight = torch.nn.Parameter(initial.clone())
    optimizer = torch.optim.AdamW([weight], lr=0.1, betas=(0.9, 0.95), weight_decay=0.1, fused=fused, foreach=False)
    for gradient in gradients:
        weight.grad = gradient.clone()
        optimizer.step()
    return torch.sub(weight.detach(), initial)


class Kernels(NamedTuple):
    enabled: list[str]
    warnings: list[str]


def find_optimizer_problem(training: Training, device: Device) -> str | None:
    """Return the reason why fused AdamW cannot be used where the optimizer state is kept, or None."""
    is_offloaded = training.zero().offload_optimizer.device is not OffloadDevice.NONE
    return find_fused_adamw_problem(torch.device("cpu") if is_offloaded else device.torch)


def enable_kernels(model: Any, training: Training, device: Device, dtype: torch.dtype) -> Kernels:
    """Check and enable the fast implementations. All ranks must call this, after document masking has been set up."""
    kernels = Kernels([], [])
    if problem := find_optimizer_problem(training, device):
        kernels.warnings.append(f"Using the slower unfused AdamW, because the fused one failed its check: {problem}.")
    else:
        kernels.enabled.append("fused AdamW")

    logits = memory_estimate.count_pass_tokens(training) * training.model.dimensions().vocabulary_size
    if logits > memory_estimate.MAX_LOGITS_PER_CHUNK:
        try:
            enable_chunked_loss(model, device.torch, memory_estimate.count_chunk_logits(training))
            kernels.enabled.append("chunked loss")
        except UnavailableError as error:
            size = format_bytes(memory_estimate.estimate_logits_bytes(logits, dtype.itemsize))
            kernels.warnings.append(
                f"Computing the loss without chunks, which takes {size} of memory, because {error}. If memory runs out,"
                " lower microBatchSize."
            )

    if training.document_masking:
        _enable_attention(model, training, device, dtype, kernels)
    return kernels


def _enable_attention(model: Any, training: Training, device: Device, dtype: torch.dtype, kernels: Kernels) -> None:
    """Add the fastest attention to `kernels`. Only a job that could use the variable-length kernel gets a warning."""
    # The kernel needs 16-bit inputs, and its backward pass is not deterministic with every backend.
    use_kernel = device.has_varlen_attention and has_kernel() and dtype.itemsize == 2 and not training.deterministic
    try:
        problem = enable_varlen_attention(model, device.torch, use_kernel=use_kernel)
    except UnavailableError as error:
        if use_kernel:
            size = format_bytes(memory_estimate.estimate_mask_bytes(training, dtype.itemsize))
            kernels.warnings.append(
                f"Using a slower dense document mask of {size}, because variable-length attention is unavailable:"
                f" {error}."
            )
        return
    kernels.enabled.append("variable-length attention" if use_kernel and not problem else "per-document attention")
    if problem:
        kernels.warnings.append(
            f"Using slower per-document attention, because the variable-length kernel failed its check: {problem}."
        )
