"""Computes the mean loss on all held-out samples, or on a fixed set with equal weight for every data source."""

import math
from dataclasses import replace

import torch
import torch.distributed

from ciuic import progress
from ciuic.ipc.rank_env import RankEnv
from ciuic_trainer.data.batch import read_micro_batch
from ciuic_trainer.data.batch_split import BatchSplit
from ciuic_trainer.data.dataset import TokenSplit
from ciuic_trainer.data.mixture import Mixture
from ciuic_trainer.data.sampler import build_sample_order
from ciuic_trainer.engine.adapter import Engine
from ciuic_trainer.engine.device import Device
from ciuic_trainer.model.build import compute_loss_sum


def is_better(loss: float, best: float | None) -> bool:
    """Return whether a loss improves on the best so far. A non-finite loss never does."""
    return math.isfinite(loss) and (best is None or loss < best)


class Evaluation:
    def __init__(
        self,
        split: TokenSplit,
        seed: int,
        batches: int | None,
        micro_batch: int,
        env: RankEnv,
        device: Device,
    ):
        self._split = split
        if batches:
            weights = (1,) * len(split.sizes)
            samples = batches * micro_batch * env.full_world_size
        else:  # With the sizes as weights, one round of the mixture has each sample exactly once.
            weights = tuple(max(1, sum(sizes)) for sizes in split.sizes)
            samples = sum(weights)
        mixture = Mixture(weights=weights, consumed_per_source=(0,) * len(split.sizes))
        self._order = replace(build_sample_order(split.sizes, seed, mixture), prefetch_next_window=False)
        self._env = env
        self._device = device
        self.samples = samples
        """The number of evaluation samples. The order is fixed, so an equal count means the same samples."""
        self._batch_split = BatchSplit(self.samples, (micro_batch,) * env.world_size)

    @torch.no_grad()
    def loss(self, engine: Engine, batches: int | None = None) -> float:
        """Return the held-out loss in nats per token, optionally on the first `batches` only. All ranks must call this."""
        engine.eval()
        sums = torch.zeros(2, device=self._device.torch)
        for number in range(batches or self._batch_split.micro_steps):
            if number > 0:  # A full evaluation can take longer than the hang timeout.
                progress.heartbeat()
            positions = self._batch_split.get_positions(0, number, self._env.rank)
            batch = read_micro_batch(self._split, self._order, 0, positions)
            sums[0] += compute_loss_sum(engine, batch.move(self._device.copy_from_host))
            sums[1] += batch.count_labels()
        engine.train()
        torch.distributed.all_reduce(sums)
        return float((sums[0] / sums[1]).item())
