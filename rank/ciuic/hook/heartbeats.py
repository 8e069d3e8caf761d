"""Writes automatically detected steps and phases to the progress record, until the script reports steps itself.

Trainers, engines and optimizers may all see the same step, so the outermost of them becomes the *owner* and numbers the
steps. A framework's step is *real*, and the offset of its stage is added. Any other step is *counted* from the start of
the attempt, across all processes that have held the rank, and the operator adds the restored step.
"""

from __future__ import annotations

import atexit
import os
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

from ciuic import progress
from ciuic.ipc.processes import Evidence
from ciuic.ipc.progress import Progress, ProgressReader, ProgressWriter, Source
from ciuic.ipc.rank_env import ATTEMPT, PROGRESS_FILE
from ciuic.protocol.named_values import STANDARD_NAMES, is_valid_name
from ciuic.protocol.phases import Phase

from . import registration
from .checkpoints import checkpoints
from .divergence import divergence
from .patching import after_fork, guarded, wrap

_BOOKKEEPING = re.compile(r"grad_norm|train_loss|total_flos|.*_(runtime|samples_per_second|steps_per_second)")
"""These entries of a Trainer's log repeat other metrics or only time a loop."""


class Heartbeats:
    """Receives the steps, metrics and phases of this process. The job's status and its hang detection depend on them.

    A report is a write to shared memory. It has no effect once the script has called `ciuic.progress.step` or
    `restored` itself.
    """

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        self._writer: ProgressWriter | None = None
        self._owner: int | None = None
        """The ID of the object whose step numbers are reported, or None if optimizer steps are counted."""
        self._counted_offset: int | None = None
        """The count at the owner's step 0, if its steps are not real."""
        self._inherited: Progress | None = None
        """The last record of an earlier process of this attempt."""
        self._stepped_optimizers: set[int] = set()
        self._loss: float | None = None

    @property
    def has_owner(self) -> bool:
        return self._owner is not None

    @property
    def has_real_steps(self) -> bool:
        return self._owner is not None and self._counted_offset is None

    @property
    def step(self) -> int:
        """The last step that this process has reported, in whichever way."""
        return self._writer.current.step if self._writer is not None else 0

    def is_owner(self, candidate: object) -> bool:
        return self._owner == id(candidate)

    def has_earlier_steps(self) -> bool:
        """Return whether this rank has completed a step in this attempt, in this process or in an earlier one."""
        self._connect()
        return self._count_steps() > 0

    @guarded
    def begin_training(self, owner: object, step: int, *, is_real: bool = True) -> None:
        """Report that a training loop begins. Call this after any load and before the first step.

        The hook then stops counting optimizer steps. After a restart, `step` shows whether the loop has really resumed.

        Args:
            owner: The object that has the loop, such as the trainer. Only its identity is used.
            step: The number of steps that the loop has already completed.
            is_real: Pass False if `step` may not be the script's own step. It is then no evidence about a resume.
        """
        self._owner = id(owner)
        self._counted_offset = None
        self._connect()
        writer = self._get_writer()
        if is_real and not checkpoints.stages.is_follower:
            job_step = checkpoints.stages.to_job_step(step)
            checkpoints.report_first_step(job_step)
            if writer:
                writer.set_source(Source.FRAMEWORK)
                writer.restored(job_step)
        else:
            self._counted_offset = self._count_steps() - step
            if writer:
                writer.set_source(Source.COUNTED)
        if writer:
            writer.enter(Phase.COMPILE)

    @guarded
    def report_total_steps(self, steps: int) -> None:
        """Report the step at which the loop will end. Call this after `begin_training`.

        Args:
            steps: The total number of steps, or 0 or -1 if it is unknown.
        """
        if writer := self._get_writer():
            writer.set_total_steps(self._to_job_step(steps) if steps > 0 else 0)

    @guarded
    def complete_batch(self, step: int) -> None:
        """Report that a batch has been trained. Call this after each optimizer step, or after each micro-batch.

        Args:
            step: The number of completed steps. If it has not changed, the call counts as progress within the current
                step.
        """
        self._complete_job_step(self._to_job_step(step))

    def _to_job_step(self, step: int) -> int:
        if self._counted_offset is None:
            return checkpoints.stages.to_job_step(step)
        return self._counted_offset + int(step)

    def _complete_job_step(self, step: int) -> None:
        checkpoints.stages.note_step(step)
        if writer := self._get_writer():
            if step == writer.current.step:
                writer.micro_step(writer.current.micro_step + 1)
                return
            if writer.current.phase is not Phase.STEP:
                writer.enter(Phase.STEP)
            loss = self._loss
            self._loss = None
            writer.step(step, loss=loss)

    @guarded
    def count_optimizer_step(self, optimizer: object) -> None:
        """Count a step. Several optimizers that take turns, as in a GAN, count as one step per round."""
        if self._owner is not None:
            return
        if id(optimizer) in self._stepped_optimizers:
            self._stepped_optimizers.clear()
        if not self._stepped_optimizers:
            self._connect()
            if writer := self._get_writer():
                step = self._count_steps() + 1
                writer.set_source(Source.COUNTED)
                self._complete_job_step(step)
            elif self._writer is not None:
                checkpoints.stages.note_step(self._writer.current.step)
        self._stepped_optimizers.add(id(optimizer))

    def _count_steps(self) -> int:
        """Return the number of steps that this rank has completed in this attempt."""
        record = self._inherited
        if self._writer and self._writer.current.step:
            record = self._writer.current
        if record is None:
            return 0
        if record.source is Source.COUNTED:
            return record.step
        return max(0, record.step - checkpoints.stages.restored_step)

    def note_loss(self, loss: float) -> None:
        """Remember a loss, which is reported with the next step."""
        self._loss = loss
        divergence.note_metrics(self.step, {"loss": loss})

    @guarded
    def report_learning_rate(self, optimizer: Any) -> None:
        """Report the highest learning rate of an optimizer with the next step."""
        if self._writer is not None:
            rates = (_as_number(group.get("lr")) for group in optimizer.param_groups)
            self._writer.set_optimizer_metrics(max((rate for rate in rates if rate is not None), default=None))

    @guarded
    def report_losses(self, logs: dict[str, Any]) -> None:
        """Report the metrics of the last completed step. Call this whenever the framework logs them.

        Args:
            logs: Python numbers by name. `loss` and `eval_loss` have charts of their own, and so do `learning_rate` and
                `grad_norm` if they come with `loss`. Up to 32 other names are kept. Their values are skipped if they
                are tensors.
        """
        if writer := self._get_writer():
            if "loss" in logs:
                loss = float(logs["loss"])
                norm = _as_number(logs.get("grad_norm"))
                writer.set_optimizer_metrics(_as_number(logs.get("learning_rate")), norm)
                writer.step(writer.current.step, loss=loss)
                divergence.note_metrics(self.step, {"loss": loss, "gradient_norm": norm})
            if "eval_loss" in logs:
                writer.eval_loss(float(logs["eval_loss"]))
            self.report_values({name: value for name, value in logs.items() if not _BOOKKEEPING.fullmatch(name)})

    @guarded
    def report_values(self, logs: Mapping[str, object]) -> None:
        """Report the Python numbers that a framework logs as named metrics, as far as they fit the limits."""
        if writer := self._get_writer():
            numbers = {name: _as_number(value) for name, value in logs.items() if name not in STANDARD_NAMES}
            values = {name: value for name, value in numbers.items() if value is not None and is_valid_name(name)}
            if values:
                writer.set_values(values, writer.current.step)

    @guarded
    def refresh(self) -> None:
        """Report progress within the current step or phase."""
        if writer := self._get_writer():
            writer.enter(writer.current.phase)

    @guarded
    def end_training(self) -> None:
        """Report that no more steps follow. Call this when the loop has ended.

        The hang timeout of a step then does not apply to whatever the command does next.
        """
        self._owner = self._counted_offset = None
        divergence.end_training(self.step)
        if writer := self._get_writer():
            writer.enter(Phase.SCRIPT)

    @contextmanager
    def within(self, phase: Phase, *, is_typical: bool = True) -> Iterator[None]:
        """Run a block with the hang timeout of another phase. It has no effect before training has begun.

        Args:
            phase: Usually `Phase.EVAL` or `Phase.CHECKPOINT`.
            is_typical: Pass False if the block is much faster than others of its phase, so that the timeout is not
                learned from it.

        Example:
            def evaluate(original, trainer):
                with heartbeats.within(Phase.EVAL):
                    return original(trainer)
        """
        stack = ExitStack()
        self._enter_phase(stack, phase, is_typical)
        try:
            yield
        finally:
            guarded(stack.close)()

    def report_as_phase(self, owner: object, method: str, phase: Phase) -> None:
        """Report `phase` during each call of a function or method, once training has begun."""

        def run_in_phase(original: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
            with self.within(phase):
                return original(*args, **kwargs)

        wrap(owner, method, run_in_phase)

    @guarded
    def _enter_phase(self, stack: ExitStack, phase: Phase, is_typical: bool) -> None:
        if (writer := self._get_writer()) and writer.current.phase is not phase:
            stack.enter_context(writer.within(phase, is_typical=is_typical))

    def _connect(self) -> None:
        """Open the rank's progress record, if this process is the rank's worker."""
        if self._writer is not None or not registration.get().advance(Evidence.TRAINING):
            return
        if PROGRESS_FILE in os.environ:
            with closing(ProgressReader(Path(os.environ[PROGRESS_FILE]))) as reader:
                record = reader.read()
            if record is not None and record.attempt == int(os.environ[ATTEMPT]):
                self._inherited = record
        self._writer = progress.get_writer()

    def _get_writer(self) -> ProgressWriter | None:
        """Return the writer, unless this process is not a worker or the script reports its steps itself."""
        if self._writer is None or self._writer.has_explicit_steps:
            return None
        return self._writer


def _as_number(value: object) -> float | None:
    """Return a Python number as a float. Tensors are ignored, because reading one would wait for the device."""
    return float(value) if isinstance(value, (int, float)) else None


heartbeats = Heartbeats()
after_fork(heartbeats.reset)
atexit.register(heartbeats.end_training)
