"""Builds the DeepSpeed configuration, optimizer and engine for a model.

The engine always runs ZeRO stage 3. Lower stages keep the weights gathered between updates, and stage 1 also defers the
gradient reduction. Checkpoints, guards and digests are therefore the same for all stages, and a job can resume with a
different stage.

NVMe offload keeps optimizer state and weights in memory-mapped files on a local disk.
DeepSpeed treats this as CPU offload, and the kernel pages the data in and out. Checkpoint code sees ordinary tensors,
and no DeepSpeed extension has to be compiled.
"""

import mmap
import os
import sys
import tempfile
from contextlib import ExitStack
from functools import partial
from typing import Any

import deepspeed
import torch

from ciuic.protocol.units import format_bytes
from ciuic_api.training.deepspeed_config import ZERO, OffloadDevice
from ciuic_api.training.memory_estimate import BUCKET_ELEMENTS, keeps_weights_gathered
from ciuic_api.training.spec import ActivationCheckpointing, Training
from ciuic_trainer.engine.adapter import (
    Engine,
    TensorFunction,
    gathered_shape,
    import_lazy_modules,
    init_distributed,
    relocate_optimizer_tensors,
    skip_matrix_initialization,
)
from ciuic_trainer.engine.device import Device
from ciuic_trainer.engine.repeated_layers import RepeatedLayers
from ciuic_trainer.errors import ConfigurationError, ResourceError
from ciuic_trainer.kernels.selection import find_optimizer_problem
from ciuic_trainer.model.build import (
    build_model,
    build_transformers_config,
    choose_expert_implementation,
    layer_classes,
    reset_buffers,
)
from ciuic_trainer.model.expert_parallel import distribute_experts
from ciuic_trainer.model.init import (
    initialize_weights,
    prepare_for_loading,
    unify_dtypes,
    verify_dtypes,
    verify_initialization,
)
from ciuic_trainer.model.precision import PrecisionChoice, compute_in_fp8, compute_in_fp32, select_layers
from ciuic_trainer.model.pretrained import load_pretrained_weights
from ciuic_trainer.model.quantized import allocate_other_weights, build_without_weights, load_quantized_weights
from ciuic_trainer.model.trainable import add_adapters, freeze_indexers, freeze_parameters, select_adapted_layers
from ciuic_trainer.optim.param_groups import build_parameter_groups
from ciuic_trainer.pretrained.source import Pretrained


def build_deepspeed_config(training: Training, dtype: torch.dtype, device: Device, world_size: int) -> dict[str, Any]:
    """Build the DeepSpeed configuration.

    The trainer, not DeepSpeed, controls gradient accumulation and the learning rate.
    """
    parameters = training.model.dimensions().parameters
    bucket = min(BUCKET_ELEMENTS, parameters)
    settings = training.deepspeed_config().settings
    return {
        **settings.model_dump(include={"steps_per_print", "wall_clock_breakdown"}, exclude_none=True),
        "train_micro_batch_size_per_gpu": training.get_micro_batch_size(),
        "managed_gradient_accumulation": False,
        "gradient_clipping": training.gradient_clipping,
        "zero_allow_untested_optimizer": True,
        "zero_force_ds_cpu_optimizer": False,  # It needs JIT compilation, unlike PyTorch's fused AdamW.
        "bf16": {"enabled": dtype == torch.bfloat16},
        "fp16": settings.fp16.model_dump() | {"enabled": dtype == torch.float16},
        "communication_data_type": settings.communication_data_type,
        # From 0.20 on, DeepSpeed would keep the routers in fp32, but a checkpoint has one dtype for all parameters.
        "data_types": {"grad_accum_dtype": "fp32", "keep_in_fp32_modules": []},
        "timers": {"throughput": {"enabled": False}},  # The timer synchronizes before every forward pass.
        "zero_optimization": {
            "stage": 3,
            "overlap_comm": not device.is_cpu,
            "reduce_bucket_size": min(bucket, training.count_trainable_parameters(parameters)),
            "stage3_prefetch_bucket_size": 0 if device.is_cpu else bucket,
            "stage3_param_persistence_threshold": 0,  # Shard all parameters, including small ones.
            "stage3_max_reuse_distance": BUCKET_ELEMENTS,  # The default keeps up to 1e9 elements gathered.
            "memory_efficient_linear": False,  # It would not free the weights of experts, unlike recomputation.
            **_build_zero_overrides(training, world_size),
        },
    }


def _build_zero_overrides(training: Training, world_size: int) -> dict[str, Any]:
    """Return the job's ZeRO settings, translated for the stage 3 engine."""
    zero = training.deepspeed_config().resolve_zero(training.model.dimensions().hidden_size)
    given = zero.model_dump(exclude_none=True, exclude={"stage", "offload_param", "offload_optimizer"})
    overrides = {key: int(value) if isinstance(value, float) else value for key, value in given.items()}
    for key, offload in (("offload_param", zero.offload_param), ("offload_optimizer", zero.offload_optimizer)):
        if offload.device is not OffloadDevice.NONE:  # NVMe is CPU offload into memory-mapped files.
            overrides[key] = {"device": "cpu", "pin_memory": offload.pin_memory}
    if keeps_weights_gathered(training, world_size):
        overrides["stage3_param_persistence_threshold"] = sys.maxsize
    return overrides


def build_engine(
    training: Training,
    device: Device,
    precision: PrecisionChoice,
    pretrained: Pretrained | None,
    fresh: bool,
) -> Engine:
    """Build the model and its DeepSpeed engine. All ranks must call this. Raises ConfigurationError.

    If `fresh` is false, the trained weights are placeholders that the caller must overwrite from a checkpoint.
    """
    import_lazy_modules()
    config = build_deepspeed_config(training, precision.dtype, device, torch.distributed.get_world_size())
    model = _build_model(training, device, precision.dtype, pretrained, config)
    continued = pretrained.adapter if pretrained else None

    if pretrained is not None:  # Indexers can get no gradient, so weight decay would only shrink them.
        freeze_indexers(model)
    freeze_parameters(model, training.freeze)
    adapted_layers = []
    if training.lora is not None:
        adapted_layers = select_adapted_layers(model, training.lora, continued.layers if continued else None)
    if training.is_quantized:
        allocate_other_weights(model, device.torch, precision.dtype)
        deepspeed.zero.Init(module=model, config_dict_or_path=config)
    if pretrained is not None and (adapted_layers or not all(weight.requires_grad for weight in model.parameters())):
        fresh = True  # Checkpoints do not contain frozen weights.
    deepspeed.utils.set_z3_leaf_modules(model, layer_classes(model))  # Gather each recomputed layer as a unit.
    _fill_weights(model, training, device, precision.dtype, pretrained, fresh=fresh)

    in_fp32, in_bf16 = select_layers(model, training.linear_precision)
    compute_in_fp32(model, in_fp32)
    if precision.fp8:
        length = training.get_sequence_length()
        compute_in_fp8(model, exclude=in_fp32 | in_bf16, sequence_length=length, emulate=device.is_cpu)
    if training.lora is not None:
        add_adapters(model, training.lora, adapted_layers, training.seed, continued.load_weights if continued else None)
    return _initialize_engine(model, training, device, config)


def _build_model(
    training: Training, device: Device, dtype: torch.dtype, pretrained: Pretrained | None, config: dict[str, Any]
) -> Any:
    """Build the model with uninitialized matrices. A model that will be quantized has no weights yet."""
    if pretrained is None:
        model_config = build_transformers_config(training.model, training.get_sequence_length())
    else:
        model_config = build_transformers_config(pretrained.spec, training.get_sequence_length(), pretrained.directory)
    model_config._experts_implementation = choose_expert_implementation(model_config, device.torch, dtype)
    init_distributed(device.backend)
    if training.is_quantized:
        model = build_without_weights(model_config)
    else:
        model = _build_partitioned_model(model_config, training, config)
    if training.activation_checkpointing is ActivationCheckpointing.DISABLED:
        model.activation_checkpointing_disable()
    return model


def _build_partitioned_model(model_config: Any, training: Training, config: dict[str, Any]) -> Any:
    # The dtype argument of zero.Init is ignored on devices without fp16.
    with skip_matrix_initialization(), deepspeed.zero.Init(config_dict_or_path=config):
        model = build_model(model_config)
    unify_dtypes(model)
    for name, parameter in model.named_parameters():
        # Frozen vectors are safe without pretrained weights, because every start recreates the same values.
        if not parameter.requires_grad and training.model.pretrained is None and len(gathered_shape(parameter)) > 1:
            raise ConfigurationError(
                f"training.model: {name} is not trained, so checkpoints would not include it; choose another model_type"
            )
    if training.expert_parallel > 1:
        with skip_matrix_initialization():
            distribute_experts(model, training.expert_parallel)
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


def _initialize_engine(model: torch.nn.Module, training: Training, device: Device, config: dict[str, Any]) -> Engine:
    """Create the engine and its optimizer state. Tensors that are offloaded to NVMe move to memory-mapped files."""
    zero = training.zero()
    allocate_zeros: TensorFunction = torch.zeros_like
    with ExitStack() as stack:
        if zero.offload_optimizer.nvme_path:
            directory = zero.offload_optimizer.nvme_path
            stack.enter_context(relocate_optimizer_tensors(partial(copy_to_disk, directory=directory)))
            allocate_zeros = partial(allocate_zeros_on_disk, directory=directory)
        wrapped, *_ = deepspeed.initialize(
            model=model, optimizer=_build_optimizer(model, training, device), config=config
        )
    RepeatedLayers(model)
    engine = Engine(wrapped)
    if zero.offload_param.nvme_path:
        engine.relocate_weights(partial(copy_to_disk, directory=zero.offload_param.nvme_path))
    engine.create_adam_state(allocate_zeros)
    if zero.stage < 2:
        engine.reduce_once_per_step()
    return engine


def _build_optimizer(model: Any, training: Training, device: Device) -> torch.optim.Optimizer:
    return torch.optim.AdamW(
        build_parameter_groups(model, training),
        lr=0.0,
        **training.adam.to_arguments(),
        fused=find_optimizer_problem(training, device) is None or None,
    )


def allocate_zeros_on_disk(tensor: torch.Tensor, directory: str) -> torch.Tensor:
    """Return zeros in the shape of `tensor`, backed by an unnamed file that disappears when the process exits."""
    try:
        with tempfile.TemporaryFile(dir=directory) as file:
            os.posix_fallocate(file.fileno(), 0, tensor.nbytes)  # Otherwise a full disk causes SIGBUS later.
            mapped = mmap.mmap(file.fileno(), tensor.nbytes)
    except OSError as error:
        raise ResourceError(
            f"{ZERO}: nvme_path {directory} cannot store {format_bytes(tensor.nbytes)}: {error.strerror};"
            " choose a directory on a local disk with enough free space"
        ) from error
    return torch.frombuffer(mapped, dtype=tensor.dtype).view(tensor.shape)


def copy_to_disk(tensor: torch.Tensor, directory: str) -> torch.Tensor:
    return allocate_zeros_on_disk(tensor, directory).copy_(tensor.detach())
