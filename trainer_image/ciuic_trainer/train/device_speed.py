"""How fast the ranks are beside each other, for `training.autoRankWeights`. Called by the loop before the first step.

How long steps take does not show it, as all wait for the slowest: so what counts is each rank's own part of a few forward
passes over the same tokens. Later steps change nothing: weights that followed whatever disturbs a step would change how sums
are rounded, and no run could be repeated to the last bit.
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
"""Speeds are told apart by sixteenths of the highest: alike devices that were measured get alike shares."""
_PASSES = 9
"""The first one warms up, and of the others the median counts."""


@torch.no_grad()
def speeds_of_ranks(engine: Engine, own_work: OwnWork, training: Training, device: Device) -> list[int]:
    """From 1 to STEADY for each rank. All ranks call it together."""
    shape = training.get_micro_batch_size(), training.get_sequence_length() + 1
    drawn = torch.Generator().manual_seed(training.seed)
    tokens = torch.randint(training.model.dimensions().vocabulary_size, shape, generator=drawn).to(device.torch)
    seconds = []
    engine.eval()
    for _ in range(_PASSES):
        with own_work.measured():
            loss = token_losses(engine, tokens)
        float(loss)  # waits for the device
        seconds.append(own_work.seconds())
    engine.train()
    ours = torch.tensor([statistics.median(seconds[1:])], device=device.torch)
    ranks = [torch.empty_like(ours) for _ in range(torch.distributed.get_world_size())]
    torch.distributed.all_gather(ranks, ours)
    least = min(float(one) for one in ranks)
    return [max(1, round(STEADY * least / float(one))) for one in ranks]
