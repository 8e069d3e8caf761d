"""Reads samples without packing them, for the references that the trainer is compared with."""

import numpy as np
import numpy.typing as npt

from ciuic_trainer.data.dataset import TokenSplit, prefetch_samples
from ciuic_trainer.data.sampler import SampleOrder


def read_batch(split: TokenSplit, order: SampleOrder, first_position: int, count: int) -> npt.NDArray[np.int64]:
    """Read `count` consecutive samples of the shuffled order into an array of shape (count, length + 1)."""
    samples = [order.sample(position) for position in range(first_position, first_position + count)]
    prefetch_samples(split, order, first_position, samples)
    return split.read([[sample] for sample in samples], split.length)
