"""Applies `training.model.config` to the configuration of a pretrained model."""

import dataclasses
import typing
from collections.abc import Mapping
from copy import deepcopy
from typing import Any

import torch
from transformers import AutoModelForCausalLM, PreTrainedConfig

from ciuic.errors import ConfigurationError

_ROPE_SCALARS = ("rope_theta", "partial_rotary_factor")
_ROPE_MAPPINGS = ("rope_scaling", "rope_parameters")
_ROPE_FIELDS = (*_ROPE_SCALARS, *_ROPE_MAPPINGS)
_LAYER_TYPE_FIELDS = ("use_sliding_window", "max_window_layers", "sliding_window_pattern")
"""transformers derives `layer_types` from these fields, but only if config.json does not list it."""
_UNSET = object()


def apply_overrides(
    base: PreTrainedConfig, stored: Mapping[str, Any], overrides: Mapping[str, Any]
) -> PreTrainedConfig:
    """Return the pretrained configuration `base` with `overrides` applied. `stored` is the content of its config.json.

    Raises ConfigurationError, naming the field, if an override is unknown, has no effect or does not fit the weights.
    """
    changes = {
        name: value
        for name, value in overrides.items()
        if value not in (stored.get(name, _UNSET), getattr(base, name, _UNSET))
    }
    if not changes:
        return base
    config = _rebuild_config(base, stored, changes)
    applied = config.to_dict()
    for name, value in changes.items():
        if name in _ROPE_FIELDS:
            continue
        if name not in stored and not hasattr(base, name):
            raise _rejection(name, value, f"{base.model_type} has no such field; correct the name or remove it")
        if applied.get(name, value) != value:
            raise _rejection(name, value, f"transformers resets it to {applied[name]!r} for this model; remove it")
    _require_same_weights(base, config, stored, changes)
    return config


def coerce_floats(values: dict[str, Any], config_class: Any) -> dict[str, Any]:
    """Convert integers back to floats for float-only transformers fields, because the API server writes 1.0 as 1."""

    def is_float_only(field: dataclasses.Field[Any]) -> bool:
        kinds = typing.get_args(field.type) or (field.type,)
        return float in kinds and int not in kinds

    names = {field.name for field in dataclasses.fields(config_class) if is_float_only(field)}
    return {name: float(value) if name in names and type(value) is int else value for name, value in values.items()}


def _rebuild_config(base: PreTrainedConfig, stored: Mapping[str, Any], changes: Mapping[str, Any]) -> PreTrainedConfig:
    """Construct a new configuration, because setting attributes would leave derived fields stale."""
    fields = dict(stored)
    if changes.keys() & _LAYER_TYPE_FIELDS:
        fields.pop("layer_types", None)
    for name, value in changes.items():
        fields.pop(name, None)
        fields[base.attribute_map.get(name, name)] = value
    try:
        if changes.keys() & _ROPE_FIELDS:
            fields = {name: value for name, value in fields.items() if name not in _ROPE_FIELDS}
            fields["rope_parameters"] = _merge_rope_parameters(base, changes)
        return type(base).from_dict(deepcopy(fields))
    except ConfigurationError:
        raise
    except Exception as error:  # Each architecture raises its own error types.
        raise ConfigurationError(f"training.model.config: transformers rejects {dict(changes)}: {error}") from error


def _merge_rope_parameters(base: PreTrainedConfig, changes: Mapping[str, Any]) -> dict[str, Any]:
    """Fold all RoPE overrides into `rope_parameters`, which takes precedence over the older top-level fields."""
    rope = dict(getattr(base, "rope_parameters", None) or {})
    first = next(name for name in _ROPE_FIELDS if name in changes)
    if not rope:
        raise _rejection(first, changes[first], f"{base.model_type} has no configurable rotary embeddings; remove it")
    if "rope_theta" not in rope:
        if first != "rope_parameters" or not changes[first].keys() <= rope.keys():
            problem = f"{base.model_type} configures RoPE per layer type; set rope_parameters for {' or '.join(rope)}"
            raise _rejection(first, changes[first], problem)
        return {**rope, **changes[first]}
    scalars = {name: rope[name] for name in _ROPE_SCALARS if name in rope}
    for name in _ROPE_MAPPINGS:
        if name in changes:
            rope = scalars | (changes[name] or {})
    return rope | {name: changes[name] for name in _ROPE_SCALARS if name in changes}


def _require_same_weights(
    base: PreTrainedConfig, config: PreTrainedConfig, stored: Mapping[str, Any], changes: Mapping[str, Any]
) -> None:
    """Reject the first change that adds, removes or resizes a parameter."""
    expected = _parameter_shapes(base)
    if _parameter_shapes(config) == expected:
        return
    tried = {}
    for name, value in changes.items():
        tried[name] = value
        if _parameter_shapes(_rebuild_config(base, stored, tried)) != expected:
            raise _rejection(name, value, f"the pretrained weights require {getattr(base, name, None)!r}; remove it")


def _parameter_shapes(config: PreTrainedConfig) -> dict[str, torch.Size]:
    with torch.device("meta"):
        model = AutoModelForCausalLM.from_config(deepcopy(config))
    return {name: parameter.shape for name, parameter in model.named_parameters()}


def _rejection(name: str, value: object, problem: str) -> ConfigurationError:
    return ConfigurationError(f"training.model.config.{name} is {value!r}, but {problem}")
