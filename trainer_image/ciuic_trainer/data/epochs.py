"""Converts a training length in epochs to optimizer steps."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from fractions import Fraction
from typing import Self

from ciuic_api.plurals import format_count
from ciuic_api.training.accumulation import compute_micro_steps
from ciuic_api.training.defaults import SOURCE_WEIGHT, Defaults, fit_batch_size
from ciuic_api.training.spec import Training

from .dataset import Split, TokenFiles, TokenSplit


@dataclass(frozen=True)
class Epoch:
    """One pass over the training data."""

    samples: int
    has_records: bool
    """If true, a step never spans two epochs, as in TRL, so the last step of each may be short. Text is an endless
    stream."""

    @classmethod
    def from_split(cls, split: TokenSplit, training: Training) -> Self:
        sources = zip(split.sizes, training.data.weights(), strict=True)
        return cls(sum(sum(sizes) for sizes, weight in sources if weight), has_records=bool(split.records))

    def describe(self, batch_size: int) -> str:
        unit = "records" if self.has_records else "samples"
        steps = math.ceil(self.samples / batch_size)
        return f"data: {unit} per epoch: {self.samples:,}, per step: {batch_size:,}; steps per epoch: {steps:,}"

    def limit_samples(self, samples: int, trained_samples: int) -> int:
        """Return how many of the `samples` that follow `trained_samples` one step may use."""
        if self.has_records:
            return min(samples, self.samples - trained_samples % self.samples)
        return samples

    def crosses_interval(self, every_epochs: float, trained_samples: int, step_samples: int) -> bool:
        """Return whether the last step, which had `step_samples` samples, reached a multiple of `every_epochs`."""
        interval = Fraction(str(every_epochs)) * self.samples
        return trained_samples // interval > (trained_samples - step_samples) // interval


def choose_weights(split: TokenSplit, training: Training, defaults: Defaults) -> tuple[int, ...]:
    """Return the weight of each source. If the job gives none, the defaults of its run decide."""
    has_weights = any(source.weight is not None for source in training.data.all_sources())
    if has_weights or not split.records or len(split.sizes) == 1:
        return training.data.weights()
    return tuple(defaults[SOURCE_WEIGHT] or sum(sizes) for sizes in split.sizes)


def describe_held_out(sources: Sequence[TokenFiles]) -> str:
    """Return the end of a sentence that says how much of the data is never trained on, or an empty string."""
    shards = [shard for files in sources for shard in files.manifest.shards if shard.split is Split.HELD_OUT]
    if not shards:
        return ""
    records = sum(shard.records for shard in shards)
    amount = (
        format_count(records, "record") if records else format_count(sum(shard.tokens for shard in shards), "token")
    )
    return f"; held out and never learned: {amount} (see training.data.heldOutEvery)"


def choose_defaults(training: Training, sources: Sequence[TokenFiles], world_size: int) -> Defaults:
    """Return the defaults of a new run, with a batch size that suits the amount of data."""
    defaults = training.get_defaults()
    length = training.sequence_length if isinstance(training.sequence_length, int) else defaults["sequenceLength"]
    samples = 0
    for files, weight in zip(sources, training.data.weights(), strict=True):
        for shard in files.manifest.shards:
            if weight and shard.split == Split.TRAIN:
                samples += shard.records or shard.tokens // length
    return fit_batch_size(defaults, samples, world_size)


def count_total_steps(
    training: Training, epoch: Epoch, *, micro_step_samples: int, completed_steps: int, trained_samples: int
) -> int:
    """Return the step at which training ends: `training.steps`, or the first step that completes `training.epochs`.

    The result is the same at every step of a run, unless the batch size or the number of epochs is changed.
    """
    if training.epochs is None:
        return training.get_steps()
    # In floating point, 1.1 epochs of 100 samples would need 111 samples.
    total_samples = math.ceil(Fraction(str(training.epochs)) * epoch.samples)
    step = completed_steps
    accumulation = training.accumulation
    while trained_samples < total_samples:
        micro_steps = compute_micro_steps(training.get_micro_steps(), accumulation, step)
        batch_size = training.limit_batch(micro_step_samples * micro_steps)
        stage_ends = [stage.from_step - step for stage in accumulation.stages if stage.from_step > step]
        remaining = epoch.limit_samples(total_samples - trained_samples, trained_samples)
        count = min([-(-remaining // batch_size), *stage_ends])
        step += count
        trained_samples += epoch.limit_samples(count * batch_size, trained_samples)
    return step


def describe_settings(training: Training, batch_size: int) -> str:
    """Summarize the resolved settings of a run whose number of steps is known."""
    rate = training.learning_rate
    parts: list[str] = [training.kind]
    if training.lora is not None:
        parts = [f"{'QLoRA' if training.lora.quantize else 'LoRA'} of rank {training.lora.get_rank()}"]
    if training.epochs is not None:
        parts.append(f"epochs {training.epochs:g}")
    parts.append(f"batch size {batch_size}, sequence length {training.get_sequence_length()}")
    parts.append(f"learning rate {rate.peak:g} ({rate.schedule}), warmup steps {rate.warmup_steps}")
    return ", ".join(parts)


def describe_short_run(training: Training) -> str | None:
    """Return a warning if training ends before the warmup does."""
    steps = training.get_steps()
    warmup = training.learning_rate.warmup_steps or 0
    if training.deepspeed_config().settings.scheduler.type is not None:
        warmup = max(2, warmup) + 1  # DeepSpeed's schedulers start late, with two steps at the lowest rate.
    if steps >= warmup:
        return None
    return (
        f"Training ends at step {steps:,}, but the warmup takes {warmup:,} steps, so the model may learn little. Lower"
        " learningRate.warmupSteps or the batch size, or raise epochs."
    )
