"""Initializes the model's parameters and verifies the result.

Each value depends only on the seed, parameter name and element index, so each rank fills only its own partition, and
every engine and world size produces the same model.
"""

import hashlib
import math
from collections.abc import Iterator
from typing import Any

import torch
import torch.distributed

from ciuic_trainer.engine.partition import get_partition
from ciuic_trainer.errors import TrainerError

STANDARD_DEVIATION = 0.02
"""The standard deviation of initial weight matrices if the model's configuration has no initializer_range."""
_BLOCK = 16384
"""The number of elements drawn per random seed. A rank draws at most two blocks more than its partition needs."""

_PATTERN_SIZE = 16381
"""The length of the repeating placeholder weight pattern. It is prime, so that the rows of a matrix differ."""


def get_init_std(model: Any) -> float:
    """Return the standard deviation for initializing the model's weight matrices."""
    return float(getattr(model.config, "initializer_range", STANDARD_DEVIATION))


def is_norm_scale(name: str, parameter: Any) -> bool:
    """Return whether a parameter is the scale of a normalization layer, which keeps its default of all ones or all
    zeros."""
    return not get_partition(parameter).is_matrix and not name.endswith("bias")


@torch.no_grad()
def prepare_for_loading(model: Any) -> None:
    """Clear the padding of all partitions, and give vectors neutral values. Matrices stay uninitialized."""
    for name, parameter in model.named_parameters():
        partition = get_partition(parameter)
        if not partition.is_matrix:  # Some constructors leave them uninitialized.
            partition.values.fill_(1.0 if is_norm_scale(name, parameter) else 0.0)
        partition.values[partition.length :].zero_()


@torch.no_grad()
def initialize_weights(model: Any, seed: int, *, fresh: bool) -> None:
    """Draw weight matrices from a normal distribution and set biases to zero.

    If `fresh` is false, a checkpoint will overwrite the weights, so a much faster repeating pattern is used instead.
    The checks that run the model before the restore need plausible values.
    """
    deviation = get_init_std(model)
    pattern = torch.empty(_PATTERN_SIZE).normal_(0.0, 1.0, generator=torch.Generator().manual_seed(seed))
    pattern = (pattern - pattern.mean()) / pattern.std() * deviation
    for name, parameter in model.named_parameters():
        full_shape, start, length, values = partition = get_partition(parameter)
        values[length:].zero_()  # This is the padding.
        if not partition.is_matrix:
            if not is_norm_scale(name, parameter):
                values.zero_()
            continue
        if not fresh:
            shifted = pattern.roll(-start).to(values)
            whole = length - length % _PATTERN_SIZE
            values[:whole].view(-1, _PATTERN_SIZE).copy_(shifted)
            values[whole:length] = shifted[: length - whole]
            continue
        for block in _blocks(start, start + length, math.prod(full_shape)):
            generator = torch.Generator().manual_seed(_block_seed(seed, name, block.start))
            normal = torch.empty(len(block)).normal_(0.0, deviation, generator=generator)
            low = max(block.start, start)
            high = min(block.stop, start + length)
            values[low - start : high - start] = normal[low - block.start : high - block.start].to(values)


def verify_dtypes(model: Any, dtype: torch.dtype) -> None:
    """Raise TrainerError if a parameter does not have `dtype`, or if a floating-point buffer is not finite fp32."""
    mismatched = [name for name, weight in model.named_parameters() if get_partition(weight).values.dtype != dtype]
    if mismatched:
        raise TrainerError(
            f"{len(mismatched)} parameters do not have the expected dtype {dtype}, including {mismatched[0]}"
        )
    for name, buffer in model.named_buffers():
        if buffer.is_floating_point() and (buffer.dtype != torch.float32 or not bool(buffer.isfinite().all())):
            raise TrainerError(f"buffer {name} is {buffer.dtype} or not finite; expected finite torch.float32")


@torch.no_grad()
def verify_initialization(model: Any, device: torch.device, dtype: torch.dtype, *, matrices: bool = True) -> None:
    """Raise TrainerError on all ranks if an initialized parameter has the wrong dtype, mean or standard deviation.

    Set `matrices` to False to skip the values of placeholder matrices.
    """
    verify_dtypes(model, dtype)
    parameters = {
        name: parameter
        for name, parameter in model.named_parameters()
        if matrices or not get_partition(parameter).is_matrix
    }
    if not parameters:
        return
    moments = []
    for partition in map(get_partition, parameters.values()):
        values = partition.values[: partition.length].float()
        moments.append(torch.stack([values.sum(), values.square().sum(), (~values.isfinite()).sum().float()]))
    sums = torch.stack(moments).to(device)
    torch.distributed.all_reduce(sums)
    for (name, parameter), (total, squares, not_finite) in zip(parameters.items(), sums.tolist(), strict=True):
        size = math.prod(get_partition(parameter).full_shape)
        mean = total / size
        deviation = max(0.0, squares / size - mean**2) ** 0.5
        expected_mean = expected_deviation = 0.0
        if get_partition(parameter).is_matrix:
            expected_deviation = get_init_std(model)
        elif is_norm_scale(name, parameter) and mean > 0.5:
            expected_mean = 1.0
        tolerance = expected_deviation * (6 / size**0.5 + 0.02) + 1e-3 * expected_mean
        if not_finite or abs(mean - expected_mean) > tolerance or abs(deviation - expected_deviation) > tolerance:
            raise TrainerError(
                f"initialization of {name} failed: {int(not_finite)} values not finite, mean {mean:.3g}, standard"
                f" deviation {deviation:.3g}; expected mean {expected_mean:g}, standard deviation"
                f" {expected_deviation:g}"
            )


def _blocks(low: int, high: int, size: int) -> Iterator[range]:
    """Yield the fixed-size index blocks of a parameter with `size` elements that overlap [low, high)."""
    for start in range(low - low % _BLOCK, high, _BLOCK):
        yield range(start, min(start + _BLOCK, size))


def _block_seed(seed: int, name: str, start: int) -> int:
    digest = hashlib.blake2b(f"{seed}/{name}/{start}".encode(), digest_size=8).digest()
    return int.from_bytes(digest, "little") >> 1
