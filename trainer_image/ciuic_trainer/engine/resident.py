"""The engine of a single rank, in plain PyTorch.

One rank has nothing to partition, so its weights stay where the model uses them. Each optimizer group gets flat fp32
master weights and a flat fp32 gradient. A hook adds each parameter's gradient to that as soon as autograd has computed
it, so the gradients never exist in the model's dtype all at once.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
from torch.nn import Parameter

from .base import COUNTERS, Outcome, Scalars, SubGroup, create_adam_state

NORM_ROW_ELEMENTS = 4096
"""The gradient norm is summed in rows of this size. One running sum on a CPU would round away the small terms."""
CLIPPING_EPSILON = 1e-6
"""This is added to the gradient norm for clipping, as in DeepSpeed and `clip_grad_norm_`."""


class ResidentEngine:
    """Implements `Engine` for one rank without loss scaling. It replaces the parameters of `optimizer`."""

    name = "plain PyTorch"
    loss_scale = 1.0

    def __init__(self, module: Any, optimizer: torch.optim.Optimizer, max_norm: float | None) -> None:
        self.module = module
        self.optimizer = optimizer
        self._max_norm = max_norm
        self._counters = dict.fromkeys(COUNTERS, 0)
        self._groups: list[SubGroup] = []
        self._gradient_rows: list[torch.Tensor] = []
        """The gradient of each group, padded to the shape (rows, NORM_ROW_ELEMENTS)."""
        self._gradients: dict[Parameter, torch.Tensor] = {}
        self._masters: dict[Parameter, torch.Tensor] = {}
        """These two map each trained parameter to a view of its group's flat tensor, in the parameter's shape."""
        names = {parameter: name for name, parameter in module.named_parameters()}
        for group in optimizer.param_groups:
            members = {names[parameter]: parameter for parameter in group["params"]}
            flat = self._flatten(group["params"])
            group["params"] = [flat]
            create_adam_state(optimizer, flat)
            self._groups.append(SubGroup(members, flat, optimizer.state[flat]))

    def _flatten(self, parameters: list[Parameter]) -> torch.Tensor:
        """Return the master weights of a group, with a zero gradient."""
        sizes = [parameter.numel() for parameter in parameters]
        flat = torch.empty(sum(sizes), dtype=torch.float32, device=parameters[0].device)
        rows = flat.new_zeros(-(-len(flat) // NORM_ROW_ELEMENTS), NORM_ROW_ELEMENTS)
        self._gradient_rows.append(rows)
        flat.grad = rows.view(-1)[: len(flat)]
        for parameter, master, gradient in zip(
            parameters, torch.split(flat, sizes), torch.split(flat.grad, sizes), strict=True
        ):
            self._masters[parameter] = master.view_as(parameter).copy_(parameter.detach())
            self._gradients[parameter] = gradient.view_as(parameter)
            parameter.register_post_accumulate_grad_hook(self._take_gradient)  # type: ignore[no-untyped-call, unused-ignore]
        return flat

    def _take_gradient(self, parameter: Parameter) -> None:
        assert parameter.grad is not None
        self._gradients[parameter].add_(parameter.grad)
        parameter.grad = None

    def forward(self, **inputs: object) -> Any:
        return self.module(**inputs)

    def backward(self, loss: torch.Tensor, *, last: bool) -> None:
        torch.autograd.backward(loss)

    def update(self, accept: Callable[[float], bool]) -> Outcome:
        row_norms = torch.cat([torch.linalg.vector_norm(rows, dim=1) for rows in self._gradient_rows])
        norm = float(row_norms.square().sum().sqrt())
        if accept(norm):
            if self._max_norm and norm + CLIPPING_EPSILON > self._max_norm:
                torch._foreach_mul_(self._gradient_rows, self._max_norm / (norm + CLIPPING_EPSILON))
            with self.overwrite_master_weights():
                self.optimizer.step()
        torch._foreach_zero_(self._gradient_rows)
        self._counters["global_steps"] += 1
        return Outcome(norm)

    def get_gradient(self, parameter: Parameter) -> torch.Tensor:
        return self._gradients[parameter].view(-1)

    def sub_groups(self) -> list[SubGroup]:
        return self._groups

    @contextmanager
    def overwrite_master_weights(self) -> Iterator[None]:
        yield
        with torch.no_grad():
            torch._foreach_copy_(list(self._masters), list(self._masters.values()))

    def gathered(self, parameter: Parameter) -> AbstractContextManager[object]:
        return nullcontext()

    def get_scalars(self) -> Scalars:
        return Scalars(dict(self._counters), {})

    def load_scalars(self, saved: Scalars) -> None:
        self._counters = dict(saved.counters)
