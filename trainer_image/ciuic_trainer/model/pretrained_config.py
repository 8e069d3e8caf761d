"""Loads the config.json of a pretrained model and applies `training.model.config` to it.

Code that comes with the model runs only with `trustRemoteCode`.
"""

import dataclasses
import json
import typing
from collections.abc import Mapping
from copy import deepcopy
from pathlib import Path
from typing import Any

import torch
from transformers import AutoConfig, AutoModelForCausalLM, PreTrainedConfig
from transformers.models.auto.configuration_auto import CONFIG_MAPPING
from transformers.models.auto.modeling_auto import (
    MODEL_FOR_CAUSAL_LM_MAPPING_NAMES,
    MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES,
)
from transformers.models.deepseek_v3.configuration_deepseek_v3 import DeepseekV3Config

from ciuic_api.training.compatibility import encode_sizes
from ciuic_api.training.model import MODEL_TYPES, REQUIRED_CONFIG_FIELDS, Model
from ciuic_trainer.errors import ConfigurationError, describe_trl_command
from ciuic_trainer.model.weight_files import CONFIG, FIELD

ROPE_SCALARS = ("rope_theta", "partial_rotary_factor")
_ROPE_MAPPINGS = ("rope_scaling", "rope_parameters")
ROPE_FIELDS = (*ROPE_SCALARS, *_ROPE_MAPPINGS)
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
        if name in ROPE_FIELDS:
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
    return values | {name: float(value) for name, value in values.items() if name in names and type(value) is int}


def _rebuild_config(base: PreTrainedConfig, stored: Mapping[str, Any], changes: Mapping[str, Any]) -> PreTrainedConfig:
    """Construct a new configuration, because setting attributes would leave derived fields stale."""
    fields = dict(stored)
    if changes.keys() & _LAYER_TYPE_FIELDS:
        fields.pop("layer_types", None)
    for name, value in changes.items():
        fields.pop(name, None)
        fields[base.attribute_map.get(name, name)] = value
    try:
        if changes.keys() & ROPE_FIELDS:
            fields = {name: value for name, value in fields.items() if name not in ROPE_FIELDS}
            fields["rope_parameters"] = _merge_rope_parameters(base, changes)
        return type(base).from_dict(deepcopy(fields))
    except ConfigurationError:
        raise
    except Exception as error:  # Each architecture raises its own error types.
        raise ConfigurationError(f"training.model.config: transformers rejects {dict(changes)}: {error}") from error


def _merge_rope_parameters(base: PreTrainedConfig, changes: Mapping[str, Any]) -> dict[str, Any]:
    """Fold all RoPE overrides into `rope_parameters`, which takes precedence over the older top-level fields."""
    rope = dict(getattr(base, "rope_parameters", None) or {})
    first = next(name for name in ROPE_FIELDS if name in changes)
    if not rope:
        raise _rejection(first, changes[first], f"{base.model_type} has no configurable rotary embeddings; remove it")
    if "rope_theta" not in rope:
        if first != "rope_parameters" or not changes[first].keys() <= rope.keys():
            problem = f"{base.model_type} configures RoPE per layer type; set rope_parameters for {' or '.join(rope)}"
            raise _rejection(first, changes[first], problem)
        return {**rope, **changes[first]}
    scalars = {name: rope[name] for name in ROPE_SCALARS if name in rope}
    for name in _ROPE_MAPPINGS:
        if name in changes:
            rope = scalars | (changes[name] or {})
    return rope | {name: changes[name] for name in ROPE_SCALARS if name in changes}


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


_UNUSED_FIELDS = ("quantization_config", "auto_map")
_KNOWN_UNSUPPORTED = {
    "deepseek": "its own code needs transformers 4; choose DeepSeek-V2-Lite, or run that code through `command`",
    "kimi_k2": "it has the architecture of DeepSeek-V3; set model_type to deepseek_v3 in a copy of the model",
}
"""The reason and the remedy for published models for which trustRemoteCode is not the solution."""
_KERNEL_FIELDS = ("attn_implementation", "experts_implementation")
"""These fields, also with an underscore prefix, can name a kernel repository that transformers would download and
run."""


def read_stored_config(name: str | None, directory: Path) -> dict[str, Any]:
    """Return the content of a model's config.json. Raises ConfigurationError."""
    try:
        stored = json.loads((directory / CONFIG).read_bytes())
    except (OSError, ValueError) as error:
        raise ConfigurationError(
            f"{FIELD}: {name} has no usable {CONFIG} ({error}); name the directory that contains this file"
        ) from error
    if not isinstance(stored, dict) or not isinstance(stored.get("model_type"), str):
        raise ConfigurationError(f"{FIELD}: {name}/{CONFIG} has no model_type; use a model in Hugging Face format")
    return stored


def is_built_in(model_type: str) -> bool:
    """Return whether transformers implements a causal language model of this type."""
    return model_type in MODEL_FOR_CAUSAL_LM_MAPPING_NAMES


def get_overrides(model: Model) -> dict[str, Any]:
    """Return the fields that are set in `training.model.config`, unless they are the sizes of a preset."""
    if model.config is None or model.preset:
        return {}
    return model.config.model_dump(exclude_unset=True)


def load_pretrained_config(model: Model, directory: Path) -> Any:
    """Load the pretrained config.json and apply `training.model.config` on top of it. Raises ConfigurationError."""
    stored = read_stored_config(model.pretrained, directory)
    fields = {
        name: value
        for name, value in stored.items()
        if name not in _UNUSED_FIELDS and not name.lstrip("_").startswith(_KERNEL_FIELDS)
    }
    try:
        config_class = _find_config_class(model, stored, directory)
        config = config_class.from_dict(coerce_floats(deepcopy(fields), config_class))
    except ConfigurationError:
        raise
    except Exception as error:  # Each architecture raises its own error types.
        raise ConfigurationError(f"{FIELD}: transformers cannot load {model.pretrained}: {error}") from error
    if config.get_text_config() is not config:
        raise ConfigurationError(
            f"{FIELD}: {model.pretrained} has the model_type {config.model_type}, whose language model is only one part"
            f" of a larger model; choose a text-only causal language model, or {describe_trl_command('sft')}"
        )
    if missing := [name for name in REQUIRED_CONFIG_FIELDS if not hasattr(config, name)]:
        raise ConfigurationError(
            f"{FIELD}: {model.pretrained} has the model_type {config.model_type}, whose configuration has no"
            f" {missing[0]}; choose another model, or {describe_trl_command('sft')}"
        )
    _require_same_architecture(model, config)
    config = apply_overrides(
        config, coerce_floats(fields, config_class), coerce_floats(get_overrides(model), config_class)
    )
    config.use_cache = False
    config.pad_token_id = None
    config.dtype = None  # The job's precision applies, not that of the stored weights.
    if isinstance(config, DeepseekV3Config):
        config.num_mtp_layers = 0
    return config


def _find_config_class(model: Model, stored: dict[str, Any], directory: Path) -> Any:
    """Return the configuration class, preferring that of transformers to the model's own code."""
    model_type = stored["model_type"]
    if is_built_in(model_type):
        return CONFIG_MAPPING[model_type]
    problem = (
        f"{FIELD}: {model.pretrained} has the model_type {model_type!r}, for which transformers has no causal language"
        " model"
    )
    if "AutoModelForCausalLM" not in stored.get("auto_map", {}):
        remedy = "upgrade transformers"
        if model_type in MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES:
            remedy = describe_trl_command("sft")
        elif model_type in CONFIG_MAPPING:
            remedy = "run a script for this kind of model with `kubectl deepseek run -- COMMAND`"
        raise ConfigurationError(f"{problem}; choose another model, or {remedy}")
    if not model.trust_remote_code and (reason := _KNOWN_UNSUPPORTED.get(model_type)):
        raise ConfigurationError(f"{problem}, and {reason}")
    if not model.trust_remote_code:
        raise ConfigurationError(
            f"{problem}; review the model's Python files, and set training.model.trustRemoteCode: true to run them"
        )
    config = AutoConfig.from_pretrained(directory, trust_remote_code=True, local_files_only=True)
    with torch.device("meta"):  # This registers the model's class, so that later calls need no permission.
        AutoModelForCausalLM.from_config(config, trust_remote_code=True)
    return type(config)


def _require_same_architecture(model: Model, config: Any) -> None:
    """Raise ConfigurationError if the model type or sizes that the job states differ from the pretrained `config`."""
    expected = {name: value for name, value in get_overrides(model).items() if name in REQUIRED_CONFIG_FIELDS}
    if model.preset:
        architecture = model.architecture()
        expected = {"model_type": MODEL_TYPES[architecture.scoring_func], **encode_sizes(architecture)}
    for name, value in expected.items():
        actual = getattr(config, name, "not set")
        if actual != value:
            raise ConfigurationError(
                f"{FIELD}: {name} is {actual} in {model.pretrained}/{CONFIG} and {value} in training.model;"
                " remove it from training.model, because the sizes come from the pretrained model"
            )
