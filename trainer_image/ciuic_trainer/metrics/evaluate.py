"""Computes the mean loss on all held-out samples, or on a fixed set with equal weight for every data source."""

import itertools
import math
from collections.abc import Iterator
from dataclasses import replace

import torch
import torch.distributed

from ciuic import progress
from ciuic.ipc.rank_env import RankEnv
from ciuic_api.training.spec import Training
from ciuic_trainer.data.dataset import TokenSplit
from ciuic_trainer.data.mixture import Mixture
from ciuic_trainer.data.packing import MicroBatch, Packer
from ciuic_trainer.data.sampler import build_sample_order
from ciuic_trainer.engine.device import Device
from ciuic_trainer.model.build import compute_losses

PACKED_RECORDS = 4096
"""An evaluation packs this many records at a time."""


def is_better(loss: float, best: float | None) -> bool:
    """Return whether a loss improves on the best so far. A non-finite loss never does."""
    return math.isfinite(loss) and (best is None or loss < best)


class Evaluation:
    def __init__(self, split: TokenSplit, training: Training, env: RankEnv, device: Device):
        micro_batch = training.get_micro_batch_size()
        weights = (1,) * len(split.sizes)
        samples = micro_batch * env.full_world_size
        if split.records:  # A micro-batch may have only one short record.
            samples *= training.get_micro_steps()
        samples = training.eval.get_batches() * training.limit_batch(samples)
        if training.eval.full or (split.records and samples >= len(split)):
            # With the sizes as weights, one round of the mixture has each sample exactly once.
            weights = tuple(max(1, sum(sizes)) for sizes in split.sizes)
            samples = sum(weights)
        mixture = Mixture(weights=weights, consumed_per_source=(0,) * len(split.sizes))
        self._order = replace(build_sample_order(split.sizes, training.seed, mixture), prefetch_next_window=False)
        self._env = env
        self._device = device
        self.samples = samples
        """The number of evaluation samples. The order is fixed, so an equal count means the same samples."""
        self._packer = Packer(
            split, (training.get_pass_rows(),) * env.world_size, shares_rows=training.document_masking
        )

    def _list_micro_batches(self) -> Iterator[MicroBatch]:
        count = PACKED_RECORDS if self._packer.split.records else self.samples
        for cursor in range(0, self.samples, count):
            layout = self._packer.arrange(self._order, cursor, min(count, self.samples - cursor))
            yield from layout.list_micro_batches(self._env.rank)

    @torch.no_grad()
    def loss(self, model: torch.nn.Module, batches: int | None = None) -> float:
        """Return the held-out loss in nats per token, optionally on the first `batches` only.

        All ranks must call this.
        """
        model.eval()
        sums = torch.zeros(2, device=self._device.torch)
        for number, part in enumerate(itertools.islice(self._list_micro_batches(), batches)):
            if number > 0:  # A full evaluation can take longer than the hang timeout.
                progress.heartbeat()
            batch = self._packer.read(self._order, part)
            sums[0] += compute_losses(model, batch.move(self._device.copy_from_host)).total
            sums[1] += batch.count_labels()
        model.train()
        torch.distributed.all_reduce(sums)
        return float((sums[0] / sums[1]).item())
