"""Checks PyTorch's fused AdamW, which needs one pass over the optimizer state and no temporary copies of it."""

from functools import cache

import torch

from .checks import UnavailableError, describe_failure, require_close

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
