"""`training.linearPrecision`: linear layers that compute in another precision than the rest. Read by the trainer and the CRD."""

from typing import Annotated

from pydantic import Field

from ciuic_api.schema import Schema

Pattern = Annotated[str, Field(min_length=1, max_length=200)]
Patterns = Annotated[tuple[Pattern, ...], Field(max_length=32)]


class LinearPrecision(Schema):
    """Linear layers by name, as `model.layers.3.self_attn.o_proj`, `*.shared_experts.*` or `lm_head`; `*` stands for anything, and
    the name of a module for all linear layers in it. A pattern that none has ends the job with the names that there are. Norms
    and the routers of DeepSeek's models compute in fp32 anyway."""

    fp32: Patterns = ()
    """Layers that compute in fp32, from their 16-bit weights."""
    bf16: Patterns = ()
    """Layers that precision fp8 leaves in bf16, beside the small ones, which it leaves anyway."""
