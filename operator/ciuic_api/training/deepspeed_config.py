"""Models for `training.deepspeed`, which accepts a standard DeepSpeed configuration.

Each key is mapped to a trainer setting, passed through to DeepSpeed, or rejected. The API server rejects undeclared keys.
"""

import enum
from collections.abc import Mapping
from typing import Annotated, Any, Self

from pydantic import ConfigDict, Field, model_validator

from ciuic_api.schema import Name, Schema, bounded, cel, find_range_errors, rules

ZERO = "training.deepspeed.zero_optimization"
UNSUPPORTED_KEYS = {
    "train_batch_size": "it is derived from the micro-batch size, gradient accumulation and world size; remove it",
    "optimizer": "the trainer always uses AdamW; remove it and set training.learningRate.peak and training.weightDecay",
    "scheduler": "remove it and set training.learningRate",
    "activation_checkpointing": "activation checkpointing is always enabled for every layer; remove it",
    "communication_data_type": "gradients are reduced in fp32; remove it",
    "data_types": "gradients are accumulated in fp32; remove it",
    "checkpoint": "checkpoints are configured in spec.checkpoint; remove it",
    "elasticity": "the world size is fixed by spec.nodes and spec.ranksPerNode; remove it",
    "amp": "remove it and enable bf16 or fp16",
}
"""The DeepSpeed keys that the built-in trainer rejects, each with an explanation for the user."""
_NOT_IN_STAGE_3 = "all stages run on the ZeRO-3 engine, which does not have this option; remove it"
UNSUPPORTED_ZERO_KEYS = {
    "stage3_gather_16bit_weights_on_model_save": "ciuic-export converts checkpoints to model weights; remove it",
    "allgather_partitions": _NOT_IN_STAGE_3,
    "allgather_bucket_size": _NOT_IN_STAGE_3,
    "reduce_scatter": "each rank always receives only its own gradient partition; remove it",
    "round_robin_gradients": _NOT_IN_STAGE_3,
}
"""The `zero_optimization` keys that the built-in trainer rejects, each with an explanation for the user."""
OFFLOAD_NEEDS_STAGE_3 = (
    f"{ZERO}.offload_param needs stage 3: lower stages keep weights on the device; set stage to 3 or remove the offload"
)
NVME_NEEDS_PATH = (
    f"{ZERO}: nvme_path must be set if and only if the offload device is nvme;"
    " set it, for example to /cache, or remove it"
)
CONFLICTING_PRECISIONS = (
    "training.deepspeed.fp16.enabled and bf16.enabled must not both be true; disable one of the two"
)
FP8_NEEDS_BF16 = "training.deepspeed.fp8.enabled needs bf16.enabled for the layers that do not use FP8; enable bf16"

_ANY_OBJECT: Any = Field(json_schema_extra={"type": "object", "x-kubernetes-preserve-unknown-fields": True})


def _size_field(key: str, remedy: str) -> Any:
    """Declare a ZeRO size field. Like DeepSpeed, it accepts floats such as 5e8 for integers."""
    return bounded(f"{ZERO}.{key}", 0, 1e12, remedy)


def _reject_keys(block: Schema, path: str, keys: Mapping[str, str]) -> None:
    for key, reason in keys.items():
        if getattr(block, key) is not None:
            raise ValueError(f"{path}.{key} is not supported: {reason}")


class Precision(enum.StrEnum):
    AUTO = "auto"
    BF16 = "bf16"
    FP16 = "fp16"
    FP32 = "fp32"
    FP8 = "fp8"


class DeepSpeedSchema(Schema):
    model_config = ConfigDict(alias_generator=None)


class OffloadDevice(enum.StrEnum):
    NONE = "none"
    CPU = "cpu"
    NVME = "nvme"


class Offload(DeepSpeedSchema):
    """Configures where ZeRO offloads tensors while they are not in use."""

    model_config = ConfigDict(
        json_schema_extra=rules(cel("has(self.nvme_path) == (self.device == 'nvme')", NVME_NEEDS_PATH))
    )

    device: OffloadDevice = OffloadDevice.NONE
    """The offload target. `cpu` uses host memory. `nvme` uses a local disk, through the kernel's page cache."""
    nvme_path: Annotated[str | None, Field(min_length=1, max_length=1024)] = None
    """The directory in the pod for NVMe offload, for example /cache, where spec.cache is mounted."""
    pin_memory: bool = False
    """If true, offloading uses pinned (page-locked) host memory, which makes transfers faster but cannot be swapped."""


class ZeroOptimization(DeepSpeedSchema):
    """ZeRO settings that are passed to DeepSpeed and override the trainer's defaults."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            cel(
                "self.stage == 3 || !has(self.offload_param) || self.offload_param.device == 'none'",
                OFFLOAD_NEEDS_STAGE_3,
            ),
            *(
                cel(f"!has(self.{key})", f"{ZERO}.{key} is not supported: {reason}")
                for key, reason in UNSUPPORTED_ZERO_KEYS.items()
            ),
        )
    )

    stage: Annotated[int, bounded(f"{ZERO}.stage", 1, 3, "3 needs the least memory")] = 3
    """The ZeRO stage. `3` partitions the weights and gathers each layer on demand. `2` keeps all weights on every rank
    and gathers them once per update. Both partition the gradients and optimizer state. `1` is treated as `2`."""
    offload_param: Offload | None = None
    """Offloads the model parameters to host memory or disk."""
    offload_optimizer: Offload | None = None
    """Offloads the fp32 master weights and optimizer moments. The optimizer step then runs on the CPU."""
    overlap_comm: bool | None = None
    """If true, gradient reduction overlaps with the backward pass."""
    contiguous_gradients: bool | None = None
    """If true, gradients are copied into a contiguous buffer as they are computed."""
    reduce_bucket_size: Annotated[float | None, _size_field("reduce_bucket_size", "5e8 is common")] = None
    """The number of gradient elements that are reduced in one operation."""
    stage3_prefetch_bucket_size: Annotated[
        float | None, _size_field("stage3_prefetch_bucket_size", "5e8 is common")
    ] = None
    """The number of parameter elements that are prefetched."""
    stage3_param_persistence_threshold: Annotated[
        float | None, _size_field("stage3_param_persistence_threshold", "1e4 is common")
    ] = None
    """Parameters with fewer elements than this stay gathered on every rank."""
    stage3_max_live_parameters: Annotated[float | None, _size_field("stage3_max_live_parameters", "1e9 is common")] = (
        None
    )
    """The maximum number of parameter elements that are gathered at the same time."""
    stage3_max_reuse_distance: Annotated[float | None, _size_field("stage3_max_reuse_distance", "1e9 is common")] = None
    """A parameter stays gathered if it is used again within this many parameter elements."""
    sub_group_size: Annotated[float | None, _size_field("sub_group_size", "1e9 is common")] = None
    """The number of parameter elements that the optimizer updates at a time."""
    stage3_gather_16bit_weights_on_model_save: bool | None = None
    """This DeepSpeed option is not supported by the built-in trainer. Setting it is an error."""
    allgather_partitions: bool | None = None
    """This DeepSpeed option is not supported by the built-in trainer. Setting it is an error."""
    allgather_bucket_size: float | None = None
    """This DeepSpeed option is not supported by the built-in trainer. Setting it is an error."""
    reduce_scatter: bool | None = None
    """This DeepSpeed option is not supported by the built-in trainer. Setting it is an error."""
    round_robin_gradients: bool | None = None
    """This DeepSpeed option is not supported by the built-in trainer. Setting it is an error."""

    @model_validator(mode="after")
    def _reject_unsupported_keys(self) -> Self:
        _reject_keys(self, ZERO, UNSUPPORTED_ZERO_KEYS)
        return self


class Fp16(DeepSpeedSchema):
    """DeepSpeed's fp16 settings. A step whose gradients overflow is skipped and lowers the loss scale. It counts as a bad
    step only if the scale is fixed or already at its minimum."""

    enabled: bool = False
    """If true, overrides training.precision with fp16."""
    loss_scale: Annotated[float, bounded("training.deepspeed.fp16.loss_scale", 0, 1e9, "0 means dynamic")] = 0
    """A fixed loss scale, or 0 for dynamic loss scaling."""
    initial_scale_power: Annotated[
        int, bounded("training.deepspeed.fp16.initial_scale_power", 0, 32, "16 is common")
    ] = 16
    """The initial dynamic loss scale is 2 to this power."""
    loss_scale_window: Annotated[
        int, bounded("training.deepspeed.fp16.loss_scale_window", 1, 10**9, "1000 is common")
    ] = 1000
    """The number of steps without overflow after which the loss scale doubles."""
    hysteresis: Annotated[int, bounded("training.deepspeed.fp16.hysteresis", 1, 1000, "2 is common")] = 2
    """The number of overflows after which the loss scale is halved."""
    min_loss_scale: Annotated[int, bounded("training.deepspeed.fp16.min_loss_scale", 1, 10**9, "1 is common")] = 1
    """The minimum dynamic loss scale."""


class Bf16(DeepSpeedSchema):
    """DeepSpeed's bf16 settings."""

    enabled: bool = False
    """If true, overrides training.precision with bf16."""


class Fp8Format(enum.StrEnum):
    HYBRID = "HYBRID"


class Fp8(DeepSpeedSchema):
    """FP8 settings. The trainer implements them, because DeepSpeed itself ignores this block."""

    enabled: bool = False
    """If true, overrides training.precision with fp8."""
    format: Fp8Format = Fp8Format.HYBRID
    """The FP8 format. `HYBRID` uses e5m2 for gradients and e4m3 for everything else."""


DEEPSPEED_CONFIG_PATH = "/etc/ciuic/deepspeed/ds_config.json"
"""The path at which `training.deepspeedConfigMap` is mounted in the pod."""


class ConfigMapKey(Schema):
    """Refers to a DeepSpeed JSON configuration in a ConfigMap in the job's namespace. The ranks validate it at startup
    with the same rules as `deepspeed`, and exit with an error if it is invalid."""

    name: Name
    """The name of the ConfigMap. Prefer an immutable one, because the attempt fails if ranks read different versions."""
    key: Annotated[str, Field(min_length=1, max_length=253)] = "ds_config.json"
    """The ConfigMap key that contains the DeepSpeed configuration."""


class DeepSpeed(DeepSpeedSchema):
    """An inline DeepSpeed configuration. Its keys override the equivalent fields of `training`."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            *(
                cel(f"!has(self.{key})", f"training.deepspeed.{key} is not supported: {reason}")
                for key, reason in UNSUPPORTED_KEYS.items()
            ),
            cel(
                "!has(self.fp16) || !self.fp16.enabled || !has(self.bf16) || !self.bf16.enabled",
                CONFLICTING_PRECISIONS,
            ),
            cel(
                "!has(self.fp8) || !self.fp8.enabled || (has(self.bf16) && self.bf16.enabled)",
                FP8_NEEDS_BF16,
            ),
        )
    )

    train_micro_batch_size_per_gpu: Annotated[
        int | None,
        bounded("training.deepspeed.train_micro_batch_size_per_gpu", 1, 65536, "4 is a good starting point"),
    ] = None
    """Replaces training.microBatchSize."""
    gradient_accumulation_steps: Annotated[
        int | None,
        bounded("training.deepspeed.gradient_accumulation_steps", 1, 65536, "1 is a good starting point"),
    ] = None
    """Replaces training.gradientAccumulation."""
    gradient_clipping: Annotated[
        float | None,
        bounded("training.deepspeed.gradient_clipping", 0, 1e6, "1.0 is common"),
    ] = None
    """Replaces training.gradientClipping."""
    fp16: Fp16 | None = None
    bf16: Bf16 | None = None
    fp8: Fp8 | None = None
    zero_optimization: ZeroOptimization | None = None
    steps_per_print: Annotated[
        int | None, bounded("training.deepspeed.steps_per_print", 1, 10**9, "2000 keeps the log short")
    ] = None
    """The number of steps between DeepSpeed's own log lines. The trainer logs every step regardless."""
    wall_clock_breakdown: bool | None = None
    """If true, enables DeepSpeed's timers, which synchronize the device at every step."""
    train_batch_size: float | None = None
    """This DeepSpeed option is not supported by the built-in trainer. Setting it is an error."""
    optimizer: Annotated[dict[str, Any] | None, _ANY_OBJECT] = None
    """This DeepSpeed option is not supported by the built-in trainer. Setting it is an error."""
    scheduler: Annotated[dict[str, Any] | None, _ANY_OBJECT] = None
    """This DeepSpeed option is not supported by the built-in trainer. Setting it is an error."""
    activation_checkpointing: Annotated[dict[str, Any] | None, _ANY_OBJECT] = None
    """This DeepSpeed option is not supported by the built-in trainer. Setting it is an error."""
    communication_data_type: Annotated[str | None, Field(max_length=64)] = None
    """This DeepSpeed option is not supported by the built-in trainer. Setting it is an error."""
    data_types: Annotated[dict[str, Any] | None, _ANY_OBJECT] = None
    """This DeepSpeed option is not supported by the built-in trainer. Setting it is an error."""
    checkpoint: Annotated[dict[str, Any] | None, _ANY_OBJECT] = None
    """This DeepSpeed option is not supported by the built-in trainer. Setting it is an error."""
    elasticity: Annotated[dict[str, Any] | None, _ANY_OBJECT] = None
    """This DeepSpeed option is not supported by the built-in trainer. Setting it is an error."""
    amp: Annotated[dict[str, Any] | None, _ANY_OBJECT] = None
    """This DeepSpeed option is not supported by the built-in trainer. Setting it is an error."""

    @model_validator(mode="after")
    def _reject_unsupported_keys(self) -> Self:
        _reject_keys(self, "training.deepspeed", UNSUPPORTED_KEYS)
        return self

    def find_errors(self) -> list[str]:
        """Return the errors that the CRD rules would report, for a DeepSpeed configuration that the API server has not
        validated."""
        errors = list(find_range_errors(self))
        zero = self.zero_optimization
        if zero and zero.stage != 3 and zero.offload_param and zero.offload_param.device is not OffloadDevice.NONE:
            errors.append(OFFLOAD_NEEDS_STAGE_3)
        offloads = (zero.offload_param, zero.offload_optimizer) if zero else ()
        if any(offload and (offload.device is OffloadDevice.NVME) != bool(offload.nvme_path) for offload in offloads):
            errors.append(NVME_NEEDS_PATH)
        if self.fp16 and self.fp16.enabled and self.bf16 and self.bf16.enabled:
            errors.append(CONFLICTING_PRECISIONS)
        if self.fp8 and self.fp8.enabled and not (self.bf16 and self.bf16.enabled):
            errors.append(FP8_NEEDS_BF16)
        return errors

    def precision(self) -> Precision | None:
        """Return the precision that the fp8, fp16 or bf16 block enables, or None if none is enabled."""
        if self.fp8 is not None and self.fp8.enabled:
            return Precision.FP8
        if self.fp16 is not None and self.fp16.enabled:
            return Precision.FP16
        return Precision.BF16 if self.bf16 is not None and self.bf16.enabled else None

    def passthrough_config(self) -> dict[str, Any]:
        """Return the settings that are passed to DeepSpeed unchanged."""
        config: dict[str, Any] = self.model_dump(
            mode="json", exclude_none=True, include={"zero_optimization", "steps_per_print", "wall_clock_breakdown"}
        )
        zero = config.get("zero_optimization", {})
        for key, value in zero.items():
            if isinstance(value, float):
                zero[key] = int(value)
        return config
