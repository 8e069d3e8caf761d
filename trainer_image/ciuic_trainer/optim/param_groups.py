"""Builds the optimizer's parameter groups and sets their learning rates.

Each range of layers has two groups: matrices with weight decay, and vectors without. Learning rates are not
checkpointed, because they are recomputed before every step from the step number, the configuration and the training
state.
"""

import re
from collections.abc import Sequence
from typing import Any, NamedTuple

from ciuic_api.training.learning_rate import compute_warmup_steps, group_layers
from ciuic_api.training.spec import Training
from ciuic_trainer.engine.base import Engine
from ciuic_trainer.engine.partition import get_partition

_LAYER = re.compile(r"\.(\d+)\.")
"""The first number in a parameter's name is its layer index."""


class LearningRates(NamedTuple):
    """Holds the lowest and highest learning rate over all parameter groups at one step."""

    lowest: float
    highest: float

    def __str__(self) -> str:
        if self.lowest == self.highest:
            return f"{self.highest:.3e}"
        return f"{self.lowest:.3e} to {self.highest:.3e}"


def build_parameter_groups(model: Any, training: Training) -> list[dict[str, Any]]:
    """Return the non-empty parameter groups for torch.optim.AdamW."""
    layers = training.model.dimensions().layers
    parameters = dict(model.named_parameters())
    layer = assign_layers(list(parameters), layers)
    groups = []
    for layer_group in group_layers(training.learning_rate, layers):
        for name, decay, is_matrix in (("decay", training.weight_decay, True), ("no-decay", 0.0, False)):
            members = [
                parameter
                for path, parameter in parameters.items()
                if parameter.requires_grad
                and layer_group.first <= layer[path] <= layer_group.last
                and get_partition(parameter).is_matrix == is_matrix
            ]
            label = f"layers-{layer_group.first}-{layer_group.last}/{name}"
            groups.append({"name": label, "params": members, "weight_decay": decay, "layers": layer_group})
    return [group for group in groups if group["params"]]


def assign_layers(paths: Sequence[str], layers: int) -> dict[str, int]:
    """Map parameter names, given in model order, to layer numbers from 1 to `layers`.

    The embedding counts as part of the first layer. The final norm and the output head count as part of the last.
    """
    layer_numbers: dict[str, int] = {}
    default_layer = 1
    for path in paths:
        if number := _LAYER.search(path):
            layer_numbers[path] = int(number[1]) + 1
            default_layer = layers
        else:
            layer_numbers[path] = default_layer
    return layer_numbers


def set_learning_rates(engine: Engine, training: Training, step: int, factor: float) -> LearningRates:
    """Set each parameter group's learning rate to its scheduled value at `step`, multiplied by `factor`."""
    layers = training.model.dimensions().layers
    for group in engine.optimizer.param_groups:
        # With warmupRatio, the length of the warmup is not known yet when the groups are built.
        warmup = compute_warmup_steps(training.learning_rate, group["layers"], layers)
        group["lr"] = training.compute_learning_rate(step, warmup) * factor
    rates = [group["lr"] for group in engine.optimizer.param_groups]
    return LearningRates(min(rates), max(rates))
