"""Compares a fast implementation with its reference."""

import torch


class UnavailableError(Exception):
    """A fast implementation cannot be used. The message says why."""


def require_close(name: str, actual: torch.Tensor, expected: torch.Tensor, *, tolerance: float) -> None:
    """Raise UnavailableError unless the largest error is within `tolerance`, relative to the largest expected value."""
    if actual.shape != expected.shape:
        raise UnavailableError(f"the {name} have the shape {tuple(actual.shape)} instead of {tuple(expected.shape)}")
    error = float((actual.float() - expected.float()).abs().max() / expected.float().abs().max())
    if not error <= tolerance:  # This also rejects NaN.
        raise UnavailableError(f"the {name} differ from the reference by {error:.2g}")


def describe_failure(error: Exception) -> str:
    first_line = next(iter(str(error).splitlines()), "")
    return f"{type(error).__name__}: {first_line[:200]}"
