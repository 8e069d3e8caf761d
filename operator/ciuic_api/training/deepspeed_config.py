"""`training.deepspeed`: a DeepSpeed configuration as people have it. Each key is mapped, passed through, or refused by name.

Read by the trainer and the CRD. Names are DeepSpeed's own. What is not declared here is refused by the API server.
"""

import enum
from collections.abc import Mapping
from typing import Annotated, Any, Self

from pydantic import ConfigDict, Field, model_validator

from ciuic_api.schema import Name, Schema, bounded, cel, out_of_bounds, rules

ZERO = "training.deepspeed.zero_optimization"
REFUSED = {
    "train_batch_size": "it follows from micro-batch, accumulation and ranks; remove it",
    "optimizer": "it is AdamW; remove it and set training.learningRate.peak and training.weightDecay",
    "scheduler": "remove it and set training.learningRate",
    "activation_checkpointing": "every layer is recomputed in the backward pass anyway; remove it",
    "communication_data_type": "gradients are reduced in fp32; remove it",
    "data_types": "gradients are accumulated in fp32; remove it",
    "checkpoint": "checkpoints are those of spec.checkpoint; remove it",
    "elasticity": "a job has the ranks that spec.nodes says; remove it",
    "amp": "remove it and enable bf16 or fp16",
}
"""Keys that DeepSpeed knows and that would do nothing or harm here."""
_OF_STAGE_3 = "every stage is done by the engine of stage 3, which has no such choice; remove it"
ZERO_REFUSED = {
    "stage3_gather_16bit_weights_on_model_save": "checkpoints are those of spec.checkpoint, and ciuic-export makes a model"
    " of one; remove it",
    "allgather_partitions": _OF_STAGE_3,
    "allgather_bucket_size": _OF_STAGE_3,
    "reduce_scatter": "each rank gets its part of the gradients alone; remove it",
    "round_robin_gradients": _OF_STAGE_3,
}
"""The same of `zero_optimization`."""
WHOLE_WEIGHTS_STAY = (
    f"{ZERO}.offload_param needs stage 3: below it, the device keeps all weights; set it, or remove the offload"
)
NVME_NEEDS_PATH = (
    f"{ZERO}: an offload has an nvme_path with device nvme, and only then; add it, /cache for example, or remove it"
)
ONE_PRECISION = "training.deepspeed.fp16.enabled and bf16.enabled must not both be true; disable one of the two"
FP8_NEEDS_BF16 = "training.deepspeed.fp8.enabled needs bf16.enabled: what is not FP8 is bf16; enable it"

_ANYTHING: Any = Field(json_schema_extra={"type": "object", "x-kubernetes-preserve-unknown-fields": True})


def _size(key: str, remedy: str) -> Any:
    """DeepSpeed takes 5e8 for a whole number, and so do we."""
    return bounded(f"{ZERO}.{key}", 0, 1e12, remedy)


def _refuse(block: Schema, place: str, keys: Mapping[str, str]) -> None:
    for key, why in keys.items():
        if getattr(block, key) is not None:
            raise ValueError(f"{place}.{key} is refused: {why}")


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
    """Where it lies while it is not needed."""

    model_config = ConfigDict(
        json_schema_extra=rules(cel("has(self.nvme_path) == (self.device == 'nvme')", NVME_NEEDS_PATH))
    )

    device: OffloadDevice = OffloadDevice.NONE
    """`cpu`: in the memory of the host. `nvme`: on a local disk, of which the kernel keeps in memory what has room there."""
    nvme_path: Annotated[str | None, Field(min_length=1, max_length=1024)] = None
    """For nvme: a folder of the pod on that disk, for example /cache, where spec.cache is mounted."""
    pin_memory: bool = False
    """Host memory that is never swapped: faster to copy, and needs the locked memory."""


class ZeroOptimization(DeepSpeedSchema):
    """Passed through, on top of what the trainer sets."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            cel(
                "self.stage == 3 || !has(self.offload_param) || self.offload_param.device == 'none'",
                WHOLE_WEIGHTS_STAY,
            ),
            *(cel(f"!has(self.{key})", f"{ZERO}.{key} is refused: {why}") for key, why in ZERO_REFUSED.items()),
        )
    )

    stage: Annotated[int, bounded(f"{ZERO}.stage", 1, 3, "3 needs the least memory")] = 3
    """`3`: each rank keeps its part of the weights, and gathers a layer whenever it is needed. `2`: each keeps all weights, and
    gathers them once after an update. Gradients and optimizer are divided in both. `1` is done as `2`."""
    offload_param: Offload | None = None
    """Of the parameters that compute."""
    offload_optimizer: Offload | None = None
    """Of fp32 parameters and moments; they are updated on the host then."""
    overlap_comm: bool | None = None
    """Reduce gradients while the backward pass goes on."""
    contiguous_gradients: bool | None = None
    """Copy gradients into one buffer as they are made."""
    reduce_bucket_size: Annotated[float | None, _size("reduce_bucket_size", "5e8 is common")] = None
    """Elements reduced at a time."""
    stage3_prefetch_bucket_size: Annotated[float | None, _size("stage3_prefetch_bucket_size", "5e8 is common")] = None
    """Elements gathered ahead."""
    stage3_param_persistence_threshold: Annotated[
        float | None, _size("stage3_param_persistence_threshold", "1e4 is common")
    ] = None
    """Parameters of fewer elements stay gathered."""
    stage3_max_live_parameters: Annotated[float | None, _size("stage3_max_live_parameters", "1e9 is common")] = None
    """Elements gathered at most."""
    stage3_max_reuse_distance: Annotated[float | None, _size("stage3_max_reuse_distance", "1e9 is common")] = None
    """Elements within which a parameter that is used again stays gathered."""
    sub_group_size: Annotated[float | None, _size("sub_group_size", "1e9 is common")] = None
    """Elements updated at a time."""
    stage3_gather_16bit_weights_on_model_save: bool | None = None
    """Refused."""
    allgather_partitions: bool | None = None
    """Refused."""
    allgather_bucket_size: float | None = None
    """Refused."""
    reduce_scatter: bool | None = None
    """Refused."""
    round_robin_gradients: bool | None = None
    """Refused."""

    @model_validator(mode="after")
    def _has_none_of_the_refused(self) -> Self:
        _refuse(self, ZERO, ZERO_REFUSED)
        return self


class Fp16(DeepSpeedSchema):
    """Mapped to training.precision: fp16, with a loss scale that finds its own way. A step whose gradients overflow is skipped
    and lowers the scale; that is a bad step only where the scale is fixed or at its lowest."""

    enabled: bool = False
    """Replaces training.precision."""
    loss_scale: Annotated[float, bounded("training.deepspeed.fp16.loss_scale", 0, 1e9, "0 means dynamic")] = 0
    """0: dynamic."""
    initial_scale_power: Annotated[
        int, bounded("training.deepspeed.fp16.initial_scale_power", 0, 32, "16 is common")
    ] = 16
    """The first scale is 2 to this power."""
    loss_scale_window: Annotated[
        int, bounded("training.deepspeed.fp16.loss_scale_window", 1, 10**9, "1000 is common")
    ] = 1000
    """Steps without overflow after which the scale doubles."""
    hysteresis: Annotated[int, bounded("training.deepspeed.fp16.hysteresis", 1, 1000, "2 is common")] = 2
    """Overflows after which the scale halves."""
    min_loss_scale: Annotated[int, bounded("training.deepspeed.fp16.min_loss_scale", 1, 10**9, "1 is common")] = 1
    """Below it the scale never falls."""


class Bf16(DeepSpeedSchema):
    """Mapped to training.precision: bf16."""

    enabled: bool = False
    """Replaces training.precision."""


class Fp8Format(enum.StrEnum):
    HYBRID = "HYBRID"


class Fp8(DeepSpeedSchema):
    """Mapped to training.precision: fp8. DeepSpeed itself takes this block and does nothing with it."""

    enabled: bool = False
    """Replaces training.precision."""
    format: Fp8Format = Fp8Format.HYBRID
    """Gradients in e5m2, all else in e4m3."""


FILE = "/etc/ciuic/deepspeed/ds_config.json"
"""Where a rank finds the configuration of `training.deepspeedConfigMap`."""


class ConfigMapKey(Schema):
    """A DeepSpeed configuration as JSON, in a ConfigMap of the job's namespace. It is mounted into the pods, and the ranks check it
    by the same rules as `deepspeed`: one that breaks them ends the attempt with the sentence."""

    name: Name
    """Of the ConfigMap. Best one that is immutable: ranks that read different ones end the attempt."""
    key: Annotated[str, Field(min_length=1, max_length=253)] = "ds_config.json"
    """Whose value is the configuration."""


class DeepSpeed(DeepSpeedSchema):
    """A DeepSpeed configuration. Its keys win over the fields of training that say the same."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            *(cel(f"!has(self.{key})", f"training.deepspeed.{key} is refused: {why}") for key, why in REFUSED.items()),
            cel(
                "!has(self.fp16) || !self.fp16.enabled || !has(self.bf16) || !self.bf16.enabled",
                ONE_PRECISION,
            ),
            cel(
                "!has(self.fp8) || !self.fp8.enabled || (has(self.bf16) && self.bf16.enabled)",
                FP8_NEEDS_BF16,
            ),
        )
    )

    train_micro_batch_size_per_gpu: Annotated[
        int | None,
        bounded("training.deepspeed.train_micro_batch_size_per_gpu", 1, 65536, "4 is a start"),
    ] = None
    """Replaces training.microBatchSize."""
    gradient_accumulation_steps: Annotated[
        int | None,
        bounded("training.deepspeed.gradient_accumulation_steps", 1, 65536, "1 is a start"),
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
    steps_per_print: Annotated[int | None, bounded("training.deepspeed.steps_per_print", 1, 10**9, "2000 is rare")] = (
        None
    )
    """Passed through: steps from one line of DeepSpeed's own to the next; the trainer's line comes every step."""
    wall_clock_breakdown: bool | None = None
    """Passed through: DeepSpeed's timers, which wait for the device at every step."""
    train_batch_size: float | None = None
    """Refused."""
    optimizer: Annotated[dict[str, Any] | None, _ANYTHING] = None
    """Refused."""
    scheduler: Annotated[dict[str, Any] | None, _ANYTHING] = None
    """Refused."""
    activation_checkpointing: Annotated[dict[str, Any] | None, _ANYTHING] = None
    """Refused."""
    communication_data_type: Annotated[str | None, Field(max_length=64)] = None
    """Refused."""
    data_types: Annotated[dict[str, Any] | None, _ANYTHING] = None
    """Refused."""
    checkpoint: Annotated[dict[str, Any] | None, _ANYTHING] = None
    """Refused."""
    elasticity: Annotated[dict[str, Any] | None, _ANYTHING] = None
    """Refused."""
    amp: Annotated[dict[str, Any] | None, _ANYTHING] = None
    """Refused."""

    @model_validator(mode="after")
    def _has_none_of_the_refused(self) -> Self:
        _refuse(self, "training.deepspeed", REFUSED)
        return self

    def mistakes(self) -> list[str]:
        """What the rules above refuse, of a configuration that no API server has seen."""
        found = list(out_of_bounds(self))
        zero = self.zero_optimization
        if zero and zero.stage != 3 and zero.offload_param and zero.offload_param.device is not OffloadDevice.NONE:
            found.append(WHOLE_WEIGHTS_STAY)
        offloads = (zero.offload_param, zero.offload_optimizer) if zero else ()
        if any(offload and (offload.device is OffloadDevice.NVME) != bool(offload.nvme_path) for offload in offloads):
            found.append(NVME_NEEDS_PATH)
        if self.fp16 and self.fp16.enabled and self.bf16 and self.bf16.enabled:
            found.append(ONE_PRECISION)
        if self.fp8 and self.fp8.enabled and not (self.bf16 and self.bf16.enabled):
            found.append(FP8_NEEDS_BF16)
        return found

    def precision(self) -> Precision | None:
        """What the blocks ask for, if they do."""
        if self.fp8 is not None and self.fp8.enabled:
            return Precision.FP8
        if self.fp16 is not None and self.fp16.enabled:
            return Precision.FP16
        return Precision.BF16 if self.bf16 is not None and self.bf16.enabled else None

    def passed_through(self) -> dict[str, Any]:
        """What goes into DeepSpeed's configuration as it is."""
        kept: dict[str, Any] = self.model_dump(
            mode="json", exclude_none=True, include={"zero_optimization", "steps_per_print", "wall_clock_breakdown"}
        )
        zero = kept.get("zero_optimization", {})
        for key, value in zero.items():
            if isinstance(value, float):
                zero[key] = int(value)
        return kept
