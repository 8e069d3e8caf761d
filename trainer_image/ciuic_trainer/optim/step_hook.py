"""Lets the guards reject an optimizer step after the gradient norm is known and before the update is applied."""

import math
from collections.abc import Callable

import torch

from ciuic_trainer.engine.adapter import Engine
from ciuic_trainer.optim.nonfinite import find_nonfinite_gradient

from .guards import StepHealth


class OptimizerStepHook:
    """Runs optimizer steps and records the outcome of the latest one, which is the same on all ranks."""

    def __init__(self, engine: Engine, device: torch.device) -> None:
        self._engine = engine
        self._device = device
        self._classify: Callable[[float], StepHealth] = lambda _: StepHealth.GOOD
        self.norm = math.nan
        """The gradient norm before clipping."""
        self.verdict = StepHealth.GOOD
        self.bad_gradient: str | None = None
        """The first parameter whose gradient was not finite."""
        engine.install_step_hooks(
            accept_norm=self._check_norm,
            on_persistent_overflow=lambda: self._check_norm(math.inf),
            on_scale_update=self._lower_scale_after_overflow,
        )

    def step(self, classify: Callable[[float], StepHealth]) -> None:
        """Run an optimizer step. The update is applied only if `classify` accepts the gradient norm."""
        self._classify = classify
        self.verdict = StepHealth.OVERFLOW
        self.norm = math.inf
        self.bad_gradient = None
        self._engine.step()
        if self.verdict is StepHealth.OVERFLOW and (verdict := classify(1.0)) is StepHealth.LOSS_NOT_FINITE:
            self.verdict = verdict
        if self.verdict is StepHealth.GOOD:
            # DeepSpeed would raise the scale before unscaling the gradients, which would halve them.
            self._engine.update_loss_scale(overflow=False)
        applied = self._engine.was_step_applied()
        if applied != (self.verdict is StepHealth.GOOD):
            action = "applied" if applied else "skipped"
            raise RuntimeError(f"DeepSpeed {action} a step that is {self.verdict}")

    def _lower_scale_after_overflow(self) -> None:
        """Lower the loss scale after a real overflow. A step that the guards rejected leaves it unchanged."""
        if self.verdict is StepHealth.OVERFLOW:
            self._engine.update_loss_scale(overflow=True)

    def _check_norm(self, norm: float) -> bool:
        """Record the verdict while the gradients still exist, and return whether to apply the update."""
        self.norm, self.verdict = norm, self._classify(norm)
        if not math.isfinite(norm):
            self.bad_gradient = find_nonfinite_gradient(self._engine, self._device)
        return self.verdict is StepHealth.GOOD
