"""Fits a status into the limits of the CRD schema.

The API server rejects a whole status if one value is too large. The operator persists before it acts, so that would block
the job's recovery.
"""

import functools
from dataclasses import replace
from typing import Any, TypeVar

from ciuic_api.schema import Schema, Truncated
from ciuic_api.wire.lineage import MAX_SKIPS, Attempt

INT64_MAX = 2**63 - 1
T = TypeVar("T", bound=Schema)


def fit_to_schema(model: T, persisted: T | None = None) -> T:
    """Return a validated copy in which strings keep their start, lists keep their end and integers fit into 64 bits.

    Fields shared with `persisted` are known to fit and are skipped. Raises ValidationError for an unknown field or a value
    of the wrong type, which `model_copy` does not detect.
    """
    if model is persisted:
        return model
    limits = _get_max_lengths(type(model))
    known = vars(persisted) if persisted is not None else {}
    fields = dict(vars(model))
    for name, value in fields.items():
        if value is not known.get(name):
            fields[name] = _fit_value(value, limits.get(name))
    return model.model_validate(fields)


def _fit_value(value: Any, max_length: int | None = None) -> Any:
    if type(value) is int:
        return max(-INT64_MAX, min(value, INT64_MAX))
    if isinstance(value, str):
        return value[:max_length]
    if isinstance(value, tuple):
        if max_length:
            value = value[-max_length:]
        return tuple(_fit_value(item) for item in value)
    if isinstance(value, Attempt):
        return replace(value, skipped_samples=value.skipped_samples[-MAX_SKIPS:])
    if isinstance(value, Schema):
        return fit_to_schema(value)
    return value


@functools.cache
def _get_max_lengths(model: type[Schema]) -> dict[str, int]:
    return {
        name: constraint.length
        for name, field in model.model_fields.items()
        for constraint in field.metadata
        if isinstance(constraint, Truncated)
    }
