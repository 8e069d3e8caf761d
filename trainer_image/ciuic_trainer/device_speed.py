"""Measures the relative speed of the ranks for `training.rankWeights` in the mode Auto.

Step time cannot show it, because all ranks wait for the slowest. Instead, each rank times its own computation in a few
forward passes over the same tokens. This happens only before the first step: changing the batch split during training
would change floating-point rounding and break bitwise reproducibility.
"""

import statistics

import torch

from ciuic_api.training.spec import Training
from ciuic_trainer.data.batch import Batch
from ciuic_trainer.engine.device import Device, gather_from_ranks
from ciuic_trainer.metrics.compute_timer import ComputeTimer
from ciuic_trainer.model.build import compute_losses

SPEED_LEVELS = 16
"""Speeds are rounded to this many levels, so that identical devices get equal batch sizes despite timing noise."""
_PASSES = 9
"""The number of timed forward passes. The first is a warm-up, and the median of the rest is used."""


@torch.no_grad()
def measure_rank_speeds(
    model: torch.nn.Module, compute_timer: ComputeTimer, training: Training, device: Device
) -> list[int]:
    """Return each rank's relative speed, from 1 to SPEED_LEVELS. All ranks must call this."""
    shape = training.get_micro_batch_size(), training.get_sequence_length() + 1
    generator = torch.Generator().manual_seed(training.seed)
    tokens = torch.randint(training.model.dimensions().vocabulary_size, shape, generator=generator).to(device.torch)
    seconds = []
    model.eval()
    for _ in range(_PASSES):
        with compute_timer.measure():
            loss = compute_losses(model, Batch.from_tokens(tokens)).total
        float(loss)  # Synchronize with the device.
        seconds.append(compute_timer.seconds())
    model.train()
    local_seconds = torch.tensor([statistics.median(seconds[1:])], device=device.torch)
    ranks = gather_from_ranks(local_seconds)
    fastest = min(float(duration) for duration in ranks)
    return [max(1, round(SPEED_LEVELS * fastest / float(duration))) for duration in ranks]
