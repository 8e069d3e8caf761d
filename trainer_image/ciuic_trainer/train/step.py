"""One optimizer step over all ranks: micro-steps of forward and backward pass, then the update. Called by the loop."""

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
from ciuic_trainer.train.data.dataset import TokenSplit, batch
from ciuic_trainer.train.data.sampler import SampleOrder
from ciuic_trainer.train.engine.adapter import Engine
from ciuic_trainer.train.metrics.compute_timer import OwnWork
from ciuic_trainer.train.model.build import token_losses
from ciuic_trainer.train.model.moe_balance import ExpertBalance, ExpertLoad
from ciuic_trainer.train.optim.guards import Verdict
from ciuic_trainer.train.optim.step_hook import NormGate

Judge = Callable[[float, float], Verdict]
"""Of loss and norm of the gradient."""


@dataclass(frozen=True)
class StepResult:
    loss: float
    """Of the language model: mean over all tokens of the step, on all ranks."""
    gradient_norm: float
    """Before clipping."""
    verdict: Verdict
    stop: bool
    """Some rank was asked to stop."""
    micro_losses: torch.Tensor
    """Of this rank's micro-batches, each summed over its tokens."""
    bad_gradient: str | None
    """The first parameter whose gradient was not finite."""
    load: ExpertLoad | None
    """None where no experts are balanced."""
    data_seconds: float
    """That this rank waited for its samples."""

    @property
    def applied(self) -> bool:
        """False: the update was skipped on all ranks."""
        return self.verdict is Verdict.GOOD


@dataclass(frozen=True, kw_only=True)
class Stepper:
    engine: Engine
    gate: NormGate
    own_work: OwnWork
    balance: ExpertBalance
    samples: TokenSplit
    shares: tuple[int, ...]
    """Samples of each rank in a micro-step."""
    training: Training
    env: RankEnv
    device: Device
    progress: ProgressWriter
    stop_requested: Callable[[], bool]

    def samples_per_step(self, micro_steps: int) -> int:
        return sum(self.shares) * micro_steps

    def tokens_per_step(self, micro_steps: int) -> int:
        return self.samples_per_step(micro_steps) * self.training.get_sequence_length()

    def first_place(self, cursor: int, micro_step: int, rank: int) -> int:
        """Of a micro-batch in the order of the samples."""
        return cursor + micro_step * sum(self.shares) + sum(self.shares[:rank])

    def tokens(self, order: SampleOrder, cursor: int, micro_step: int) -> torch.Tensor:
        """This rank's, on the host."""
        place = self.first_place(cursor, micro_step, self.env.rank)
        return torch.from_numpy(batch(self.samples, order, place, self.shares[self.env.rank]))

    @torch.no_grad()
    def loss_again(self, order: SampleOrder, cursor: int, micro_steps: int) -> float:
        """Of the samples of an earlier step, with the weights as they are now; equal on all ranks."""
        self.engine.eval()
        total = torch.zeros((), device=self.device.torch)
        for micro_step in range(micro_steps):
            total += token_losses(self.engine, self.device.take(self.tokens(order, cursor, micro_step)))
        self.engine.train()
        torch.distributed.all_reduce(total)
        return float(total.item()) / self.tokens_per_step(micro_steps)

    def make(self, order: SampleOrder, cursor: int, micro_steps: int, judge: Judge) -> StepResult:
        """Over `samples_per_step` samples from place `cursor` of the order on."""
        tokens_per_step = self.tokens_per_step(micro_steps)
        micro_losses = torch.zeros(micro_steps, device=self.device.torch)
        data_seconds = 0.0
        for micro_step in range(micro_steps):
            began = time.perf_counter()
            tokens = self.tokens(order, cursor, micro_step)
            data_seconds += time.perf_counter() - began
            with self.balance.forward(), nullcontext() if micro_step else self.own_work.measured():
                loss = token_losses(self.engine, self.device.take(tokens))
            # ZeRO averages over ranks: this makes the gradient that of the mean over all tokens of the step
            objective = (loss + self.balance.take_loss()) * (self.env.world_size / tokens_per_step)
            self.engine.backward(objective)
            micro_losses[micro_step] = loss.detach()
            self.progress.micro_step(micro_step + 1)
        sums = torch.stack((micro_losses.sum(), torch.tensor(float(self.stop_requested()), device=self.device.torch)))
        torch.distributed.all_reduce(sums)
        mean_loss = float((sums[0] / tokens_per_step).item())
        load = self.balance.load()
        self.progress.set_compute_seconds(self.own_work.step(data_seconds / micro_steps))
        self.gate.step(lambda norm: judge(mean_loss, norm))
        self.balance.update(applied=self.gate.verdict is Verdict.GOOD)
        return StepResult(
            loss=mean_loss,
            gradient_norm=self.gate.norm,
            verdict=self.gate.verdict,
            stop=bool(sums[1].item()),
            micro_losses=micro_losses,
            bad_gradient=self.gate.bad_gradient,
            load=load,
            data_seconds=data_seconds,
        )
