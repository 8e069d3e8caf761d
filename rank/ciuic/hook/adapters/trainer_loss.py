"""Carries the Hugging Face Trainer's sum of losses across a resume, so that `train_loss` covers the whole training.

The Trainer adds each loss to a tensor on its rank, and moves the mean of all ranks to a total at each log entry. It
saves neither. Both are therefore kept with the rank's `ScriptState`.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from pathlib import Path
from typing import Any, NamedTuple

from ..patching import guarded
from . import saving

LOSS_KEY = "deepseekjob_loss"
"""Stored checkpoints may have the sums in this entry of a rank's random state."""


class _Sums(NamedTuple):
    first_step: int
    """The step after which the sums begin."""
    logged_step: int
    logged: float
    unlogged: float


class TrainerLoss:
    """The sum of the losses during one call of `train`."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._first_step = self._resumed_step = 0
        self._unlogged: Any = None
        """The Trainer's tensor with the losses since its last log entry."""
        self._restored: _Sums | None = None
        """The restored sums, until that tensor is known."""

    @guarded
    def begin(self, checkpoint: str | None, saved: Mapping[str, Any] | None) -> None:
        """Continue the sums that `describe` gave for a checkpoint. Call this when the Trainer has reset its own."""
        trainer = self._trainer
        self._first_step = self._resumed_step = trainer.state.global_step
        saved = (saved or _read_sums(Path(checkpoint), trainer.args)) if checkpoint else None
        if not saved:
            return
        self._restored = sums = _Sums(*(saved[field] for field in _Sums._fields))
        self._first_step = sums.first_step
        trainer._total_loss_scalar = sums.logged + sums.unlogged  # A finished training may never show its tensor.
        self.follow(getattr(trainer, "_tr_loss", None))

    @guarded
    def follow(self, unlogged: Any) -> None:
        """Take note of the Trainer's tensor. Older versions only pass it to `_maybe_log_save_evaluate`."""
        if not isinstance(unlogged, sys.modules["torch"].Tensor):
            return
        self._unlogged = unlogged
        if (sums := self._restored) is not None:
            self._restored = None
            unlogged.add_(sums.unlogged)
            self._trainer._total_loss_scalar = sums.logged
            self._trainer._globalstep_last_logged = sums.logged_step

    @guarded
    def describe(self) -> dict[str, Any] | None:
        trainer = self._trainer
        if self._unlogged is None:
            return None
        logged = float(trainer._total_loss_scalar)
        return _Sums(self._first_step, trainer._globalstep_last_logged, logged, self._unlogged.item())._asdict()

    def finalize_with(self, finalize: Callable[[], Any]) -> Any:
        """Run the Trainer's `_finalize_training`, which newer versions use to average over the steps of this call.

        The loss now covers the earlier steps too, but the speed must not.
        """
        module = sys.modules["transformers.trainer"]
        if self._first_step == self._resumed_step or not hasattr(self._trainer, "_initial_global_step"):
            return finalize()
        step = self._trainer.state.global_step
        share = (step - self._resumed_step) / (step - self._first_step)
        original = module.speed_metrics

        def measure_speed(split: str, *args: Any, **kwargs: Any) -> Any:
            for name in ("num_samples", "num_steps"):
                if split == "train" and kwargs.get(name):
                    kwargs[name] *= share
            return original(split, *args, **kwargs)

        whole_training = saving.replacing(self._trainer, _initial_global_step=self._first_step)
        with whole_training, saving.replacing(module, speed_metrics=measure_speed):
            return finalize()


def _read_sums(checkpoint: Path, arguments: Any) -> Any:
    """Return the sums of this rank, or those of the first one if the world size has changed."""
    names = [f"rng_state_{arguments.process_index}.pth", "rng_state_0.pth", "rng_state.pth"]
    for name in names if arguments.world_size > 1 else reversed(names):
        if (checkpoint / name).is_file():
            with getattr(sys.modules["transformers.trainer"], "safe_globals", nullcontext)():
                return sys.modules["torch"].load(checkpoint / name, map_location="cpu").get(LOSS_KEY)
    return None
