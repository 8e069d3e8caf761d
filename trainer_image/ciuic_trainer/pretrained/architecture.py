"""Fills in `training.model` from the pretrained model, and makes the checks that need its architecture."""

from copy import deepcopy
from typing import Any

import torch
from transformers import AutoModelForCausalLM

from ciuic.errors import ConfigurationError
from ciuic_api.training.model import MODEL_TYPES, REQUIRED_CONFIG_FIELDS, SIZES, Model, TransformersConfig
from ciuic_api.training.spec import Training
from ciuic_trainer.model.pretrained_config import load_pretrained_config

from .source import Pretrained

MAX_PEAK_LEARNING_RATE, LARGE_MODEL_PARAMETERS = 0.002, 100_000_000
"""The API server applies the same limit to models whose size is in the spec."""


def resolve_model(training: Training, pretrained: Pretrained) -> Training:
    """Return `training` with a model that states its sizes. Raises ConfigurationError if a setting does not fit the model.

    The result only describes the model. It is built from `pretrained`, whose config.json has more fields.
    """
    spec = pretrained.spec
    pretrained.read_block_size()  # Reject other quantizations before the weights are downloaded.
    config = load_pretrained_config(spec, pretrained.directory)
    with torch.device("meta"):
        parameters = sum(weight.numel() for weight in AutoModelForCausalLM.from_config(deepcopy(config)).parameters())
    if spec.parameters is not None and spec.parameters < parameters:
        raise ConfigurationError(
            f"training.model.parameters is {spec.parameters}, but {spec.pretrained} has more; set it to {parameters} or"
            " remove it"
        )
    model = _describe_deepseek(spec, config, parameters) or _describe_other(spec, config, parameters)
    _check_settings(training, model, config)
    updates: dict[str, Any] = {"model": model}
    if training.aux_loss_coefficient is None and spec.preset is None and config.model_type in MODEL_TYPES.values():
        updates["aux_loss_coefficient"] = getattr(config, "aux_loss_alpha", None)
    return training.model_copy(update=updates)


def _describe_deepseek(spec: Model, config: Any, parameters: int) -> Model | None:
    """Describe a model by the sizes of a preset, which allows expert parallelism. Return None if no sizes match it."""
    scoring = next((scoring for scoring, model_type in MODEL_TYPES.items() if model_type == config.model_type), None)
    if scoring is None:
        return None
    sizes = {name: getattr(config, name, None) for name in SIZES}
    sizes |= {name: sizes[name] or default for name, default in (("q_lora_rank", 0), ("n_group", 1), ("topk_group", 1))}
    model = spec.model_copy(update=sizes | {"scoring_func": scoring, "config": None, "parameters": None})
    return model if model.architecture().parameters() == parameters else None


def _describe_other(spec: Model, config: Any, parameters: int) -> Model:
    aliased = {name: getattr(config, name, None) for name in (*REQUIRED_CONFIG_FIELDS, *config.attribute_map)}
    fields = TransformersConfig.model_validate(config.to_dict() | aliased)
    return spec.model_copy(update={"config": fields, "parameters": parameters})


def _check_settings(training: Training, model: Model, config: Any) -> None:
    described = f"{model.pretrained} has the model_type {config.model_type}"
    if training.aux_loss_coefficient and config.model_type not in MODEL_TYPES.values():
        raise ConfigurationError(
            f"training.auxLossCoefficient applies only to deepseek_v2 and deepseek_v3, but {described}; remove it"
        )
    size = training.expert_parallel
    if size > 1 and model.config is not None:
        raise ConfigurationError(
            f"training.expertParallel is {size} and needs a standard DeepSeek architecture, but {described}; set it to 1"
        )
    if size > 1 and config.n_routed_experts % size:
        raise ConfigurationError(
            f"training.expertParallel is {size}, which does not divide the {config.n_routed_experts} routed experts of"
            f" {model.pretrained}; change it"
        )
    peak = training.learning_rate.peak
    if peak > MAX_PEAK_LEARNING_RATE and model.dimensions().parameters > LARGE_MODEL_PARAMETERS:
        raise ConfigurationError(
            f"training.learningRate.peak is {peak:g}, which would destroy the weights of {model.pretrained}; set it to at"
            f" most {MAX_PEAK_LEARNING_RATE}, for example to 1e-5"
        )
