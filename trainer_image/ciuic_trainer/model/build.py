"""Builds the causal language model of `spec.training.model` with transformers, and runs it on a batch."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch.nn.modules.module import register_module_parameter_registration_hook
from transformers import AutoConfig, AutoModelForCausalLM
from transformers.modeling_layers import GradientCheckpointingLayer
from transformers.models.auto.configuration_auto import CONFIG_MAPPING
from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES
from transformers.models.deepseek_v2.configuration_deepseek_v2 import DeepseekV2Config
from transformers.models.deepseek_v3.configuration_deepseek_v3 import DeepseekV3Config
from transformers.models.deepseek_v3.modeling_deepseek_v3 import DeepseekV3Experts

from ciuic_api.training.compatibility import encode_sizes
from ciuic_api.training.model import INITIALIZER_RANGES, Architecture, Model, Preset, ScoringFunc
from ciuic_trainer.data.batch import Batch
from ciuic_trainer.errors import ConfigurationError
from ciuic_trainer.kernels.chunked_loss import Losses, compute_cross_entropy
from ciuic_trainer.kernels.varlen_attention import uses_varlen_attention

from .parts import find_biased_routers
from .pretrained_config import coerce_floats, load_pretrained_config

EXPERT_IMPLEMENTATIONS = ("grouped_mm", "eager")
"""The MoE expert implementations to try, fastest first. grouped_mm does not support every device, dtype and size.

batched_mm is omitted because it copies an expert's weights for every token, which needs hundreds of GB in training.
"""


def build_transformers_config(model: Model, sequence_length: int, pretrained: Path | None = None) -> Any:
    """Build the transformers configuration. `pretrained` is the directory with the config.json of the initial weights.

    Raises ConfigurationError if transformers rejects `training.model.config`, or if `pretrained` describes a different
    model.
    """
    if pretrained is not None:
        return _check_sequence_length(load_pretrained_config(model, pretrained), sequence_length)
    if model.config is None or model.preset:
        config = _deepseek_config(model.architecture(), sequence_length)
        config.initializer_range = INITIALIZER_RANGES[model.preset or Preset.TINY]
        return config
    values = {"max_position_embeddings": sequence_length} | model.config.model_dump()
    if model.config.model_type not in MODEL_FOR_CAUSAL_LM_MAPPING_NAMES:
        raise ConfigurationError(
            f"training.model.config.model_type is {model.config.model_type!r}, for which transformers has no causal"
            " language model; use the value from the model's config.json"
        )
    if model.config.model_type == "deepseek_v4":
        raise ConfigurationError(
            "training.model.config.model_type is 'deepseek_v4', whose routing tables exist only in published weights;"
            " set training.model.pretrained instead"
        )
    try:
        config = AutoConfig.for_model(**coerce_floats(values, CONFIG_MAPPING[values["model_type"]]))
    except Exception as error:  # Each architecture raises its own error types.
        raise ConfigurationError(f"training.model.config is rejected by transformers: {error}") from error
    config.pad_token_id = None  # Padding uses the end token, and ZeRO-3 cannot index a padding row of the embedding.
    config.use_cache = False
    return _check_sequence_length(config, sequence_length)


def _check_sequence_length(config: Any, sequence_length: int) -> Any:
    """Return `config`, or raise ConfigurationError if its position embedding table is shorter than the sequence
    length."""
    positions = getattr(config, "max_position_embeddings", None)
    rotary = getattr(config, "rope_parameters", None) is not None
    if not rotary and positions is not None and positions < sequence_length and _has_position_table(config):
        raise ConfigurationError(
            f"training.sequenceLength is {sequence_length} and the model has {positions} positions;"
            f" lower it to {positions} or less"
        )
    return config


def _has_position_table(config: Any) -> bool:
    """Return whether the model has a position embedding table.

    Models without one may still set max_position_embeddings.
    """
    with torch.device("meta"):
        model = AutoModelForCausalLM.from_config(config)
    names = (name for tensors in (model.named_parameters(), model.named_buffers()) for name, _ in tensors)
    return any("wpe" in name or "position" in name for name in names)


def _deepseek_config(model: Architecture, sequence_length: int) -> Any:
    overrides = {"max_position_embeddings": sequence_length, "tie_word_embeddings": False, "use_cache": False}
    fields = encode_sizes(model) | {"num_key_value_heads": model.num_attention_heads} | overrides
    match model.scoring_func:
        case ScoringFunc.SIGMOID:
            return DeepseekV3Config(**fields, num_mtp_layers=0)
        case ScoringFunc.SOFTMAX:
            method = "group_limited_greedy" if model.n_group > 1 else "greedy"
            return DeepseekV2Config(**fields, topk_method=method)


def build_model(config: Any) -> Any:
    """Build the model with uninitialized weights and per-layer activation checkpointing.

    Without recomputation, autograd would keep views of the gathered expert weights alive from forward to backward.
    """
    model = AutoModelForCausalLM.from_config(config)
    model.activation_checkpointing_enable(activation_checkpointing_kwargs={"use_reentrant": False})
    return model


def build_without_matrices(config: Any) -> Any:
    """Build a model whose vectors and buffers have their values in fp32, and whose matrices take no memory."""

    def replace_matrix(_module: Any, _name: str, parameter: torch.nn.Parameter) -> torch.nn.Parameter | None:
        if parameter.dim() < 2 or parameter.is_meta:  # A tied weight is registered twice.
            return None
        return torch.nn.Parameter(parameter.to("meta"), parameter.requires_grad)

    config.dtype = torch.float32
    with register_module_parameter_registration_hook(replace_matrix):  # type: ignore[arg-type]
        return build_model(config)


def allocate_weights(model: Any, device: torch.device, dtype: torch.dtype) -> None:
    """Move a result of `build_without_matrices` to a device. Its matrices get uninitialized memory."""
    allocated: dict[torch.nn.Parameter, torch.nn.Parameter] = {}
    for module in model.modules():
        for name, parameter in module.named_parameters(recurse=False):
            if parameter not in allocated:  # A tied weight appears twice.
                values = torch.empty_like(parameter, device=device, dtype=dtype)
                if not parameter.is_meta:
                    values.copy_(parameter.detach())
                allocated[parameter] = torch.nn.Parameter(values, parameter.requires_grad)
            setattr(module, name, allocated[parameter])
    model.to(device)


def layer_classes(model: Any) -> list[type]:
    """Return the layer classes that activation checkpointing recomputes as a unit."""
    return sorted(
        {type(module) for module in model.modules() if isinstance(module, GradientCheckpointingLayer)}, key=str
    )


def reset_buffers(model: Any, device: torch.device) -> None:
    """Recreate the model's buffers in fp32, because zero.Init rounds even rotary frequencies to the weights' dtype."""
    for name, module in list(model.named_modules()):
        if type(module).__name__.endswith("RotaryEmbedding"):
            model.set_submodule(name, type(module)(model.config).to(device))
        if (scale := getattr(module, "scalar_embed_scale", None)) is not None:  # Gemma models have this.
            module.embed_scale = torch.nn.Buffer(torch.tensor(scale, device=device), persistent=False)
    for router in find_biased_routers(model).values():
        router.e_score_correction_bias = torch.nn.Buffer(
            torch.zeros(router.e_score_correction_bias.shape, device=device)
        )


def model_class(config: Any) -> Any:
    return AutoModelForCausalLM._model_mapping[type(config)]


def choose_expert_implementation(config: Any, device: torch.device, dtype: torch.dtype) -> str | None:
    """Return the fastest MoE expert implementation that passes a forward and backward test with full-size experts.

    One expert gets no token, because some builds of grouped_mm leave its gradient uninitialized. Returns None if the
    model has no experts or no selectable implementation.
    """
    if not model_class(config)._can_set_experts_implementation():
        return None
    inner = getattr(config, "moe_intermediate_size", None) or getattr(config, "intermediate_size", config.hidden_size)
    probe_config = DeepseekV3Config(hidden_size=config.hidden_size, moe_intermediate_size=inner, n_routed_experts=3)
    failures = []
    for implementation in EXPERT_IMPLEMENTATIONS:
        probe_config._experts_implementation = implementation
        experts = DeepseekV3Experts(probe_config).to(device, dtype)
        for weight in experts.parameters():
            torch.nn.init.constant_(weight, 1 / weight.shape[-1])  # Larger weights would overflow in fp16.
        hidden = torch.ones(4, config.hidden_size, device=device, dtype=dtype, requires_grad=True)
        expert_indices = torch.tensor([[0, 2], [2, 0], [0, 2], [2, 0]], device=device)
        for weight in experts.parameters():  # The gradients are likely to reuse this memory, so it must not be zero.
            torch.ones_like(weight)
        try:
            experts(hidden, expert_indices, torch.ones(4, 2, device=device, dtype=dtype)).sum().backward()
        except (RuntimeError, NotImplementedError) as error:
            failures.append(f"{implementation}: {error}")
            continue
        if _has_gradient(experts, expert=1):
            failures.append(f"{implementation}: an expert without tokens has a gradient")
            continue
        return implementation
    raise RuntimeError(f"no MoE expert implementation works on {device}: {'; '.join(failures)}")


def _has_gradient(experts: torch.nn.Module, expert: int) -> bool:
    return any(weight.grad is not None and weight.grad[expert].any() for weight in experts.parameters())


def compute_losses(model: Any, batch: Batch, forward: Callable[..., Any] | None = None) -> Losses:
    """Return the cross-entropy of a batch. A pass with gradients must give its engine's `forward`."""
    inputs = batch.model_inputs()
    if batch.documents is not None and uses_varlen_attention(model):
        inputs |= batch.documents._asdict()
    run = partial(forward or model, **inputs, use_cache=False)
    return compute_cross_entropy(model, run, batch.labels, batch.labeled)
