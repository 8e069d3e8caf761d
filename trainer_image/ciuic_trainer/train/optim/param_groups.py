"""The optimizer's parameter groups, and their learning rates before each step. Used by engine.py and the loop.

A group is a band of layers (ciuic_api.training.learning_rate), with or without weight decay: matrices decay, vectors (norms) do
not. The rate of a group needs no saving: it is computed before every step from the step, the configuration and what a
checkpoint holds anyway.
"""

import re
from collections.abc import Sequence
from typing import Any, NamedTuple

from ciuic_api.training.learning_rate import LayerGroup, compute_learning_rate, compute_warmup_steps, group_layers
from ciuic_api.training.spec import Training
from ciuic_trainer.train.engine.adapter import Engine, gathered_shape

_LAYER = re.compile(r"\.(\d+)\.")
"""The first number in a parameter's name is that of its layer."""


class Rates(NamedTuple):
    """Of all groups at one step."""

    lowest: float
    highest: float

    def __str__(self) -> str:
        return f"{self.highest:.3e}" if self.lowest == self.highest else f"{self.lowest:.3e} to {self.highest:.3e}"


def parameter_groups(model: Any, training: Training) -> list[dict[str, Any]]:
    """For torch.optim.AdamW, those without parameters left out."""
    layers = training.model.dimensions().layers
    parameters = dict(model.named_parameters())
    layer = layers_of(list(parameters), layers)
    groups = []
    for band in group_layers(training.learning_rate, layers):
        for name, decay, is_matrix in (("decay", training.weight_decay, True), ("no-decay", 0.0, False)):
            chosen = [
                parameter
                for path, parameter in parameters.items()
                if band.first <= layer[path] <= band.last and (len(gathered_shape(parameter)) > 1) == is_matrix
            ]
            warmup = compute_warmup_steps(training.learning_rate, band, layers)
            groups.append({"name": _name(band, name), "params": chosen, "weight_decay": decay, "warmup": warmup})
    return [group for group in groups if group["params"]]


def layers_of(paths: Sequence[str], layers: int) -> dict[str, int]:
    """From 1 to `layers`, for parameters in their order. What comes before all layers, the embedding, belongs to the first
    one; the last norm and the head to the last."""
    found: dict[str, int] = {}
    beside = 1
    for path in paths:
        if number := _LAYER.search(path):
            beside = layers
        found[path] = int(number[1]) + 1 if number else beside
    return found


def set_rates(engine: Engine, training: Training, step: int, factor: float) -> Rates:
    """`factor` is what the controllers make of the planned rate."""
    for group in engine.param_groups:
        planned = compute_learning_rate(training.learning_rate, step, training.steps, group["warmup"])
        group["lr"] = planned * factor
    rates = [group["lr"] for group in engine.param_groups]
    return Rates(min(rates), max(rates))


def _name(band: LayerGroup, decay: str) -> str:
    return f"layers-{band.first}-{band.last}/{decay}"
