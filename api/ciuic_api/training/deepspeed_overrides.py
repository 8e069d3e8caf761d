"""Applies a DeepSpeed configuration to the fields of `training`, and checks that the two are consistent."""

from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from ciuic_api.schema import Schema

from .accumulation import AccumulationMode
from .deepspeed_config import ParsedConfig, Precision, SchedulerType, Settings
from .learning_rate import Schedule

if TYPE_CHECKING:
    from .spec import Training

_CLOSEST_SCHEDULES = {
    None: None,
    SchedulerType.WARMUP: Schedule.CONSTANT,
    SchedulerType.WARMUP_DECAY: Schedule.LINEAR,
    SchedulerType.WARMUP_COSINE: Schedule.COSINE,
}


def compute_overrides(training: "Training", world_size: int) -> dict[str, Any]:
    """Return the new values of the fields that the DeepSpeed configuration replaces."""
    config = training.deepspeed_config()
    settings = config.settings
    optimizer = settings.optimizer.params
    scheduler = settings.scheduler
    beta1, beta2 = optimizer.betas or (None, None)
    micro_batch_size, micro_steps = _resolve_batch(training, config, world_size)
    return _without_none(
        micro_batch_size=micro_batch_size,
        accumulation=_replace(training.accumulation, steps=micro_steps),
        gradient_clipping=settings.gradient_clipping,
        precision=_resolve_precision(training.precision, settings),
        weight_decay=optimizer.weight_decay,
        adam=_replace(training.adam, beta1=beta1, beta2=beta2, epsilon=optimizer.eps),
        learning_rate=_replace(
            training.learning_rate,
            peak=optimizer.lr if scheduler.params.warmup_max_lr is None else scheduler.params.warmup_max_lr,
            warmup_steps=scheduler.params.warmup_num_steps,
            schedule=_CLOSEST_SCHEDULES[scheduler.type],
        ),
    )


def find_deepspeed_error(training: "Training", world_size: int) -> str | None:
    """Return one message that lists every problem of the job's DeepSpeed configuration, or None if there is none."""
    if training.deepspeed is None:
        return None
    resolved = training.resolve(world_size)
    problems = [
        *training.deepspeed.parsed.errors,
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


def _resolve_batch(training: "Training", config: ParsedConfig, world_size: int) -> tuple[int | str, int | None]:
    """Return the micro-batch size and the number of micro-steps.

    Like DeepSpeed, derive a missing one from the total.
    """
    settings = config.settings
    size = settings.train_micro_batch_size_per_gpu or training.micro_batch_size
    micro_steps = settings.gradient_accumulation_steps or training.accumulation.steps
    if settings.train_batch_size is None:
        return size, micro_steps
    samples_per_rank = max(1, settings.train_batch_size // world_size)
    if not isinstance(size, int):  # With an automatic size, accumulation.steps counts samples.
        return size, micro_steps or samples_per_rank
    is_size_fixed = settings.train_micro_batch_size_per_gpu or "train_micro_batch_size_per_gpu" in config.auto_keys
    if micro_steps is None and (is_size_fixed or samples_per_rank % size == 0):
        return size, max(1, samples_per_rank // size)
    if is_size_fixed:
        return size, micro_steps
    return max(1, samples_per_rank // (micro_steps or 1)), micro_steps or 1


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


def _replace(model: Schema, **values: Any) -> Schema:
    return model.model_copy(update=_without_none(**values))


def _without_none(**values: Any) -> dict[str, Any]:
    return {name: value for name, value in values.items() if value is not None}
