"""Measures the relative speed of the ranks for `training.autoRankWeights`.

Step time cannot show it, because all ranks wait for the slowest. Instead, each rank times its own computation in a few forward
passes over the same tokens. This happens only before the first step: changing the batch split during training would change
floating-point rounding and break bitwise reproducibility.
"""

import statistics

import torch
import torch.distributed

from ciuic_api.training.spec import Training
from ciuic_trainer.train.base.device import Device
from ciuic_trainer.train.engine.adapter import Engine
from ciuic_trainer.train.metrics.compute_timer import OwnWork
from ciuic_trainer.train.model.build import token_losses

STEADY = 16
"""Speeds are rounded to this many levels, so that identical devices get equal batch sizes despite timing noise."""
_PASSES = 9
"""The number of timed forward passes. The first is a warm-up, and the median of the rest is used."""


@torch.no_grad()
def speeds_of_ranks(engine: Engine, own_work: OwnWork, training: Training, device: Device) -> list[int]:
    """Return each rank's relative speed, from 1 to SPEED_LEVELS. All ranks must call this."""
    shape = training.get_micro_batch_size(), training.get_sequence_length() + 1
    drawn = torch.Generator().manual_seed(training.seed)
    tokens = torch.randint(training.model.dimensions().vocabulary_size, shape, generator=drawn).to(device.torch)
    seconds = []
    engine.eval()
    for _ in range(_PASSES):
        with own_work.measured():
            loss = token_losses(engine, tokens)
        float(loss)  # Synchronize with the device.
        seconds.append(own_work.seconds())
    engine.train()
    ours = torch.tensor([statistics.median(seconds[1:])], device=device.torch)
    ranks = [torch.empty_like(ours) for _ in range(torch.distributed.get_world_size())]
    torch.distributed.all_gather(ranks, ours)
    least = min(float(one) for one in ranks)
    return [max(1, round(STEADY * least / float(one))) for one in ranks]
