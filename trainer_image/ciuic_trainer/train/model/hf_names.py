"""How the parameters of a model are called, and cut, in the safetensors files that people share. Pure.

transformers computes all experts of a layer at once, from two large parameters; in the files each expert has three weights of
its own. Laid one behind the other they are the large parameter, element by element. Used by the export, which writes such
files, and by the trainer, which begins from them.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

FUSED_GATE_UP, FUSED_DOWN = ".experts.gate_up_proj", ".experts.down_proj"


class Part(NamedTuple):
    """One tensor of a file."""

    name: str
    shape: tuple[int, ...]

    @property
    def elements(self) -> int:
        return math.prod(self.shape)


def parts(parameter: str, shape: Sequence[int]) -> list[Part]:
    """What a parameter consists of, in order."""
    prefix = parameter.rpartition(".")[0]
    if parameter.endswith(FUSED_GATE_UP):
        experts, both, width = shape
        return [
            Part(f"{prefix}.{number}.{half}_proj.weight", (both // 2, width))
            for number in range(experts)
            for half in ("gate", "up")
        ]
    if parameter.endswith(FUSED_DOWN):
        experts, width, inner = shape
        return [Part(f"{prefix}.{number}.down_proj.weight", (width, inner)) for number in range(experts)]
    return [Part(parameter, tuple(shape))]
