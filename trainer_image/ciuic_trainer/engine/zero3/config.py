"""Builds DeepSpeed's configuration for a job.

The engine always runs ZeRO stage 3. Lower stages keep the weights gathered between updates, and stage 1 also defers the
gradient reduction. Checkpoints, guards and digests are therefore the same for all stages, and a job can resume with a
different stage.
"""

import sys
from typing import Any

import torch

from ciuic_api.training.deepspeed_config import ZERO, OffloadDevice
from ciuic_api.training.memory_estimate import BUCKET_ELEMENTS, keeps_weights_gathered
from ciuic_api.training.spec import Training
from ciuic_trainer.engine.device import Device

_GATHERING_KEYS = (
    "stage3_param_persistence_threshold",
    "stage3_max_live_parameters",
    "stage3_max_reuse_distance",
    "stage3_prefetch_bucket_size",
    "stage3_allgather_sequential",
)
"""These keys say which weights are gathered during a pass, and when."""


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


def describe_gathered_weights(training: Training, world_size: int) -> str | None:
    """Return a note if each rank keeps all weights between updates, with the job's keys that then have no effect."""
    if not keeps_weights_gathered(training, world_size):
        return None
    note = "Each rank keeps all weights gathered between updates."
    zero = training.deepspeed_config().resolve_zero(training.model.dimensions().hidden_size)
    if unused := [key for key in _GATHERING_KEYS if getattr(zero, key) is not None]:
        note += f" That replaces {', '.join(unused)}."
    if zero.stage == 3:
        note += f" To partition them, set {ZERO}.stage3_param_persistence_threshold to 0."
    return note
