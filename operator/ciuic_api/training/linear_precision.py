"""The model for `training.linearPrecision`, which overrides the precision of individual linear layers."""

from typing import Annotated

from pydantic import Field

from ciuic_api.schema import Schema

Pattern = Annotated[str, Field(min_length=1, max_length=200)]
Patterns = Annotated[tuple[Pattern, ...], Field(max_length=32)]


class LinearPrecision(Schema):
    """Overrides the precision of linear layers by name, such as `model.layers.3.self_attn.o_proj`, `*.shared_experts.*`
    or `lm_head`. `*` is a wildcard, and a module name selects all linear layers in it. If a pattern matches nothing, the
    job fails and lists the available names. Normalization layers and DeepSeek routers always compute in fp32."""

    fp32: Patterns = ()
    """The linear layers that compute in fp32, from their 16-bit weights."""
    bf16: Patterns = ()
    """The linear layers that stay in bf16 when the precision is fp8. Small layers always stay in bf16."""
