"""Tells by a few values of each tensor whether a save holds certain weights, or a copy or a cast of them.

Names are ignored, because wrappers such as DDP and `torch.compile` change them. Only this rank's own part of a tensor
is read, so there is no collective.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Sequence
from typing import Any, NamedTuple

from ...resume.state_digest import get_local_part, list_tensors

SAMPLE_ELEMENTS = 64
WEIGHTS_PER_OPTIMIZER = 32
_SAMPLE_ATTRIBUTE = "_ciuic_sample"


class Sample(NamedTuple):
    shape: tuple[int, ...]
    """The shape of the tensor that the values are from."""
    values: Any
    """A flat tensor on the CPU with evenly spaced elements."""


def read_sample(tensor: Any) -> Sample | None:
    """Return the sample of a tensor, or None if it has no floating-point values that this rank can read."""
    if hasattr(tensor, _SAMPLE_ATTRIBUTE):
        sample: Sample | None = getattr(tensor, _SAMPLE_ATTRIBUTE)
        return sample
    local = None if hasattr(tensor, "materialize") else get_local_part(tensor)
    if local is None or not local.numel() or not local.is_floating_point():
        return None
    # Slices copy nothing, whereas flattening would copy a whole tensor that is not contiguous.
    count = math.ceil(SAMPLE_ELEMENTS ** (1 / max(1, sum(size > 1 for size in local.shape))))
    values = local[tuple(slice(None, None, math.ceil(size / count)) for size in local.shape)]
    return Sample(tuple(local.shape), values.to("cpu", copy=True).reshape(-1))


def outline_tensor(tensor: Any) -> Any:
    """Return a tensor without data that has the shape and the sample of another one."""
    outline = sys.modules["torch"].empty(tensor.shape, device="meta")
    setattr(outline, _SAMPLE_ATTRIBUTE, read_sample(tensor))
    return outline


def sample_weights(weights: Sequence[Any]) -> dict[int, Sample]:
    """Return the samples of some of an optimizer's weights, by the identity of the weight."""
    samples = {}
    for weight in weights[:: math.ceil(len(weights) / WEIGHTS_PER_OPTIMIZER) or 1]:
        sample = read_sample(weight)
        if sample is not None and sample.values.float().any():  # Any file may have zeros.
            samples[id(weight)] = sample
    return samples


class SavedWeights:
    """The samples of all tensors in one file."""

    def __init__(self, content: object) -> None:
        self._samples = [sample for sample in map(read_sample, list_tensors(content)) if sample is not None]
        self.shapes = {sample.shape for sample in self._samples}
        self._dtypes = {sample.values.dtype for sample in self._samples}
        self._hashes = {hash_sample(sample, sample.values.dtype) for sample in self._samples}

    def has(self, sample: Sample) -> bool:
        """Return whether a tensor has the values of a sample, as far as its own type can represent them."""
        return any(hash_sample(sample, dtype) in self._hashes for dtype in self._dtypes)

    def is_copy_of(self, other: SavedWeights) -> bool:
        """Return whether this file has all tensors of another one, or casts of them. A scalar may be a metric."""
        return all(self.has(sample) for sample in other._samples if sample.shape)


def hash_sample(sample: Sample, dtype: Any) -> int:
    return hash((sample.shape, *sample.values.to(dtype).double().nan_to_num().tolist()))
