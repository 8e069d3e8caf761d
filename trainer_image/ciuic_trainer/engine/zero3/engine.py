"""Runs the step on DeepSpeed's ZeRO stage 3.

DeepSpeed decides inside its own `step` whether to skip an update. `Zero3Engine` replaces three of the optimizer's
methods, so that the caller sees the gradient norm first, and so that only a real overflow lowers the loss scale.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from typing import TYPE_CHECKING, Any, cast

import torch
from torch.nn import Parameter

from ciuic_trainer.engine.base import COUNTERS, Outcome, Scalars, SubGroup, TensorFunction
from ciuic_trainer.engine.partition import get_partition

if TYPE_CHECKING:
    from deepspeed import DeepSpeedEngine
    from deepspeed.runtime.fp16.loss_scaler import LossScalerBase

_LOSS_SCALE_STATE = ("cur_scale", "cur_iter", "last_overflow_iter", "cur_hysteresis")
"""The state of a dynamic loss scaler. Its other attributes follow from the configuration."""
_INVALID_NORM = -1.0
"""DeepSpeed skips the update when the gradient norm has this value."""


class Zero3Engine:
    """Implements `Engine` with a DeepSpeed engine that uses ZeRO stage 3 and a PyTorch Adam optimizer."""

    name = "DeepSpeed ZeRO-3"

    def __init__(self, wrapped: DeepSpeedEngine) -> None:
        self.wrapped = wrapped
        self.module: Any = wrapped.module
        self._zero = wrapped.optimizer
        self.optimizer: torch.optim.Optimizer = self._zero.optimizer
        self._judge: Callable[[float], bool] | None = None
        """During `update`, this receives the gradient norm and returns whether to apply the update."""
        self._local_sums: dict[Parameter, torch.Tensor] | None = None
        """The fp32 gradient sums of the current step that are not yet reduced, or None if every micro-step reduces."""
        self._is_last_micro_step = True
        # hpZ copied the weights before they were initialized. DeepSpeed's own method skips frozen parameters.
        for parameter in self.module.parameters():
            if getattr(parameter, "ds_secondary_tensor", None) is not None:
                parameter.ds_secondary_tensor = None
        self._intercept_step()

    @property
    def loss_scale(self) -> float:
        return float(self._zero.loss_scale)

    # --- Training ---

    def forward(self, **inputs: object) -> Any:
        return self.wrapped(**inputs)

    def backward(self, loss: torch.Tensor, *, last: bool) -> None:
        self._is_last_micro_step = last
        if self._local_sums is not None:
            self._zero.micro_step_id = 0  # The only reduction of this step must overwrite that of the previous step.
        self.wrapped.backward(loss, scale_wrt_gas=False)
        if last and self._local_sums:
            raise RuntimeError(
                f"{len(self._local_sums)} parameters were not used in the last micro-step; use ZeRO stage 2"
            )

    def reduce_once_per_step(self) -> None:
        """Sum the gradients on each rank in fp32, and reduce them only during the last backward pass, as ZeRO stage 1
        does."""
        sums = self._local_sums = {}
        reduce = self._zero.reduce_ready_partitions_and_remove_grads

        @torch.no_grad()
        def accumulate_or_reduce(parameter: Parameter) -> None:
            gradient = cast(torch.Tensor, parameter.grad)
            if self._is_last_micro_step:
                if parameter in sums:
                    gradient.copy_(sums.pop(parameter).add_(gradient))
                reduce(parameter)
                return
            if parameter in sums:
                sums[parameter].add_(gradient)
            else:
                sums[parameter] = gradient.float()
            parameter.grad = None

        self._zero.reduce_ready_partitions_and_remove_grads = accumulate_or_reduce

    def update(self, accept: Callable[[float], bool]) -> Outcome:
        outcome = Outcome(math.inf, has_overflowed=True)
        is_accepted = False

        def judge(norm: float) -> bool:
            nonlocal outcome, is_accepted
            outcome = Outcome(norm)
            is_accepted = accept(norm)
            return is_accepted

        self._judge = judge
        self.wrapped.step()
        self._judge = None
        if bool(self.wrapped.was_step_applied()) != is_accepted:
            raise RuntimeError(f"DeepSpeed has {'skipped an accepted' if is_accepted else 'applied a rejected'} step")
        # DeepSpeed would raise the scale before unscaling the gradients, which would halve them. A step that the guards
        # have rejected leaves it unchanged.
        if is_accepted or outcome.has_overflowed:
            type(self._zero)._update_scale(self._zero, outcome.has_overflowed)
        return outcome

    def _intercept_step(self) -> None:
        from deepspeed.runtime.utils import combine_grad_norm_groups

        zero = self._zero
        original_get_norm_groups = zero._get_norm_groups
        original_check_overflow = zero.check_overflow

        def get_norm_groups() -> list[torch.Tensor]:
            assert self._judge is not None
            groups: list[torch.Tensor] = original_get_norm_groups()
            norm = combine_grad_norm_groups(groups)
            if self._judge(float(norm) / zero.loss_scale):
                return groups
            return [torch.full_like(norm, _INVALID_NORM)]

        def check_overflow() -> None:
            assert self._judge is not None
            original_check_overflow()
            scaler = zero.loss_scaler
            if zero.overflow and not (scaler.dynamic and scaler.cur_scale > scaler.min_scale):
                self._judge(math.inf)  # No lower scale can help, so the gradients are really not finite.

        zero._get_norm_groups = get_norm_groups
        zero.check_overflow = check_overflow
        zero._update_scale = lambda _overflow: None
        zero.loss_scaler.raise_error_at_min_scale = False

    def get_gradient(self, parameter: Parameter) -> torch.Tensor:
        return cast(torch.Tensor, self._zero.get_local_fp32_grad_for_param(parameter))

    # --- State ---

    def sub_groups(self) -> list[SubGroup]:
        names = {parameter.ds_id: name for name, parameter in self.module.named_parameters()}
        return [
            SubGroup({names[parameter.ds_id]: parameter for parameter in group}, flat, self.optimizer.state[flat])
            for group, flat in zip(self._zero.fp16_groups, self._zero.fp32_partitioned_groups_flat, strict=True)
        ]

    def get_scalars(self) -> Scalars:
        counters = {name: getattr(self.wrapped, name) for name in COUNTERS}
        return Scalars(counters, get_scaler_state(self._zero.loss_scaler))

    def load_scalars(self, saved: Scalars) -> None:
        for name in COUNTERS:
            setattr(self.wrapped, name, saved.counters[name])
        set_scaler_state(self._zero.loss_scaler, saved.loss_scale)

    def gathered(self, parameter: Parameter) -> AbstractContextManager[object]:
        import deepspeed

        return cast(AbstractContextManager[object], deepspeed.zero.GatheredParameters([parameter]))

    @contextmanager
    def overwrite_master_weights(self) -> Iterator[None]:
        self._zero._partition_all_parameters()  # Parameters that are still gathered would keep their old values.
        yield
        for index in range(len(self._zero.fp32_partitioned_groups_flat)):
            self._zero._reassign_or_swap_out_partitioned_parameters(index)
        self._zero.invalidate_secondary_tensor()

    def relocate_weights(self, move: TensorFunction) -> None:
        """Replace the storage of the CPU-offloaded model weights with the copies that `move` returns."""
        for index, flat in enumerate(self._zero.fp16_partitioned_groups_flat):
            flat.data = move(flat)
            self._zero._unflatten_partitioned_parameters(index)
        self._zero.param_groups_fp16_flat_cpu_memory.clear()
        for parameter in self.module.parameters():
            if not parameter.requires_grad:
                values = get_partition(parameter).values
                values.data = move(values)


def get_scaler_state(scaler: LossScalerBase) -> dict[str, float]:
    """Return the state of a loss scaler. It is empty for a static scale."""
    if not scaler.dynamic:
        return {}
    return {name: getattr(scaler, name) for name in _LOSS_SCALE_STATE}


def set_scaler_state(scaler: LossScalerBase, saved: Mapping[str, float]) -> None:
    """Restore a loss scaler if it was and still is dynamic. The precision may change while a job is suspended."""
    if scaler.dynamic and saved:
        for name in _LOSS_SCALE_STATE:
            setattr(scaler, name, saved[name])
