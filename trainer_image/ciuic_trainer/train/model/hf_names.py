"""Maps model parameters to the tensor names and shapes in Hugging Face safetensors files.

transformers fuses all experts of a layer into two parameters, whereas the files store three weights per expert. Concatenating
those weights in order gives the fused parameters.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

FUSED_GATE_UP, FUSED_DOWN = ".experts.gate_up_proj", ".experts.down_proj"


class FileTensor(NamedTuple):
    """Describes one tensor in a safetensors file."""

    name: str
    shape: tuple[int, ...]

    @property
    def elements(self) -> int:
        return math.prod(self.shape)


def split_parameter(parameter: str, shape: Sequence[int]) -> list[FileTensor]:
    """Return the safetensors entries that make up a model parameter, in concatenation order.

    Fused expert parameters have shape (experts, 2 * intermediate_size, hidden_size) or (experts, hidden_size, intermediate_size).
    """
    prefix = parameter.rpartition(".")[0]
    if parameter.endswith(FUSED_GATE_UP):
        experts, fused_size, width = shape
        return [
            FileTensor(f"{prefix}.{number}.{half}_proj.weight", (fused_size // 2, width))
            for number in range(experts)
            for half in ("gate", "up")
        ]
    if parameter.endswith(FUSED_DOWN):
        experts, width, inner = shape
        return [FileTensor(f"{prefix}.{number}.down_proj.weight", (width, inner)) for number in range(experts)]
    return [FileTensor(parameter, tuple(shape))]
