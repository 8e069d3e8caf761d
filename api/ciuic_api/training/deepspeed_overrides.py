"""Gives each setting of `training` one value: that of its field, of the DeepSpeed configuration or of the defaults.

A field and a key that disagree are an error.
"""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from .accumulation import AccumulationMode
from .deepspeed_config import Precision, SchedulerType, Settings
from .defaults import BATCH_SIZE, Defaults
from .learning_rate import Schedule

if TYPE_CHECKING:
    from .spec import Training

_CLOSEST_SCHEDULES = {
    None: None,
    SchedulerType.WARMUP: Schedule.CONSTANT,
    SchedulerType.WARMUP_DECAY: Schedule.LINEAR,
    SchedulerType.WARMUP_COSINE: Schedule.COSINE,
}
_ALTERNATIVES = {
    "epochs": "steps",
    "learningRate.warmupSteps": "learningRate.warmupRatio",
    "learningRate.warmupRatio": "learningRate.warmupSteps",
}
"""A field gets no default if its alternative has a value."""


class _Fields:
    """Gives access to a copy of the fields of `training` by their dotted paths."""

    def __init__(self, training: "Training") -> None:
        # These two are not copied, because they hold the counted parameters and the parsed configuration.
        kept = {"model": training.model, "deepspeed": training.deepspeed}
        self.values = training.model_dump(by_alias=True, exclude=set(kept)) | kept

    def get(self, path: str) -> Any:
        block, _, name = path.rpartition(".")
        return self.values.get(block, self.values)[name]

    def fill(self, path: str, value: Any) -> None:
        block, _, name = path.rpartition(".")
        if self.get(path) is None:
            self.values.get(block, self.values)[name] = value


def resolve_fields(training: "Training", world_size: int, defaults: Defaults) -> tuple[dict[str, Any], int | None]:
    """Return the fields with the missing values filled in, and the default batch size if it applies."""
    settings = training.deepspeed_config().settings
    fields = _Fields(training)
    fields.values["precision"] = _resolve_precision(training.precision, settings)
    for path, _, value in _list_shared_settings(settings):
        fields.fill(path, value)
    if settings.train_batch_size is not None:
        _split_batch(fields, max(1, settings.train_batch_size // world_size), defaults["microBatchSize"])

    batch_size = None
    has_batch = fields.get("microBatchSize") or fields.get("accumulation.steps")
    if defaults[BATCH_SIZE] and not has_batch and training.accumulation.mode is AccumulationMode.FIXED:
        batch_size = defaults[BATCH_SIZE]
        _split_batch(fields, -(-batch_size // world_size), defaults["microBatchSize"])
    for path, value in defaults.items():
        if path != BATCH_SIZE and fields.get(_ALTERNATIVES.get(path, path)) is None:
            fields.fill(path, value)
    return fields.values, batch_size


def _list_shared_settings(settings: Settings) -> list[tuple[str, str, Any]]:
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


def find_deepspeed_error(training: "Training", world_size: int) -> str | None:
    """Return one message that lists every problem of the job's DeepSpeed configuration, or None if there is none."""
    if training.deepspeed is None:
        return None
    resolved = training.resolve(world_size)
    problems = [
        *training.deepspeed.parsed.errors,
        *_find_two_values(training, resolved),
        *_find_batch_conflicts(resolved, world_size),
        *_find_precision_conflicts(resolved),
        *_find_zero_conflicts(resolved, world_size),
    ]
    optimizer = training.deepspeed.parsed.settings.optimizer
    if optimizer.type == "Adam" and not optimizer.params.adam_w_mode and resolved.weight_decay:
        problems.append("optimizer.params.adam_w_mode is false, which is not supported with weight decay (remove it)")
    scheduler = training.deepspeed.parsed.settings.scheduler
    if training.learning_rate.warmup_ratio is not None and scheduler.params.warmup_num_steps is not None:
        problems.append('scheduler.params.warmup_num_steps conflicts with learningRate.warmupRatio (set it to "auto")')
    return "; ".join(problems) or None


def _find_two_values(training: "Training", resolved: "Training") -> Iterator[str]:
    fields = _Fields(training)
    for path, key, value in _list_shared_settings(training.deepspeed_config().settings):
        if value is not None and fields.get(path) not in (None, value):
            yield f"{key} is {value}, but training.{path} is {fields.get(path)} (remove one of them)"
    if training.precision not in (Precision.AUTO, resolved.precision):
        key = f"{resolved.precision}.enabled"
        yield f"{key} is true, but training.precision is {training.precision} (remove one of them)"


def _split_batch(fields: _Fields, rank_samples: int, default_size: int) -> None:
    """Derive a missing micro-batch size or number of micro-steps from a rank's samples per step, like DeepSpeed."""
    micro_steps = fields.get("accumulation.steps")
    if micro_steps is None and rank_samples % default_size == 0:
        fields.fill("microBatchSize", default_size)
    fields.fill("microBatchSize", max(1, rank_samples // (micro_steps or 1)))
    size = fields.get("microBatchSize")
    if size == "Auto":  # With an automatic size, accumulation.steps counts samples.
        size = 1
    fields.fill("accumulation.steps", max(1, rank_samples // size))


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


def _find_batch_conflicts(training: "Training", world_size: int) -> Iterator[str]:
    total = training.deepspeed_config().settings.train_batch_size
    size = training.get_micro_batch_size()
    micro_steps = training.get_micro_steps()
    if total is not None and total != size * micro_steps * world_size:
        yield (
            f"train_batch_size is {total}, but {size} samples x {micro_steps} micro-steps x {world_size} ranks is"
            f' {size * micro_steps * world_size} (change one of them, or write "auto")'
        )
    if training.rank_weights is not None and size == 1:
        yield "training.rankWeights requires a microBatchSize above 1 (raise it, or remove rankWeights)"
    has_one_micro_step = micro_steps == 1 and training.accumulation.mode is AccumulationMode.FIXED
    if training.micro_batch_size == "Auto" and has_one_micro_step:
        yield (
            "training.microBatchSize Auto requires accumulation.steps above 1 (set it to the samples per rank and step)"
        )


def _find_precision_conflicts(training: "Training") -> Iterator[str]:
    settings = training.deepspeed_config().settings
    precision = training.precision
    if settings.fp16.enabled and (settings.bf16.enabled or settings.fp8.enabled):
        yield "fp16.enabled cannot be combined with bf16.enabled or fp8.enabled (disable one of them)"
    if settings.fp16.enabled is False and precision is Precision.FP16:
        yield 'fp16.enabled is false, but training.precision is fp16 (write "auto")'
    if settings.bf16.enabled is False and precision in (Precision.BF16, Precision.FP8):
        yield f'bf16.enabled is false, but the precision {precision} needs it (write "auto")'
    if training.linear_precision.bf16 and precision is not Precision.FP8:
        yield "training.linearPrecision.bf16 requires precision fp8 (set that, or remove the list)"


def _find_zero_conflicts(training: "Training", world_size: int) -> Iterator[str]:
    zero = training.zero()
    if training.expert_parallel > 1 and zero.stage != 3:
        yield f"zero_optimization.stage is {zero.stage}, but training.expertParallel needs stage 3 (change one of them)"
    if (group := zero.zero_hpz_partition_size) > 1:
        key = f"zero_optimization.zero_hpz_partition_size is {group}"
        if training.expert_parallel > 1:
            yield f"{key}, which DeepSpeed cannot combine with training.expertParallel (remove one of them)"
        if world_size % group:
            yield f"{key}, which does not divide the {world_size} ranks (set it to ranksPerNode)"
