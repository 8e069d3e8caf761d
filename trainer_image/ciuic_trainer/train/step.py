"""Runs one optimizer step on all ranks: a forward and backward pass per micro-batch, then the update."""

import time
from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import dataclass

import torch
import torch.distributed

from ciuic_api.training.spec import Training
from ciuic_trainer.ipc.progress import ProgressWriter
from ciuic_trainer.ipc.rank_env import RankEnv
from ciuic_trainer.train.base.device import Device
from ciuic_trainer.train.data.dataset import TokenSplit, read_batch
from ciuic_trainer.train.data.sampler import SampleOrder
from ciuic_trainer.train.engine.adapter import Engine
from ciuic_trainer.train.metrics.compute_timer import ComputeTimer
from ciuic_trainer.train.model.build import compute_loss_sum
from ciuic_trainer.train.model.moe_balance import ExpertBalance, ExpertLoad
from ciuic_trainer.train.optim.guards import Verdict
from ciuic_trainer.train.optim.step_hook import OptimizerStepHook

StepClassifier = Callable[[float, float], Verdict]
"""Classifies a training step, given its loss and gradient norm."""


@dataclass(frozen=True)
class StepResult:
    loss: float
    """The language model loss, averaged over all tokens of the step on all ranks."""
    gradient_norm: float
    """The global gradient norm before clipping."""
    verdict: Verdict
    stop: bool
    """Whether any rank has received a stop request."""
    micro_losses: torch.Tensor
    """The token-summed loss of each of this rank's micro-batches, of shape (micro_steps,)."""
    bad_gradient: str | None
    """The first parameter whose gradient was not finite."""
    load: ExpertLoad | None
    """The step's MoE expert load, or None if the model has no DeepSeek routers."""
    data_seconds: float
    """The time in seconds that this rank waited for training data."""

    @property
    def applied(self) -> bool:
        """Whether the optimizer update was applied. If not, all ranks skipped it."""
        return self.verdict is Verdict.GOOD


@dataclass(frozen=True, kw_only=True)
class Stepper:
    engine: Engine
    step_hook: OptimizerStepHook
    compute_timer: ComputeTimer
    balance: ExpertBalance
    samples: TokenSplit
    rank_batch_sizes: tuple[int, ...]
    """The micro-batch size of each rank."""
    training: Training
    env: RankEnv
    device: Device
    progress: ProgressWriter
    stop_requested: Callable[[], bool]

    def samples_per_step(self, micro_steps: int) -> int:
        return sum(self.rank_batch_sizes) * micro_steps

    def tokens_per_step(self, micro_steps: int) -> int:
        return self.samples_per_step(micro_steps) * self.training.get_sequence_length()

    def first_position(self, cursor: int, micro_step: int, rank: int) -> int:
        """Return the position in the shuffled sample order at which a rank's micro-batch starts."""
        return cursor + micro_step * sum(self.rank_batch_sizes) + sum(self.rank_batch_sizes[:rank])

    def read_tokens(self, order: SampleOrder, cursor: int, micro_step: int) -> torch.Tensor:
        """Read this rank's micro-batch as a CPU tensor of shape (samples, length + 1)."""
        position = self.first_position(cursor, micro_step, self.env.rank)
        return torch.from_numpy(read_batch(self.samples, order, position, self.rank_batch_sizes[self.env.rank]))

    @torch.no_grad()
    def recompute_loss(self, order: SampleOrder, cursor: int, micro_steps: int) -> float:
        """Return the mean loss of an earlier step's samples under the current weights. All ranks must call this."""
        self.engine.eval()
        total = torch.zeros((), device=self.device.torch)
        for micro_step in range(micro_steps):
            total += compute_loss_sum(
                self.engine, self.device.copy_from_host(self.read_tokens(order, cursor, micro_step))
            )
        self.engine.train()
        torch.distributed.all_reduce(total)
        return float(total.item()) / self.tokens_per_step(micro_steps)

    def run_step(self, order: SampleOrder, cursor: int, micro_steps: int, classify: StepClassifier) -> StepResult:
        """Run one optimizer step on the samples starting at `cursor`. The update is skipped if `classify` rejects the step."""
        tokens_per_step = self.tokens_per_step(micro_steps)
        micro_losses = torch.zeros(micro_steps, device=self.device.torch)
        data_seconds = 0.0
        for micro_step in range(micro_steps):
            start_time = time.perf_counter()
            tokens = self.read_tokens(order, cursor, micro_step)
            data_seconds += time.perf_counter() - start_time
            timing = self.compute_timer.measure() if micro_step == 0 else nullcontext()
            with self.balance.forward(), timing:
                loss = compute_loss_sum(self.engine, self.device.copy_from_host(tokens))
            # ZeRO averages over ranks, so this scale gives the gradient of the mean loss over all tokens of the step.
            objective = (loss + self.balance.take_loss()) * (self.env.world_size / tokens_per_step)
            self.engine.backward(objective)
            micro_losses[micro_step] = loss.detach()
            self.progress.micro_step(micro_step + 1)
        sums = torch.stack((micro_losses.sum(), torch.tensor(float(self.stop_requested()), device=self.device.torch)))
        torch.distributed.all_reduce(sums)
        mean_loss = float((sums[0] / tokens_per_step).item())
        load = self.balance.reduce_load()
        self.progress.set_compute_seconds(self.compute_timer.record_step(data_seconds / micro_steps))
        self.step_hook.step(lambda norm: classify(mean_loss, norm))
        self.balance.update(applied=self.step_hook.verdict is Verdict.GOOD)
        return StepResult(
            loss=mean_loss,
            gradient_norm=self.step_hook.norm,
            verdict=self.step_hook.verdict,
            stop=bool(sums[1].item()),
            micro_losses=micro_losses,
            bad_gradient=self.step_hook.bad_gradient,
            load=load,
            data_seconds=data_seconds,
        )
