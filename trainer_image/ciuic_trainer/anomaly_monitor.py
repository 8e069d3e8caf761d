"""Diagnoses and reports steps with a non-finite or spiking loss or gradient, following the policy in `optim.guards`.

All ranks see the same loss, gradient norm and verdict, so they all run the same diagnostic collectives.
"""

import torch

from ciuic.ipc.messages import RankWarning, Sender
from ciuic.protocol.records import Rollback
from ciuic_api.wire.messages import WarningReason
from ciuic_trainer.checkpoints.state import TrainState
from ciuic_trainer.data.sampler import SampleOrder
from ciuic_trainer.engine.device import gather_from_ranks
from ciuic_trainer.errors import DivergedError, TrainerError
from ciuic_trainer.metrics.log import Log
from ciuic_trainer.optim.guards import (
    BAD_MICRO_BATCHES,
    FAULTY_RANK_STEPS,
    MAX_EXCLUDED_SAMPLES,
    RECENT_STEPS,
    SKIPS_ALLOWED,
    GuardState,
    StepHealth,
    StepStart,
    build_rollback,
    find_bad_rows,
    is_normal_loss,
    reset_spike_baseline,
    update_guard_state,
)
from ciuic_trainer.optim.nonfinite import find_nonfinite_output, find_nonfinite_weight
from ciuic_trainer.optim.reduce_on_plateau import reset_loss_history

from .step import Stepper, StepResult


class AnomalyMonitor:
    """Checks each training step for numerical anomalies and requests a rollback when skipping steps does not help."""

    def __init__(self, stepper: Stepper, sender: Sender, log: Log) -> None:
        self._stepper = stepper
        self._config = stepper.training.guards
        self._sender = sender
        self._log = log

    def after_step(self, train: TrainState, order: SampleOrder, cursor: int, result: StepResult) -> GuardState:
        """Diagnose the step that just ran on the samples starting at `cursor`, and return the new guard state.

        Raises DivergedError if training cannot continue, or TrainerError if this rank's device appears faulty.
        """
        previous = train.guard
        location = ""
        bad_samples: dict[int, int] = {}
        if not result.verdict.finite:
            if weight := find_nonfinite_weight(self._stepper.engine.module, self._stepper.device.torch):
                message = f"step {train.step}: the weights of {weight} are not finite"
                raise self._build_divergence_error(train, message, previous.latest_step)
            bad_samples, location = self._find_cause(order, result)
        state = update_guard_state(
            self._config,
            previous,
            train.step,
            cursor,
            result.verdict,
            result.loss,
            result.gradient_norm,
            bad_samples,
            micro_steps=result.micro_steps,
        )
        if result.verdict.bad:
            self._report_skipped_step(train.step, result, location, list(bad_samples))
        if state.lr_factor != previous.lr_factor:
            self._report_lr_change(train.step, previous.lr_factor, state.lr_factor)
        env = self._stepper.env
        if env.world_size > 1 and (state.bad_rank, state.bad_rank_steps) == (env.rank, FAULTY_RANK_STEPS):
            raise TrainerError(
                f"step {train.step}: only this rank had non-finite losses for {FAULTY_RANK_STEPS} consecutive steps;"
                " its device is probably faulty"
            )
        if state.consecutive_bad_steps > SKIPS_ALLOWED:
            if result.verdict.finite and self._has_data_changed(train.step, state, order, result.loss):
                train.reduce_on_plateau = reset_loss_history(train.reduce_on_plateau)
                return reset_spike_baseline(state)
            self._handle_divergence(train, state, result, location)
        exclusion_limit = max(MAX_EXCLUDED_SAMPLES, BAD_MICRO_BATCHES * self._stepper.training.get_micro_batch_size())
        if len(state.excluded_samples) > exclusion_limit:
            message = (
                f"step {train.step}: more than {exclusion_limit} samples cause non-finite losses;"
                " check the training data"
            )
            raise DivergedError(message, Rollback(message=message))
        return state

    def _has_data_changed(self, step: int, state: GuardState, order: SampleOrder, loss: float) -> bool:
        """Return whether the loss is still normal on earlier samples, so that the high `loss` comes from the data."""
        earlier = state.last_good_step
        recomputed_loss = self._stepper.recompute_loss(order, earlier.cursor, earlier.micro_steps)
        if not is_normal_loss(self._config, state, recomputed_loss):
            return False
        self._log.info(
            f"step {step}: the loss remains high at {loss:.6g}, but is normal ({recomputed_loss:.6g}) on earlier"
            " samples; the data has changed and the model is intact, so training continues"
        )
        return True

    def _handle_divergence(self, train: TrainState, state: GuardState, result: StepResult, location: str) -> None:
        """Raise DivergedError if the job rolls back, and otherwise warn."""
        message = (
            f"steps {train.step - SKIPS_ALLOWED} to {train.step} were all skipped, the last with {result.verdict}, loss"
            f" {result.loss:.6g}"
        )
        if location:
            message += f", first non-finite value in {location}"
        if self._stepper.env.rolls_back:
            raise self._build_divergence_error(train, message, state.suspect_step)
        if (state.consecutive_bad_steps - SKIPS_ALLOWED - 1) % RECENT_STEPS == 0:  # The warning expires.
            self._report(WarningReason.DIVERGING, f"Training has diverged: {message}.")

    def _build_divergence_error(self, train: TrainState, message: str, since: StepStart) -> DivergedError:
        env = self._stepper.env
        restored_step = env.restore.step if env.restore is not None else 0
        if env.skips and train.step - restored_step <= RECENT_STEPS:  # The last rollback did not go far enough.
            return DivergedError(message, build_rollback(since, train.consumed_samples, message, restored_step))
        return DivergedError(message, build_rollback(since, train.consumed_samples, message))

    def _find_cause(self, order: SampleOrder, result: StepResult) -> tuple[dict[int, int], str]:
        """Return the samples that caused a non-finite step, mapped to their ranks, and where the first NaN or Inf
        arose."""
        stepper = self._stepper
        samples = self._find_bad_samples(order, result)
        if result.verdict is StepHealth.GRADIENT_NOT_FINITE:
            gradient = f"the gradient of {result.bad_gradient}"
            scale = stepper.engine.loss_scale
            if scale != 1:
                gradient += f" under a loss scale of {scale:g} (training.deepspeed.fp16)"
            return samples, gradient
        first_bad = next((index for index, rows in enumerate(result.row_losses) if not rows.isfinite().all()), 0)
        part = result.layout.list_micro_batches(stepper.env.rank)[first_bad]
        batch = stepper.packer.read(order, part).move(stepper.device.copy_from_host)
        location = find_nonfinite_output(stepper.engine.module, batch.model_inputs(), stepper.device.torch)
        return samples, location or "the loss itself"

    def _find_bad_samples(self, order: SampleOrder, result: StepResult) -> dict[int, int]:
        """Map the samples in the rows with a non-finite loss to their ranks. The size of a pass does not matter."""
        env = self._stepper.env
        rows = [
            [row for part in result.layout.list_micro_batches(rank) for row in part.rows if row]
            for rank in range(env.world_size)
        ]
        own_flags = [
            is_finite
            for part, losses in zip(result.layout.list_micro_batches(env.rank), result.row_losses, strict=True)
            for row, is_finite in zip(part.rows, losses.isfinite().tolist(), strict=False)
            if row
        ]
        padded = own_flags + [True] * (max(map(len, rows)) - len(own_flags))
        gathered = gather_from_ranks(torch.tensor(padded, dtype=torch.uint8, device=self._stepper.device.torch))
        finite = [flags[: len(own)].bool().tolist() for flags, own in zip(gathered, rows, strict=True)]
        return {order.sample(position): rank for rank, row in find_bad_rows(finite) for position in rows[rank][row]}

    def _report_skipped_step(self, step: int, result: StepResult, location: str, bad_samples: list[int]) -> None:
        self._log.record(
            "guard",
            step=step,
            verdict=result.verdict.value,
            loss=result.loss,
            gradient_norm=result.gradient_norm,
            first_nonfinite=location or None,
            excluded_samples=bad_samples,
        )
        message = (
            f"Step {step} was skipped on all ranks: {result.verdict}, loss {result.loss:.6g}, gradient norm"
            f" {result.gradient_norm:.6g}"
        )
        if location:
            message += f", first non-finite value in {location}"
        if bad_samples:
            message += f"; samples {bad_samples} will not be used again"
        self._report(WarningReason.STEP_SKIPPED, f"{message}.")

    def _report_lr_change(self, step: int, previous: float, factor: float) -> None:
        self._log.record("guard-lr", step=step, factor=factor)
        if factor < previous:
            self._report(
                WarningReason.LEARNING_RATE_LOWERED,
                f"Step {step}: steps were skipped repeatedly, so the learning rate is now {factor:g} times the"
                " scheduled rate.",
            )
        else:
            self._report(
                "LearningRateRaised",
                f"Step {step}: training is stable again, so the learning rate is now {factor:g} times the scheduled"
                " rate.",
            )

    def _report(self, reason: str, message: str) -> None:
        if self._stepper.env.local_rank == 0:
            self._sender.send(RankWarning(self._stepper.env.rank, reason, message))
        self._log.info(message)
