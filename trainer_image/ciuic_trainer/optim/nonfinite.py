"""Locates the first NaN or Inf in the weights, gradients or module outputs.

All ranks must call these functions together, and all get the same result. Each needs a full pass over the tensors, so
they run only after a bad step.
"""

from collections.abc import Mapping
from contextlib import ExitStack
from functools import partial
from typing import Any

import torch
import torch.distributed

from ciuic_trainer.engine.base import Engine
from ciuic_trainer.engine.partition import get_partition

_NONE = 2**31 - 1


@torch.no_grad()
def find_nonfinite_weight(module: Any, device: torch.device) -> str | None:
    names = [name for name, _ in module.named_parameters()]
    flags = [not bool(get_partition(parameter).values.isfinite().all()) for parameter in module.parameters()]
    return _find_first_flagged(names, flags, device)


@torch.no_grad()
def find_nonfinite_gradient(engine: Engine, device: torch.device) -> str | None:
    """Return the name of the first parameter with a non-finite gradient. Call this between backward pass and update."""
    gradients = {
        name: engine.get_gradient(parameter)
        for name, parameter in engine.module.named_parameters()
        if parameter.requires_grad
    }
    return _find_first_flagged(
        list(gradients), [not bool(gradient.isfinite().all()) for gradient in gradients.values()], device
    )


@torch.no_grad()
def find_nonfinite_output(model: Any, inputs: Mapping[str, torch.Tensor], device: torch.device) -> str | None:
    """Return the name of the first, innermost module with a non-finite output."""
    names: list[str] = []
    flags: list[bool] = []

    def record(name: str, _module: Any, _inputs: Any, outputs: Any) -> None:
        tensors = outputs if isinstance(outputs, tuple) else (outputs,)
        floats = [tensor for tensor in tensors if torch.is_tensor(tensor) and tensor.is_floating_point()]
        names.append(name)
        flags.append(not all(bool(tensor.isfinite().all()) for tensor in floats))

    model.eval()
    with ExitStack() as hooks:
        for name, module in model.named_modules():
            if name:
                hooks.enter_context(module.register_forward_hook(partial(record, name)))
        model(**inputs, use_cache=False)
    model.train()
    return _find_first_flagged(names, flags, device)


def _find_first_flagged(names: list[str], flags: list[bool], device: torch.device) -> str | None:
    """Return the first name that is flagged on any rank. All ranks must pass the same names."""
    own_first = flags.index(True) if True in flags else _NONE
    first = torch.tensor(own_first, dtype=torch.int32, device=device)
    torch.distributed.all_reduce(first, op=torch.distributed.ReduceOp.MIN)
    if int(first) == _NONE:
        return None
    return names[int(first)]
