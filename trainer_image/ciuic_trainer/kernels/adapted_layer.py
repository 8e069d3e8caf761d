"""Computes the same as a linear layer that peft has wrapped with a LoRA adapter, with fewer passes over memory.

The scale is applied to the narrow tensor, and in both directions one matrix product accumulates into the result of the
other. The frozen product comes last, because recomputation stops at the last tensor that the backward pass needs, and
thus skips the last large product of each decoder layer.

The weights are read without calling their modules, which works because ZeRO gathers a whole decoder layer at once.
"""

from typing import Any

import torch


def run_adapted_layer(layer: Any, inputs: torch.Tensor) -> torch.Tensor:
    """Map inputs of shape (..., in_features) to outputs of shape (..., out_features)."""
    base = layer.base_layer
    down, up = layer.lora_A.default, layer.lora_B.default
    scale = layer.scaling["default"]
    if type(base) is not torch.nn.Linear or "forward" in vars(base):  # It computes in 4 bits, FP8 or fp32.
        update: torch.Tensor = up(down(layer.lora_dropout.default(inputs.to(down.weight.dtype))) * scale)
        return update.add_(base(inputs))

    rows = inputs.reshape(-1, base.in_features)
    dropped = layer.lora_dropout.default(rows)
    outputs: torch.Tensor = _Update.apply(  # type: ignore[no-untyped-call, unused-ignore]
        rows, None if dropped is rows else dropped, base.weight, base.bias, down.weight, up.weight, scale
    )
    outputs.detach().addmm_(rows.detach(), base.weight.T)
    return outputs.view(*inputs.shape[:-1], base.out_features)


class _Update(torch.autograd.Function):
    """Returns the adapter's product plus the frozen bias, but the gradients of the whole layer.

    The caller adds the frozen product. Here, recomputation could not skip it, because a function's tensors count as
    saved only when it returns.
    """

    @staticmethod
    def forward(
        context: Any,
        rows: torch.Tensor,
        dropped: torch.Tensor | None,
        frozen: torch.Tensor,
        bias: torch.Tensor | None,
        down: torch.Tensor,
        up: torch.Tensor,
        scale: float,
    ) -> torch.Tensor:
        adapter_inputs = rows if dropped is None else dropped
        narrow = torch.mm(adapter_inputs, down.T).mul_(scale)
        context.scale = scale
        context.has_dropout = dropped is not None
        # Saving the parameters themselves, not views of them, lets ZeRO release them until the backward pass.
        context.save_for_backward(adapter_inputs, narrow, frozen, down, up)
        return torch.nn.functional.linear(narrow, up, bias)

    @staticmethod
    def backward(context: Any, gradient: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        adapter_inputs, narrow, frozen, down, up = context.saved_tensors
        narrow_gradient = torch.mm(gradient, up).mul_(context.scale)
        rows_gradient = dropped_gradient = None
        if context.needs_input_grad[0]:
            rows_gradient = torch.mm(gradient, frozen)
            if context.has_dropout:
                dropped_gradient = torch.mm(narrow_gradient, down)
            else:
                rows_gradient.addmm_(narrow_gradient, down)
        down_gradient = torch.mm(narrow_gradient.T, adapter_inputs)
        return rows_gradient, dropped_gradient, None, None, down_gradient, torch.mm(gradient.T, narrow), None
