"""Finds the settings in a DeepSpeed configuration that contradict each other or the fields of `training`."""

from collections.abc import Iterator

from .accumulation import AccumulationMode
from .deepspeed_config import OffloadDevice, Precision
from .deepspeed_overrides import list_shared_settings
from .spec import Training


def find_deepspeed_error(training: Training, world_size: int) -> str | None:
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


def _find_two_values(training: Training, resolved: Training) -> Iterator[str]:
    fields = training.copy_fields()
    for path, key, value in list_shared_settings(training.deepspeed_config().settings):
        if value is not None and fields.get(path) not in (None, value):
            yield f"{key} is {value}, but training.{path} is {fields.get(path)} (remove one of them)"
    if training.precision not in (Precision.AUTO, resolved.precision):
        key = f"{resolved.precision}.enabled"
        yield f"{key} is true, but training.precision is {training.precision} (remove one of them)"


def _find_batch_conflicts(training: Training, world_size: int) -> Iterator[str]:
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


def _find_precision_conflicts(training: Training) -> Iterator[str]:
    settings = training.deepspeed_config().settings
    precision = training.precision
    if settings.fp16.enabled and (settings.bf16.enabled or settings.fp8.enabled):
        yield "fp16.enabled cannot be combined with bf16.enabled or fp8.enabled (disable one of them)"
    if settings.fp16.enabled is False and precision is Precision.FP16:
        yield 'fp16.enabled is false, but training.precision is fp16 (write "auto")'
    if settings.bf16.enabled is False and precision in (Precision.BF16, Precision.FP8):
        yield f'bf16.enabled is false, but the precision {precision} needs it (write "auto")'
    if training.is_quantized and settings.fp8.enabled:
        yield "fp8.enabled cannot be combined with training.lora.quantize (remove one of them)"
    if training.linear_precision.bf16 and precision is not Precision.FP8:
        yield "training.linearPrecision.bf16 requires precision fp8 (set that, or remove the list)"


def _find_zero_conflicts(training: Training, world_size: int) -> Iterator[str]:
    zero = training.zero()
    if training.is_quantized and zero.offload_param.device is not OffloadDevice.NONE:
        yield "zero_optimization.offload_param cannot be combined with training.lora.quantize (remove one of them)"
    if training.expert_parallel > 1 and zero.stage != 3:
        yield f"zero_optimization.stage is {zero.stage}, but training.expertParallel needs stage 3 (change one of them)"
    if (group := zero.zero_hpz_partition_size) > 1:
        key = f"zero_optimization.zero_hpz_partition_size is {group}"
        if training.expert_parallel > 1:
            yield f"{key}, which DeepSpeed cannot combine with training.expertParallel (remove one of them)"
        if world_size % group:
            yield f"{key}, which does not divide the {world_size} ranks (set it to ranksPerNode)"
