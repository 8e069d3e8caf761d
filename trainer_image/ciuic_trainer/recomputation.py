"""Chooses before each step which layers are computed again in the backward pass.

The number comes from the memory estimate for the step's largest pass on any rank. It is therefore the same on all
ranks, and needs neither a collective nor stored state. A recomputed layer repeats the same operations with the same
random numbers, so the choice changes no result.
"""

from typing import Any

from transformers.modeling_layers import GradientCheckpointingLayer

from ciuic_api.training.memory_estimate import MemoryBudget, estimate_step
from ciuic_api.training.spec import ActivationCheckpointing, Training


class Recomputation:
    def __init__(self, model: Any, training: Training, world_size: int, budget: MemoryBudget) -> None:
        """`budget` is the memory that was free before the model was built."""
        self._layers = [module for module in model.modules() if isinstance(module, GradientCheckpointingLayer)]
        self._training = training
        self._world_size = world_size
        self._budget = budget

    def prepare_step(self, largest_pass: int) -> int:
        """Select the layers for passes of up to `largest_pass` tokens, and return how many are recomputed."""
        if self._training.activation_checkpointing is ActivationCheckpointing.AUTO:
            count = estimate_step(self._training, self._world_size, self._budget, largest_pass).recomputed_layers
            # The backward pass frees the activations of the last layers before it recomputes the first ones.
            for index, layer in enumerate(self._layers):
                layer.gradient_checkpointing = index < count
        return sum(layer.gradient_checkpointing for layer in self._layers)
