"""Defines what the step, the guards, the checkpoints and the export need from an engine.

An engine computes with the model's own weights, sums their gradients in fp32, and updates fp32 master weights with
AdamW. Both engines keep that state in the same flat layout, so each restores the checkpoints of the other.
"""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, NamedTuple, Protocol

import torch
from torch.nn import Parameter

TensorFunction = Callable[[torch.Tensor], torch.Tensor]
COUNTERS = ("global_steps", "global_samples", "micro_steps", "skipped_steps")
"""Every checkpoint has these counters of DeepSpeed, which only its own log lines use."""


class SubGroup(NamedTuple):
    """This rank's share of the parameters that are flattened and updated together."""

    parameters: dict[str, Parameter]
    """The parameters by name, in the order of the flat tensors."""
    master_weights: torch.Tensor
    """A flat fp32 tensor with this rank's partition of each parameter."""
    adam_state: dict[str, torch.Tensor]
    """The scalar `step`, and `exp_avg` and `exp_avg_sq` in the shape of `master_weights`."""


class Scalars(NamedTuple):
    """The engine's state apart from its tensors."""

    counters: dict[str, int]
    loss_scale: dict[str, float]
    """The state of a dynamic loss scale, or nothing."""


class Outcome(NamedTuple):
    """The result of an update, which is the same on all ranks."""

    gradient_norm: float
    """The global norm before clipping."""
    has_overflowed: bool = False
    """Whether fp16 gradients have overflowed and the loss scale was lowered. The update was then skipped unasked."""


class Engine(Protocol):
    """Trains a model. All ranks must call its methods together."""

    name: str
    module: Any
    """The model of transformers. A forward pass without gradients may call it directly."""
    optimizer: torch.optim.Optimizer

    @property
    def loss_scale(self) -> float:
        """The factor by which `backward` multiplies the loss."""

    def forward(self, **inputs: object) -> Any:
        """Run the model for a following `backward`."""

    def backward(self, loss: torch.Tensor, *, last: bool) -> None:
        """Add the gradient of `loss` to that of the step. `last` is true exactly for the step's last pass."""

    def update(self, accept: Callable[[float], bool]) -> Outcome:
        """Clip the gradients and update the weights if `accept` returns True for the gradient norm. Then clear them."""

    def get_gradient(self, parameter: Parameter) -> torch.Tensor:
        """Return this rank's flat fp32 partition of a gradient. It is valid only while `accept` runs."""

    def sub_groups(self) -> list[SubGroup]:
        """Return this rank's sub-groups. Their tensors are live, not copies."""

    def overwrite_master_weights(self) -> AbstractContextManager[None]:
        """Let the caller overwrite the fp32 master weights, then copy them to the model's parameters."""

    def gathered(self, parameter: Parameter) -> AbstractContextManager[object]:
        """Give a parameter all its values for reading."""

    def get_scalars(self) -> Scalars: ...

    def load_scalars(self, saved: Scalars) -> None: ...


def create_adam_state(
    optimizer: torch.optim.Optimizer, master_weights: torch.Tensor, zeros_like: TensorFunction = torch.zeros_like
) -> None:
    """Allocate Adam's state before the first step, so that all checkpoints have the same size."""
    optimizer.state[master_weights] = {
        "step": torch.tensor(0.0, device=master_weights.device if optimizer.defaults["fused"] else None),
        "exp_avg": zeros_like(master_weights),
        "exp_avg_sq": zeros_like(master_weights),
    }
