"""Compares the trainer's adapted linear layer with peft's."""

from functools import partial
from multiprocessing.context import ForkServerContext
from types import SimpleNamespace
from typing import Any

import pytest

from tests.support.processes.ranks import call

TOKENS = 10
INPUTS = 24
OUTPUTS = 40
RANK = 2


def build_layer(*, has_bias: bool = False, dropout: float = 0, is_plain: bool = True) -> Any:
    import torch
    from peft import LoraConfig, inject_adapter_in_model

    torch.manual_seed(0)
    model = torch.nn.ModuleDict({"layer": torch.nn.Linear(INPUTS, OUTPUTS, bias=has_bias)})
    if not is_plain:
        multiply = model["layer"].forward
        model["layer"].forward = lambda inputs: -multiply(inputs)
    config = LoraConfig(r=RANK, lora_alpha=5, lora_dropout=dropout, target_modules=["layer"], init_lora_weights=False)
    return inject_adapter_in_model(config, model)["layer"]


def compare_with_peft(settings: dict[str, Any], needs_input_gradient: bool) -> float:
    """Return the largest relative difference in the outputs or a gradient."""
    import torch

    from ciuic_trainer.kernels.adapted_layer import run_adapted_layer

    layer = build_layer(**settings)
    inputs = torch.randn(3, TOKENS, INPUTS, requires_grad=needs_input_gradient)
    gradient = torch.randn(3, TOKENS, OUTPUTS)
    sources = [tensor for tensor in (inputs, *layer.parameters()) if tensor.requires_grad]

    def compute_results(forward: Any) -> list[Any]:
        torch.manual_seed(1)
        outputs = forward(inputs)
        return [outputs.detach(), *torch.autograd.grad(outputs, sources, gradient)]

    pairs = zip(compute_results(partial(run_adapted_layer, layer)), compute_results(layer), strict=True)
    return max(float((actual - expected).abs().max() / expected.abs().max()) for actual, expected in pairs)


@pytest.mark.parametrize("needs_input_gradient", [True, False])
@pytest.mark.parametrize("settings", [{}, {"has_bias": True}, {"dropout": 0.3}, {"is_plain": False}], ids=str)
def test_outputs_and_gradients_equal_those_of_peft(
    context: ForkServerContext, settings: dict[str, Any], needs_input_gradient: bool
) -> None:
    assert call(context, compare_with_peft, settings, needs_input_gradient) < 1e-6


def time_layer() -> float:
    import torch

    from ciuic_trainer.kernels.adapted_layer import run_adapted_layer
    from ciuic_trainer.metrics.compute_timer import ComputeTimer

    layer = build_layer()
    layer.forward = partial(run_adapted_layer, layer)
    timer = ComputeTimer(layer, SimpleNamespace(is_cpu=True), world_size=2)
    with timer.measure():
        layer(torch.randn(TOKENS, INPUTS))
    return timer.seconds()


def test_layer_counts_toward_the_compute_time_that_shows_a_straggler(context: ForkServerContext) -> None:
    assert call(context, time_layer) > 0


def count_frozen_products(is_plain: bool) -> int:
    """Return how often the backward pass of a recomputed layer multiplies by the frozen weight."""
    import torch
    from torch.utils._python_dispatch import TorchDispatchMode
    from torch.utils.checkpoint import checkpoint

    from ciuic_trainer.kernels.adapted_layer import run_adapted_layer

    shapes: list[list[int]] = []

    class RecordOperands(TorchDispatchMode):
        def __torch_dispatch__(self, operator: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            if "mm" in operator.__name__:
                shapes.append(sorted(args[-1].shape))
            return operator(*args, **(kwargs or {}))

    inputs = torch.randn(TOKENS, INPUTS, requires_grad=True)
    outputs = checkpoint(run_adapted_layer, build_layer(is_plain=is_plain), inputs, use_reentrant=False)
    with RecordOperands():  # type: ignore[no-untyped-call, unused-ignore]
        outputs.sum().backward()
    return shapes.count([INPUTS, OUTPUTS])


@pytest.mark.parametrize("is_plain", [True, False])
def test_recomputation_skips_the_last_frozen_product(context: ForkServerContext, is_plain: bool) -> None:
    assert call(context, count_frozen_products, is_plain) == 1
