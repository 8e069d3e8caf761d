"""Parses `training.deepspeed`, which accepts a standard DeepSpeed configuration.

The API server accepts any object. Each key becomes a typed setting, is ignored with a note, or is reported as an error.
"""

import difflib
import enum
import json
import math
from collections import defaultdict
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Annotated, Any, Literal

from pydantic import ConfigDict, Field, ValidationError, field_validator

from ciuic_api.schema import Schema

from .deepspeed_keys import AUTO_KEYS, IGNORED_KEYS, MODELED_KEYS, UNSUPPORTED_KEYS
from .deepspeed_schema import SPELLINGS

ZERO = "training.deepspeed.zero_optimization"
MAX_KEYS_PER_BLOCK = 64
"""Real configurations have far fewer keys. The limit bounds the operator's work for a hostile one."""
_MAX_QUOTED_CHARACTERS = 60

Size = Annotated[float, Field(ge=0, le=1e18)]
"""A number of tensor elements. Like DeepSpeed, it accepts floats such as 5e8."""
Count = Annotated[int, Field(ge=1, le=10**9)]
Rate = Annotated[float, Field(ge=0, le=10)]
Ratio = Annotated[float, Field(ge=0, le=1)]
Beta = Annotated[float, Field(ge=0, lt=1)]


class Precision(enum.StrEnum):
    AUTO = "Auto"
    BF16 = "bf16"
    FP16 = "fp16"
    FP32 = "fp32"
    FP8 = "fp8"


class Block(Schema):
    """A block of a DeepSpeed configuration. None stands for a key that is omitted or "auto"."""

    model_config = ConfigDict(alias_generator=None)


class OffloadDevice(enum.StrEnum):
    NONE = "none"
    CPU = "cpu"
    NVME = "nvme"


class Offload(Block):
    device: OffloadDevice = OffloadDevice.NONE
    nvme_path: Annotated[str, Field(min_length=1, max_length=1024)] | None = None
    pin_memory: bool = False


class ZeroOptimization(Block):
    stage: Annotated[int, Field(ge=0, le=3)] = 3
    offload_param: Offload = Offload()
    offload_optimizer: Offload = Offload()
    overlap_comm: bool | None = None
    contiguous_gradients: bool | None = None
    reduce_bucket_size: Annotated[Size, Field(ge=1)] | None = None
    stage3_prefetch_bucket_size: Size | None = None
    stage3_param_persistence_threshold: Size | None = None
    stage3_max_live_parameters: Size | None = None
    stage3_max_reuse_distance: Size | None = None
    stage3_allgather_sequential: bool | None = None
    sub_group_size: Size | None = None
    zero_hpz_partition_size: Annotated[int, Field(ge=0, le=2**20)] = 1


class Fp16(Block):
    enabled: bool | None = None
    loss_scale: Annotated[float, Field(ge=0, le=1e9)] = 0
    initial_scale_power: Annotated[int, Field(ge=0, le=32)] = 16
    loss_scale_window: Count = 1000
    hysteresis: Count = 2
    consecutive_hysteresis: bool = False
    min_loss_scale: Count = 1


class Bf16(Block):
    enabled: bool | None = None


class Fp8(Block):
    """The trainer implements this block. DeepSpeed itself ignores it."""

    enabled: bool = False
    format: Literal["HYBRID"] = "HYBRID"


class OptimizerParams(Block):
    lr: Rate | None = None
    betas: tuple[Beta, Beta] | None = None
    eps: Annotated[float, Field(gt=0, le=1)] | None = None
    weight_decay: Ratio | None = None
    adam_w_mode: bool = True


class Optimizer(Block):
    type: Literal["AdamW", "Adam"] = "AdamW"
    params: OptimizerParams = OptimizerParams()

    @field_validator("type", mode="before")
    @classmethod
    def _ignore_case(cls, value: Any) -> Any:
        return {"adamw": "AdamW", "adam": "Adam"}.get(str(value).lower(), value)


class SchedulerType(enum.StrEnum):
    WARMUP = "WarmupLR"
    WARMUP_DECAY = "WarmupDecayLR"
    WARMUP_COSINE = "WarmupCosineLR"


class SchedulerParams(Block):
    warmup_min_lr: Rate = 0.0
    warmup_max_lr: Rate | None = None
    warmup_num_steps: Annotated[int, Field(ge=0, le=10**9)] | None = None
    warmup_type: Literal["log", "linear"] = "log"
    total_num_steps: Count | None = None
    warmup_min_ratio: Ratio = 0.0
    cos_min_ratio: Ratio = 0.0001


class Scheduler(Block):
    type: SchedulerType | None = None
    params: SchedulerParams = SchedulerParams()

    def compute_learning_rate(self, peak: float, step: int, steps: int, warmup: float) -> float:
        """Return the rate that DeepSpeed's scheduler uses for `step`, which counts from 1.

        `peak` is the rate after warmup.
        """
        params = self.params
        is_cosine = self.type is SchedulerType.WARMUP_COSINE
        iteration = step - 2  # DeepSpeed starts at -1, and advances the scheduler after each update.
        warmup = max(2.0, warmup)
        decay_steps = max(1.0, (params.total_num_steps or steps) - warmup)
        lowest = peak * params.warmup_min_ratio if is_cosine else params.warmup_min_lr
        if iteration < 0:
            return 0.0 if is_cosine else lowest
        if iteration < warmup:
            fraction = math.log(iteration + 1, warmup) if params.warmup_type == "log" else iteration / warmup
        elif is_cosine:
            lowest = peak * params.cos_min_ratio
            fraction = (1 + math.cos(math.pi * min(1.0, (iteration - warmup + 1) / decay_steps))) / 2
        elif self.type is SchedulerType.WARMUP_DECAY:
            fraction = max(0.0, ((params.total_num_steps or steps) - iteration) / decay_steps)
        else:
            fraction = 1.0
        return lowest + (peak - lowest) * min(1.0, fraction)


class Settings(Block):
    """The keys of a DeepSpeed configuration that the trainer applies."""

    train_batch_size: Count | None = None
    train_micro_batch_size_per_gpu: Annotated[int, Field(ge=1, le=65536)] | None = None
    gradient_accumulation_steps: Annotated[int, Field(ge=1, le=65536)] | None = None
    gradient_clipping: Annotated[float, Field(ge=0, le=1e6)] | None = None
    fp16: Fp16 = Fp16()
    bf16: Bf16 = Bf16()
    fp8: Fp8 = Fp8()
    optimizer: Optimizer = Optimizer()
    scheduler: Scheduler = Scheduler()
    zero_optimization: ZeroOptimization = ZeroOptimization()
    communication_data_type: Literal["fp32", "bf16", "bfp16", "fp16"] = "fp32"
    steps_per_print: Annotated[int, Field(ge=1, le=10**18)] | None = None
    wall_clock_breakdown: bool | None = None


@dataclass(frozen=True)
class ParsedConfig:
    settings: Settings
    """The valid settings. A key with an error keeps its default."""
    auto_keys: frozenset[str] = frozenset()
    """The dotted paths of the keys whose value is "auto"."""
    errors: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    """Sentences that name the keys which have no effect, or another one than in DeepSpeed."""

    def resolve_zero(self, hidden_size: int) -> ZeroOptimization:
        """Return the ZeRO settings, with the sizes that transformers derives from the model's hidden size for
        "auto"."""
        sizes = {
            "reduce_bucket_size": hidden_size**2,
            "stage3_prefetch_bucket_size": int(0.9 * hidden_size**2),
            "stage3_param_persistence_threshold": 10 * hidden_size,
        }
        resolved = {key: float(size) for key, size in sizes.items() if f"zero_optimization.{key}" in self.auto_keys}
        return self.settings.zero_optimization.model_copy(update=resolved)


class DeepSpeed(Schema):
    """A DeepSpeed configuration, as in ds_config.json. A key that is "auto" or missing takes the value of the
    equivalent field of `training`. If the two have different values, or a key needs a feature that the trainer lacks,
    the job stays Pending and lists the keys. See docs/trainer/deepspeed.md."""

    model_config = ConfigDict(
        alias_generator=None, extra="allow", json_schema_extra={"x-kubernetes-preserve-unknown-fields": True}
    )

    @cached_property
    def parsed(self) -> ParsedConfig:
        return _Parser().parse(self.model_extra or {})


class _Parser:
    def __init__(self) -> None:
        self._auto_keys: set[str] = set()
        self._errors: list[str] = []
        self._notes: list[str] = []
        self._ignored: defaultdict[str, list[str]] = defaultdict(list)

    def parse(self, config: Mapping[str, Any]) -> ParsedConfig:
        config = _rename_legacy_keys(config)
        for path, feature in UNSUPPORTED_KEYS.items():
            value = _look_up(config, path)
            if value is not None and value not in feature.disabled and not _selects_default(path, value):
                self._errors.append(f"{path} is {_quote(value)}, which is not supported ({feature.remedy})")
        values = self._read_block(config, Settings, "")
        self._drop_ineffective_zero_keys(values.get("zero_optimization", {}))
        settings = Settings.model_validate(values)
        self._notes += _describe_engine(settings.zero_optimization)
        self._check_scheduler(settings.scheduler, config)
        ignored = (f"Ignoring {', '.join(paths)}: {reason}." for reason, paths in self._ignored.items())
        return ParsedConfig(settings, frozenset(self._auto_keys), tuple(self._errors), (*self._notes, *ignored))

    def _read_block(self, block: Any, model: type[Block], prefix: str) -> dict[str, Any]:
        """Return the valid keys of a block, and record what happens to the others."""
        if not isinstance(block, Mapping) or len(block) > MAX_KEYS_PER_BLOCK:
            name = prefix.rstrip(".") or "the configuration"
            self._errors.append(f"{name} is {_quote(block)} (write an object with at most {MAX_KEYS_PER_BLOCK} keys)")
            return {}
        values = {}
        spellings = SPELLINGS.get(prefix.rstrip("."), {})
        for spelling, value in block.items():
            key = spellings.get(spelling, spelling)
            path = f"{prefix}{key}"
            if key != spelling and block.get(key) is not None:
                if value not in (None, block[key]):
                    self._errors.append(f"{prefix}{spelling} and {key} are one setting with two values (remove one)")
                continue
            if value is None or str(key).startswith(("_", "//", "#")):  # JSON has no comments, so people use such keys.
                continue
            if _selects_default(path, value):
                continue
            if key not in model.model_fields:
                self._record_unused_key(path, model, prefix)
            elif isinstance(default := model.model_fields[key].default, Block):
                values[key] = self._read_block(value, type(default), f"{path}.")
            elif value == "auto" and path in AUTO_KEYS:
                self._auto_keys.add(path)
            elif self._check_value(model, key, value, path):
                values[key] = value
        return values

    def _check_value(self, model: type[Block], key: str, value: Any, path: str) -> bool:
        try:
            model.model_validate({key: value})
        except ValidationError as error:
            expected = error.errors()[0]["msg"].replace("Input should", "it must", 1)
            self._errors.append(f"{path} is {_quote(value)} ({expected})")
            return False
        return True

    def _record_unused_key(self, path: str, model: type[Block], prefix: str) -> None:
        if path in IGNORED_KEYS:
            self._ignored[IGNORED_KEYS[path]].append(path)
            return
        if any(f"{known}.".startswith(f"{path}.") for known in UNSUPPORTED_KEYS):
            return  # The feature is either disabled or already reported.
        path = path[: 2 * _MAX_QUOTED_CHARACTERS]
        if similar := difflib.get_close_matches(path.removeprefix(prefix), model.model_fields, n=1, cutoff=0.85):
            self._errors.append(f"{path} is unknown (did you mean {similar[0]}?)")
        elif prefix:
            self._errors.append(f"{path} is unknown (correct or remove it)")
        else:
            self._ignored["DeepSpeed also ignores unknown top-level keys"].append(path)

    def _drop_ineffective_zero_keys(self, zero: dict[str, Any]) -> None:
        """Remove the keys that DeepSpeed accepts but does not use, so that no other code has to check for them."""
        parsed = ZeroOptimization.model_validate(zero)
        if parsed.stage < 3:
            for key in [key for key in zero if key.startswith(("stage3_", "offload_param", "zero_hpz_"))]:
                del zero[key]
                self._ignored["only stage 3 partitions the weights"].append(f"zero_optimization.{key}")
        for key in ("offload_param", "offload_optimizer"):
            offload = zero.get(key, {})
            path = f"zero_optimization.{key}.nvme_path"
            if offload.get("device") == OffloadDevice.NVME and "nvme_path" not in offload:
                self._errors.append(f"{path} is missing (set it, for example to /cache, where spec.cache is mounted)")
            elif offload.get("device") != OffloadDevice.NVME and offload.pop("nvme_path", None):
                self._ignored["the offload device is not nvme"].append(path)

    def _check_scheduler(self, scheduler: Scheduler, config: Mapping[str, Any]) -> None:
        if config.get("scheduler") and _look_up(config, "scheduler.type") is None:
            self._errors.append(f"scheduler.type is missing (set it to one of {', '.join(SchedulerType)})")
        inapplicable = {
            None: set(),
            SchedulerType.WARMUP: {"total_num_steps", "warmup_min_ratio", "cos_min_ratio"},
            SchedulerType.WARMUP_DECAY: {"warmup_min_ratio", "cos_min_ratio"},
            SchedulerType.WARMUP_COSINE: {"warmup_min_lr", "warmup_max_lr"},
        }[scheduler.type]
        for key in sorted(inapplicable & scheduler.params.model_fields_set):
            self._errors.append(f"scheduler.params.{key} is not a parameter of {scheduler.type} (remove it)")


def _describe_engine(zero: ZeroOptimization) -> Iterator[str]:
    """Yield a sentence for each setting that the trainer implements in another way than DeepSpeed does."""
    if zero.stage < 3:
        yield f"Stage {zero.stage} runs on the stage 3 engine, with all weights kept on every rank."
    if OffloadDevice.NVME in (zero.offload_param.device, zero.offload_optimizer.device):
        yield "NVMe offload uses memory-mapped files, not DeepSpeed's asynchronous I/O."


def _selects_default(path: str, value: Any) -> bool:
    return value == "auto" and path in MODELED_KEYS and path not in AUTO_KEYS


def _rename_legacy_keys(config: Mapping[str, Any]) -> dict[str, Any]:
    """Translate the deprecated spellings that DeepSpeed still accepts."""
    renamed = dict(config)
    if "bfloat16" in renamed:
        renamed.setdefault("bf16", renamed.pop("bfloat16"))
    if isinstance(renamed.get("zero_optimization"), Mapping):
        zero = renamed["zero_optimization"] = dict(renamed["zero_optimization"])
        for key in ("cpu_offload", "cpu_offload_param", "cpu_offload_use_pin_memory"):
            if zero.get(key) == "auto":
                del zero[key]
        offload = {"device": "cpu", "pin_memory": zero.pop("cpu_offload_use_pin_memory", False)}
        if zero.pop("cpu_offload", False):
            zero.setdefault("offload_optimizer", offload)
        if any([zero.pop("cpu_offload_param", False), zero.pop("cpu_offload_params", False)]):
            zero.setdefault("offload_param", offload)
    return renamed


def _look_up(config: Any, path: str) -> Any:
    for key in path.split("."):
        config = config.get(key) if isinstance(config, Mapping) else None
    return config


def _quote(value: Any) -> str:
    return json.dumps(value, default=str, skipkeys=True)[:_MAX_QUOTED_CHARACTERS]
