"""Diagnoses and reports steps with a non-finite or spiking loss or gradient, following the policy in `optim.guards`.

All ranks see the same loss, gradient norm and verdict, so they all run the same diagnostic collectives.
"""

import torch
import torch.distributed

from ciuic_api.wire.messages import Rollback, WarningReason
from ciuic_trainer.ipc.messages import RankWarning, Sender
from ciuic_trainer.train.base.errors import DivergedError, TrainerError
from ciuic_trainer.train.checkpoints.state import TrainState
from ciuic_trainer.train.data.sampler import SampleOrder
from ciuic_trainer.train.engine.nonfinite import first_bad_output, first_bad_weight
from ciuic_trainer.train.metrics.log import Log
from ciuic_trainer.train.optim.guards import (
    BAD_MICRO_BATCHES,
    BLACKLIST_LIMIT,
    DAMAGED_STEPS,
    RECENT_STEPS,
    SKIPS_ALLOWED,
    GuardState,
    Start,
    Verdict,
    after,
    back,
    bad_rows,
    is_usual,
    judge,
    with_other_data,
)
from ciuic_trainer.train.optim.reduce_on_plateau import measured_anew

from .step import Stepper, StepResult


class Watch:
    """Checks each training step for numerical anomalies and requests a rollback when skipping steps does not help."""

    def __init__(self, stepper: Stepper, sender: Sender, log: Log) -> None:
        self._stepper = stepper
        self._config = stepper.training.guards
        self._sender = sender
        self._log = log

    def judge(self, state: GuardState, loss: float, norm: float) -> Verdict:
        return judge(self._config, state, loss, norm)

    def after(self, train: TrainState, order: SampleOrder, cursor: int, result: StepResult) -> GuardState:
        """Diagnose the step that just ran on the samples starting at `cursor`, and return the new guard state.

        Raises DivergedError if training cannot continue, or TrainerError if this rank's device appears faulty.
        """
        before, where = train.guard, ""
        bad_samples: dict[int, int] = {}
        if not result.verdict.finite:
            if weight := first_bad_weight(self._stepper.engine.module, self._stepper.device.torch):
                why = f"step {train.step}: the weights of {weight} are not finite"
                raise self._diverged(train, why, before.newest)
            bad_samples, where = self._cause(order, cursor, result)
        state = after(
            self._config,
            before,
            train.step,
            cursor,
            result.verdict,
            result.loss,
            result.gradient_norm,
            bad_samples,
            micro_steps=len(result.micro_losses),
        )
        if result.verdict.bad:
            self._say_skipped(train.step, result, where, list(bad_samples))
        if state.rate_factor != before.rate_factor:
            self._say_rate(train.step, before.rate_factor, state.rate_factor)
        env = self._stepper.env
        if env.world_size > 1 and (state.bad_rank, state.bad_rank_steps) == (env.rank, DAMAGED_STEPS):
            raise TrainerError(
                f"step {train.step}: only this rank had non-finite losses for {DAMAGED_STEPS} consecutive steps;"
                " its device is probably faulty"
            )
        if state.damaged_in_a_row > SKIPS_ALLOWED and result.verdict.finite:
            again = self._stepper.loss_again(order, state.innocent.place, state.innocent.micro_steps)
            if is_usual(self._config, state, again):
                self._log.say(
                    f"step {train.step}: the loss remains high at {result.loss:.6g}, but is normal ({again:.6g}) on earlier"
                    " samples; the data has changed and the model is intact, so training continues"
                )
                train.annealing = measured_anew(train.annealing)
                return with_other_data(state)
        if state.damaged_in_a_row > SKIPS_ALLOWED:
            why = (
                f"steps {train.step - SKIPS_ALLOWED} to {train.step} were all skipped, the last with {result.verdict}, loss"
                f" {result.loss:.6g}"
            )
            if where:
                why += f", first non-finite value in {where}"
            raise self._diverged(train, why, state.suspect)
        most = max(BLACKLIST_LIMIT, BAD_MICRO_BATCHES * max(self._stepper.shares))
        if len(state.blacklist) > most:
            why = f"step {train.step}: more than {most} samples cause non-finite losses; check the training data"
            raise DivergedError(why, Rollback(message=why))
        return state

    def _diverged(self, train: TrainState, why: str, since: Start) -> DivergedError:
        env = self._stepper.env
        restored = env.restore.step if env.restore is not None else 0
        again = bool(env.skips) and train.step - restored <= RECENT_STEPS
        return DivergedError(why, back(since, train.consumed_samples, why, restored if again else None))

    def _cause(self, order: SampleOrder, cursor: int, result: StepResult) -> tuple[dict[int, int], str]:
        """Return the samples that caused a non-finite step, mapped to their ranks, and where the first NaN or Inf arose."""
        stepper = self._stepper
        finite = result.micro_losses.isfinite().to(torch.uint8)
        ranks = [torch.empty_like(finite) for _ in range(stepper.env.world_size)]
        torch.distributed.all_gather(ranks, finite)
        rows = [(rank, micro) for rank, flags in enumerate(ranks) for micro in range(len(flags))]
        wrong = [rows[number] for number in bad_rows([bool(flag) for flags in ranks for flag in flags])]
        samples = {
            order.sample(stepper.first_place(cursor, micro_step, rank) + n): rank
            for rank, micro_step in wrong
            for n in range(stepper.shares[rank])
        }
        if result.verdict is Verdict.GRADIENT_NOT_FINITE:
            scale = stepper.engine.loss_scale
            scaled = f" under a loss scale of {scale:g} (training.deepspeed.fp16)" if scale != 1 else ""
            return samples, f"the gradient of {result.bad_gradient}{scaled}"
        tokens = stepper.device.take(stepper.tokens(order, cursor, int(finite.argmin())))
        return samples, first_bad_output(stepper.engine, tokens, stepper.device.torch) or "the loss itself"

    def _say_skipped(self, step: int, result: StepResult, where: str, bad_samples: list[int]) -> None:
        self._log.record(
            "guard",
            step=step,
            verdict=result.verdict.value,
            loss=result.loss,
            gradient_norm=result.gradient_norm,
            first_bad=where or None,
            blacklisted=bad_samples,
        )
        message = (
            f"Step {step} was skipped on all ranks: {result.verdict}, loss {result.loss:.6g}, gradient norm"
            f" {result.gradient_norm:.6g}"
        )
        if where:
            message += f", first non-finite value in {where}"
        if bad_samples:
            message += f"; samples {bad_samples} will not be used again"
        self._say(WarningReason.STEP_SKIPPED, f"{message}.")

    def _say_rate(self, step: int, before: float, now: float) -> None:
        self._log.record("guard-rate", step=step, factor=now)
        if now < before:
            self._say(
                WarningReason.LEARNING_RATE_LOWERED,
                f"Step {step}: steps were skipped repeatedly, so the learning rate is now {now:g} times the scheduled rate.",
            )
        else:
            self._say(
                "LearningRateRaised",
                f"Step {step}: training is stable again, so the learning rate is now {now:g} times the scheduled rate.",
            )

    def _say(self, reason: str, message: str) -> None:
        if self._stepper.env.local_rank == 0:
            self._sender.send(RankWarning(self._stepper.env.rank, reason, message))
        self._log.say(message)
