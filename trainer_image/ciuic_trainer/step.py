"""Runs one optimizer step on all ranks: a forward and backward pass for each batch of rows, then the update.

The host must stay ahead of the device, so nothing here reads from it before the last backward pass has been queued.
Copies to the device go through `Device.copy_from_host`, because `torch.tensor(..., device=...)` waits for all queued
work.
"""

import math
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import torch
import torch.distributed

from ciuic.ipc.progress import ProgressWriter
from ciuic.ipc.rank_env import RankEnv
from ciuic_api.training.spec import Training
from ciuic_trainer.checkpoints.schedule import SaveVote
from ciuic_trainer.data.batch import Batch
from ciuic_trainer.data.packing import Packer, StepLayout
from ciuic_trainer.data.sampler import SampleOrder
from ciuic_trainer.engine.base import Engine
from ciuic_trainer.engine.device import Device
from ciuic_trainer.kernels.chunked_loss import Losses, announce_loss_factor
from ciuic_trainer.metrics.compute_timer import ComputeTimer
from ciuic_trainer.model.build import compute_losses
from ciuic_trainer.model.moe_balance import ExpertBalance, ExpertLoad
from ciuic_trainer.optim.guards import StepHealth
from ciuic_trainer.optim.nonfinite import find_nonfinite_gradient
from ciuic_trainer.recomputation import Recomputation

StepClassifier = Callable[[float, float], StepHealth]
"""Classifies a training step, given its loss and gradient norm."""


@dataclass(frozen=True)
class StepResult:
    loss: float
    """The language model loss, averaged over all labels of the step on all ranks."""
    gradient_norm: float
    """The global gradient norm before clipping."""
    verdict: StepHealth
    stop: bool
    """Whether any rank has received a stop request."""
    saves: SaveVote
    """The saves for which all ranks have voted."""
    micro_steps: int
    """The number of micro-steps at the job's full size. A shrunk elastic job runs more passes. Packed records and
    passes that fill a GPU need fewer."""
    layout: StepLayout
    recomputed_layers: int
    row_losses: list[torch.Tensor]
    """The token-summed loss of each row, of shape (rows,), for each of this rank's passes."""
    bad_gradient: str | None
    """The first parameter whose gradient was not finite."""
    load: ExpertLoad | None
    """The step's MoE expert load, or None if the model has no routers."""
    data_seconds: float
    """The time in seconds that this rank waited for training data."""

    @property
    def applied(self) -> bool:
        """Whether the optimizer update was applied. If not, all ranks skipped it."""
        return self.verdict is StepHealth.GOOD


class _Update(NamedTuple):
    verdict: StepHealth
    gradient_norm: float
    bad_gradient: str | None


@dataclass(frozen=True, kw_only=True)
class Stepper:
    """Holds everything that an optimizer step needs.

    The position in the data and all other loop state stay in the trainer.
    """

    engine: Engine
    compute_timer: ComputeTimer
    balance: ExpertBalance
    packer: Packer
    recomputation: Recomputation
    training: Training
    env: RankEnv
    device: Device
    progress: ProgressWriter
    stop_requested: Callable[[], bool]
    vote_on_saves: Callable[[], SaveVote]

    def run_step(self, order: SampleOrder, cursor: int, samples: int, classify: StepClassifier) -> StepResult:
        """Run one optimizer step on the `samples` samples starting at `cursor`. All ranks must call this.

        The update is skipped on all ranks if `classify` rejects the step's loss or gradient norm.
        """
        # Read all micro-batches first, because the loss is scaled by the number of labels in the whole step.
        start_time = time.perf_counter()
        layout, batches = self._read_step(order, cursor, samples)
        data_seconds = time.perf_counter() - start_time
        labels = self._count_labels(batches, layout)

        recomputed_layers = self.recomputation.prepare_step(layout.largest_pass)
        loss_sum, row_losses = self._accumulate_gradients(batches, layout, labels)

        # One collective sums the loss and the votes, so all ranks stop or save after the same step.
        votes = (self.stop_requested(), *self.vote_on_saves())
        sums = torch.stack((loss_sum, *map(self._build_scalar, votes)))
        torch.distributed.all_reduce(sums)
        mean = sums[0] / labels
        load = self.balance.reduce_load()
        mean_loss = float(mean)
        self.progress.set_compute_seconds(self.compute_timer.record_step(data_seconds / len(batches)))

        # Clip the gradients and update the weights, unless the step is rejected.
        update = self._update(partial(classify, mean_loss))
        self.balance.update(applied=update.verdict is StepHealth.GOOD)
        # This read must follow the update: DeepSpeed gathers the next weights on a stream that does not wait for it.
        _, stops, snapshots, uploads = sums.tolist()
        return StepResult(
            loss=mean_loss,
            gradient_norm=update.gradient_norm,
            verdict=update.verdict,
            stop=stops > 0,
            saves=SaveVote(snapshots == self.env.world_size, uploads == self.env.world_size),
            micro_steps=math.ceil(samples / self.samples_per_step(1)),
            layout=layout,
            recomputed_layers=recomputed_layers,
            row_losses=row_losses,
            bad_gradient=update.bad_gradient,
            load=load,
            data_seconds=data_seconds,
        )

    def _accumulate_gradients(
        self, batches: Sequence[Batch], layout: StepLayout, labels: torch.Tensor
    ) -> tuple[torch.Tensor, list[torch.Tensor]]:
        """Run a forward and a backward pass for each batch. Return the summed loss, and `StepResult.row_losses`."""
        # The balance loss is a sum over all tokens, including those without a label.
        balance_weight = labels / layout.tokens
        # ZeRO averages over ranks, so this scale gives the gradient of the mean loss over all labels of the step.
        scale = self._build_scalar(self.env.world_size) / labels
        announce_loss_factor(self.engine.module, scale * self.engine.loss_scale)
        losses = []
        parts = layout.list_micro_batches(self.env.rank)
        for micro_step, batch in enumerate(batches):
            loss = self._forward(batch, has_samples=any(parts[micro_step].rows), is_timed=micro_step == 0)
            objective = (loss.total + balance_weight * self.balance.take_loss()) * scale
            self.engine.backward(objective, last=micro_step == len(batches) - 1)
            losses.append(loss._replace(total=loss.total.detach()))
            self.progress.micro_step(micro_step + 1)
        return torch.stack([loss.total for loss in losses]).sum(), [loss.rows for loss in losses]

    def _update(self, classify: Callable[[float], StepHealth]) -> _Update:
        bad_gradient = None

        def accept(norm: float) -> bool:
            nonlocal bad_gradient
            if not math.isfinite(norm):  # The gradients are gone after the update.
                bad_gradient = find_nonfinite_gradient(self.engine, self.device.torch)
            return classify(norm) is StepHealth.GOOD

        outcome = self.engine.update(accept)
        verdict = classify(outcome.gradient_norm)
        if outcome.has_overflowed and verdict is not StepHealth.LOSS_NOT_FINITE:
            verdict = StepHealth.OVERFLOW
        return _Update(verdict, outcome.gradient_norm, bad_gradient)

    def _forward(self, batch: Batch, *, has_samples: bool, is_timed: bool) -> Losses:
        """Return a batch's losses. One without samples only lets this rank take part in the collectives."""
        on_device = batch.move(self.device.copy_from_host)
        with ExitStack() as observers:
            if has_samples:
                observers.enter_context(self.balance.forward(on_device.padding))
            if is_timed:
                observers.enter_context(self.compute_timer.measure())
            return compute_losses(self.engine.module, on_device, self.engine.forward)

    def samples_per_step(self, micro_steps: int) -> int:
        """Return the global batch size for a number of micro-steps at the job's full size."""
        samples = self.training.get_micro_batch_size() * self.env.full_world_size
        return self.training.limit_batch(samples * micro_steps)

    def _read_step(self, order: SampleOrder, cursor: int, samples: int) -> tuple[StepLayout, list[Batch]]:
        layout = self.packer.arrange(order, cursor, samples)
        return layout, [self.packer.read(order, part) for part in layout.list_micro_batches(self.env.rank)]

    def _count_labels(self, batches: Sequence[Batch], layout: StepLayout) -> torch.Tensor:
        """Count the labels of a step on all ranks, as an fp32 scalar on the device. All ranks must call this."""
        if not self.packer.split.flagged:
            return self._build_scalar(layout.tokens)
        count = torch.full((), sum(batch.count_labels() for batch in batches), device=self.device.torch)
        torch.distributed.all_reduce(count)
        return count.clamp(min=1).float()

    def _build_scalar(self, value: float) -> torch.Tensor:
        return torch.full((), value, dtype=torch.float32, device=self.device.torch)

    @torch.no_grad()
    def recompute_loss(self, order: SampleOrder, cursor: int, micro_steps: int) -> float:
        """Return the mean loss of an earlier step's samples under the current weights. All ranks must call this."""
        self.engine.module.eval()
        total = torch.zeros((), device=self.device.torch)
        layout, batches = self._read_step(order, cursor, self.samples_per_step(micro_steps))
        for batch in batches:
            total += compute_losses(self.engine.module, batch.move(self.device.copy_from_host)).total
        self.engine.module.train()
        torch.distributed.all_reduce(total)
        return float(total) / float(self._count_labels(batches, layout))
