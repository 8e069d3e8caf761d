"""Builds a job's model, fills its weights, and hands it to the engine that suits the job."""

from typing import Any

import torch

from ciuic_api.training.spec import ActivationCheckpointing, Training
from ciuic_trainer.engine.base import Engine
from ciuic_trainer.engine.device import Device
from ciuic_trainer.engine.partition import get_partition
from ciuic_trainer.engine.resident import ResidentEngine
from ciuic_trainer.engine.zero3 import setup as zero3
from ciuic_trainer.engine.zero3.config import build_deepspeed_config
from ciuic_trainer.errors import ConfigurationError
from ciuic_trainer.kernels.selection import find_optimizer_problem
from ciuic_trainer.model.build import (
    allocate_weights,
    build_model,
    build_transformers_config,
    build_without_matrices,
    choose_expert_implementation,
    layer_classes,
    reset_buffers,
)
from ciuic_trainer.model.expert_parallel import distribute_experts
from ciuic_trainer.model.init import initialize_weights, prepare_for_loading, verify_dtypes, verify_initialization
from ciuic_trainer.model.precision import PrecisionChoice, compute_in_fp8, compute_in_fp32, select_layers
from ciuic_trainer.model.pretrained import load_pretrained_weights
from ciuic_trainer.model.quantized import load_quantized_weights, remove_quantized_weights
from ciuic_trainer.model.trainable import add_adapters, freeze_indexers, freeze_parameters, select_adapted_layers
from ciuic_trainer.optim.param_groups import build_parameter_groups
from ciuic_trainer.pretrained.source import Pretrained


def build_engine(
    training: Training,
    device: Device,
    precision: PrecisionChoice,
    pretrained: Pretrained | None,
    fresh: bool,
    is_resident: bool,
) -> Engine:
    """Build the model and its engine. All ranks must call this. Raises ConfigurationError.

    If `fresh` is false, the trained weights are placeholders that the caller must overwrite from a checkpoint.
    """
    model_config = _build_model_config(training, device, precision.dtype, pretrained)
    zero_config = None
    if not is_resident:
        zero3.import_lazy_modules()
        zero3.init_distributed(device.backend)
        zero_config = build_deepspeed_config(training, precision.dtype, device, torch.distributed.get_world_size())
    model = _build_model(model_config, training, zero_config)
    continued = pretrained.adapter if pretrained else None

    if pretrained is not None:  # Indexers can get no gradient, so weight decay would only shrink them.
        freeze_indexers(model)
    freeze_parameters(model, training.freeze)
    adapted_layers = []
    if training.lora is not None:
        adapted_layers = select_adapted_layers(model, training.lora, continued.layers if continued else None)
    if training.is_quantized:
        remove_quantized_weights(model, device.torch, precision.dtype)
    if is_resident or training.is_quantized:
        allocate_weights(model, device.torch, precision.dtype)
        if zero_config is not None:
            zero3.partition_model(model, zero_config)
    if pretrained is not None and (adapted_layers or not all(weight.requires_grad for weight in model.parameters())):
        fresh = True  # Checkpoints do not contain frozen weights.
    _fill_weights(model, training, device, precision.dtype, pretrained, fresh=fresh)

    in_fp32, in_bf16 = select_layers(model, training.linear_precision)
    compute_in_fp32(model, in_fp32)
    if precision.fp8:
        length = training.get_sequence_length()
        compute_in_fp8(model, exclude=in_fp32 | in_bf16, sequence_length=length, emulate=device.is_cpu)
    if training.lora is not None:
        add_adapters(model, training.lora, adapted_layers, training.seed, continued.load_weights if continued else None)
        if zero_config is not None:
            zero3.partition_new_parameters(model)

    optimizer = _build_optimizer(model, training, device)
    if zero_config is None:
        return ResidentEngine(model, optimizer, training.gradient_clipping)
    return zero3.create_engine(model, layer_classes(model), optimizer, zero_config, training.zero())


def _build_model_config(training: Training, device: Device, dtype: torch.dtype, pretrained: Pretrained | None) -> Any:
    if pretrained is None:
        config = build_transformers_config(training.model, training.get_sequence_length())
    else:
        config = build_transformers_config(pretrained.spec, training.get_sequence_length(), pretrained.directory)
    config._experts_implementation = choose_expert_implementation(config, device.torch, dtype)
    return config


def _build_model(model_config: Any, training: Training, zero_config: dict[str, Any] | None) -> Any:
    """Build the model with uninitialized matrices. Without ZeRO-3, or before quantization, they have no memory yet."""
    if zero_config is None or training.is_quantized:
        model = build_without_matrices(model_config)
    else:
        with zero3.partition_while_building(zero_config):
            model = build_model(model_config)
        zero3.unify_dtypes(model)
    for name, parameter in model.named_parameters():
        # Frozen vectors are safe without pretrained weights, because every start recreates the same values.
        if not parameter.requires_grad and training.model.pretrained is None and get_partition(parameter).is_matrix:
            raise ConfigurationError(
                f"training.model: {name} is not trained, so checkpoints would not include it; choose another model_type"
            )
    if training.expert_parallel > 1:
        with zero3.skip_matrix_initialization():
            distribute_experts(model, training.expert_parallel)
    if training.activation_checkpointing is ActivationCheckpointing.DISABLED:
        model.activation_checkpointing_disable()
    return model


def _fill_weights(
    model: Any, training: Training, device: Device, dtype: torch.dtype, pretrained: Pretrained | None, *, fresh: bool
) -> None:
    """Give the model random or pretrained weights if `fresh`, and otherwise placeholders."""
    reset_buffers(model, device.torch)
    for buffer in model.buffers():  # Different processors may round the initial values differently.
        torch.distributed.broadcast(buffer, 0)
    if pretrained is None:
        initialize_weights(model, training.seed, fresh=fresh)
        verify_initialization(model, device.torch, dtype, matrices=fresh)
        return
    verify_dtypes(model, dtype)
    prepare_for_loading(model)
    if fresh:
        files = pretrained.open_weights()
        load_pretrained_weights(model, files, pretrained.read_block_size())
        if training.is_quantized:
            load_quantized_weights(model, files, pretrained.read_block_size())
    else:
        initialize_weights(model, training.seed, fresh=False)


def _build_optimizer(model: Any, training: Training, device: Device) -> torch.optim.Optimizer:
    return torch.optim.AdamW(
        build_parameter_groups(model, training),
        lr=0.0,
        **training.adam.to_arguments(),
        fused=find_optimizer_problem(training, device) is None or None,
    )
