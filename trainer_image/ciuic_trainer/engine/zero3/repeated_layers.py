"""Lets a model run one layer several times in a forward pass, as looped transformers do.

DeepSpeed reduces the gradients of a layer that it gathers as a unit after each of that layer's backward passes. They
are complete only after the last one, so the earlier calls of its hook are left out.
"""

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any

import torch


class RepeatedLayers:
    """Counts the calls of each layer. Create it after the engine has registered its hooks."""

    def __init__(self, model: torch.nn.Module) -> None:
        from deepspeed.utils import z3_leaf_module

        self._pending: Counter[torch.nn.Module] = Counter()
        self._is_forward = False  # Recomputation calls a layer again, but adds no backward pass.
        model.register_forward_pre_hook(self._begin_forward)
        model.register_forward_hook(self._end_forward, always_call=True)
        for layer in filter(z3_leaf_module, model.modules()):
            layer.register_forward_pre_hook(self._count_call)
            for key, hook in layer._backward_hooks.items():
                layer._backward_hooks[key] = partial(self._reduce_after_last_call, hook)

    def _begin_forward(self, *_: Any) -> None:
        self._pending.clear()
        self._is_forward = True

    def _end_forward(self, *_: Any) -> None:
        self._is_forward = False

    def _count_call(self, layer: torch.nn.Module, _inputs: Any) -> None:
        if self._is_forward and torch.is_grad_enabled():
            self._pending[layer] += 1

    def _reduce_after_last_call(self, reduce: Callable[..., Any], layer: torch.nn.Module, *gradients: Any) -> None:
        self._pending[layer] -= 1
        if self._pending[layer] <= 0:
            reduce(layer, *gradients)
