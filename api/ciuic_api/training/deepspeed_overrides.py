"""Gives each setting of `training` one value: that of its field, of the DeepSpeed configuration or of the defaults.

A field and a key that disagree are an error, which `deepspeed_conflicts` reports.
"""

from typing import Any

from .accumulation import AccumulationMode
from .deepspeed_config import Precision, SchedulerType, Settings
from .defaults import BATCH_SIZE, QUANTIZE, SOURCE_WEIGHT, Defaults
from .learning_rate import Schedule

_CLOSEST_SCHEDULES = {
    None: None,
    SchedulerType.WARMUP: Schedule.CONSTANT,
    SchedulerType.WARMUP_DECAY: Schedule.LINEAR,
    SchedulerType.WARMUP_COSINE: Schedule.COSINE,
}
_ALTERNATIVES = {
    "epochs": "steps",
    "eval.everySteps": "eval.everyEpochs",
    "learningRate.warmupSteps": "learningRate.warmupRatio",
    "learningRate.warmupRatio": "learningRate.warmupSteps",
}
"""A field gets no default if its alternative has a value."""


class Fields:
    """Gives access to a copy of the fields of `training` by their dotted paths."""

    def __init__(self, values: dict[str, Any]) -> None:
        self.values = values

    def get(self, path: str) -> Any:
        block, _, name = path.rpartition(".")
        return self.values.get(block, self.values)[name]

    def fill(self, path: str, value: Any) -> None:
        block, _, name = path.rpartition(".")
        if self.get(path) is None:
            self.values.get(block, self.values)[name] = value


def resolve_fields(fields: Fields, settings: Settings, world_size: int, defaults: Defaults) -> int | None:
    """Fill in the missing values of `fields`, and return the default batch size if it applies."""
    fields.values["precision"] = _resolve_precision(fields.get("precision"), settings)
    for path, _, value in list_shared_settings(settings):
        fields.fill(path, value)
    if settings.train_batch_size is not None:
        _split_batch(fields, max(1, settings.train_batch_size // world_size), defaults["microBatchSize"])

    batch_size = None
    has_batch = fields.get("accumulation.steps") or settings.train_micro_batch_size_per_gpu
    if defaults[BATCH_SIZE] and not has_batch and fields.get("accumulation.mode") is AccumulationMode.FIXED:
        batch_size = defaults[BATCH_SIZE]
        _split_batch(fields, -(-batch_size // world_size), defaults["microBatchSize"])
    for path, value in defaults.items():
        if path not in (BATCH_SIZE, QUANTIZE, SOURCE_WEIGHT) and fields.get(_ALTERNATIVES.get(path, path)) is None:
            fields.fill(path, value)
    if fields.get("eval.path") is not None and fields.get("eval.batches") is None:
        fields.fill("eval.full", value=True)
    return batch_size


def list_shared_settings(settings: Settings) -> list[tuple[str, str, Any]]:
    """List the field, the DeepSpeed key and the key's value, if any, of each setting that both can give."""
    optimizer = settings.optimizer.params
    scheduler = settings.scheduler.params
    beta1, beta2 = optimizer.betas or (None, None)
    min_ratios = {None: None, SchedulerType.WARMUP_COSINE: scheduler.cos_min_ratio}
    return [
        ("microBatchSize", "train_micro_batch_size_per_gpu", settings.train_micro_batch_size_per_gpu),
        ("accumulation.steps", "gradient_accumulation_steps", settings.gradient_accumulation_steps),
        ("gradientClipping", "gradient_clipping", settings.gradient_clipping),
        ("weightDecay", "optimizer.params.weight_decay", optimizer.weight_decay),
        ("adam.beta1", "optimizer.params.betas[0]", beta1),
        ("adam.beta2", "optimizer.params.betas[1]", beta2),
        ("adam.epsilon", "optimizer.params.eps", optimizer.eps),
        # As in DeepSpeed, the scheduler's rate comes before the optimizer's.
        ("learningRate.peak", "scheduler.params.warmup_max_lr", scheduler.warmup_max_lr),
        ("learningRate.peak", "optimizer.params.lr", optimizer.lr),
        ("learningRate.warmupSteps", "scheduler.params.warmup_num_steps", scheduler.warmup_num_steps),
        ("learningRate.schedule", "the schedule of scheduler.type", _CLOSEST_SCHEDULES[settings.scheduler.type]),
        ("learningRate.minRatio", "the minimum ratio of scheduler", min_ratios.get(settings.scheduler.type, 0)),
    ]


def _split_batch(fields: Fields, rank_samples: int, default_size: int) -> None:
    """Derive a missing micro-batch size or number of micro-steps from a rank's samples per step, like DeepSpeed."""
    micro_steps = fields.get("accumulation.steps")
    if micro_steps is None and rank_samples % default_size == 0:
        fields.fill("microBatchSize", default_size)
    fields.fill("microBatchSize", max(1, rank_samples // (micro_steps or 1)))
    size = fields.get("microBatchSize")
    if size == "Auto":  # With an automatic size, accumulation.steps counts samples.
        size = 1
    fields.fill("accumulation.steps", -(-rank_samples // size))


def _resolve_precision(requested: Precision, settings: Settings) -> Precision:
    if settings.fp8.enabled:
        return Precision.FP8
    if settings.fp16.enabled:
        return Precision.FP16
    if settings.bf16.enabled and requested is not Precision.FP8:
        return Precision.BF16
    if settings.bf16.enabled is False and requested is Precision.AUTO:
        return Precision.FP32
    return requested
