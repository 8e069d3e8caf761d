"""Models for `training.learningRate`, and the learning rate as a pure function of the step and the layer."""

import enum
import itertools
import math
from fractions import Fraction
from typing import Annotated, NamedTuple, Self

from pydantic import Field

from ciuic_api.schema import Schema, bounded, cel, with_rules

MAX_LAYER_GROUPS = 16
"""The maximum number of layer groups with their own learning rate. Each needs 2 parameter groups (with and without
weight decay), and 60 parameter groups double the optimizer step time."""


class Schedule(enum.StrEnum):
    COSINE = "Cosine"
    QUARTER_COSINE = "QuarterCosine"
    RISING_COSINE = "RisingCosine"
    CONSTANT = "Constant"
    LINEAR = "Linear"
    MULTI_STEP = "MultiStep"
    WARMUP_STABLE_DECAY = "WarmupStableDecay"


class DecayShape(enum.StrEnum):
    LINEAR = "Linear"
    COSINE = "Cosine"


class Warmup(enum.StrEnum):
    UNIFORM = "Uniform"
    LAYER_WISE = "LayerWise"


class ReduceOnPlateau(Schema):
    """Reduces the learning rate when the loss plateaus. After every two consecutive windows in which the mean loss
    improves by less than minImprovement, the rate is multiplied by factor. Skipped steps are ignored."""

    window_steps: Annotated[int, bounded(2, 10**9)] = 100
    """The number of optimizer steps over which the loss is averaged for plateau detection."""
    min_improvement: Annotated[float, bounded(0, 1)] = 0.002
    """The minimum relative decrease of the mean loss between two windows that counts as an improvement."""
    factor: Annotated[float, bounded(0.01, 1)] = 0.9
    """The factor by which the learning rate is multiplied at each reduction."""
    floor: Annotated[float, bounded(0, 1)] = 0.1
    """The lower bound for the product of all learning rate reductions."""


class MultiStep(Schema):
    """Configures the MultiStep schedule. The defaults are those of DeepSeek LLM. DeepSeek-V2 used milestones [0.6,
    0.9]."""

    milestones: Annotated[
        tuple[
            Annotated[float, bounded(0, 1)],
            ...,
        ],
        Field(min_length=1, max_length=16),
    ] = (0.8, 0.9)
    """The fractions of all steps after which the learning rate drops."""
    factor: Annotated[float, bounded(0, 1)] = 0.316
    """The factor by which the learning rate is multiplied at each milestone. The rate does not fall below minRatio."""


class Decay(Schema):
    """Configures the final phase of the WarmupStableDecay schedule."""

    fraction: Annotated[float, bounded(0, 1)] = 0.1
    """The fraction of all steps during which the learning rate decays."""
    shape: DecayShape = DecayShape.LINEAR
    """The curve from the peak to minRatio."""


class LearningRate(Schema):
    """The learning rate rises linearly to `peak` during warmup, then follows `schedule` until the last step. After
    warmup, the scheduled rate is at least `peak * minRatio`."""

    model_config = with_rules(
        cel(
            "!has(self.warmupRatio) || !has(self.warmupSteps)",
            "training.learningRate.warmupSteps has no effect when warmupRatio is set; remove one of them",
        ),
        cel(
            "!has(self.multiStep) || has(self.schedule) && self.schedule == 'MultiStep'",
            "training.learningRate.multiStep has no effect without schedule MultiStep; set it, or remove multiStep",
        ),
        cel(
            "!has(self.decay) || has(self.schedule) && self.schedule == 'WarmupStableDecay'",
            "training.learningRate.decay has no effect without schedule WarmupStableDecay; set it, or remove decay",
        ),
    )

    peak: Annotated[float | None, bounded(0, 10)] = None
    """The learning rate at the end of warmup."""
    warmup_steps: Annotated[int | None, bounded(0, 10**9)] = None
    """The number of optimizer steps for learning rate warmup."""
    warmup_ratio: Annotated[float | None, bounded(0, 1)] = None
    """The length of the warmup as a fraction of all steps, rounded up. It is an alternative to warmupSteps."""
    warmup: Warmup = Warmup.UNIFORM
    """`Uniform` warms up all layers for warmupSteps. `LayerWise` warms up layer i (counted from 1) for warmupSteps * i
    / layers steps, so early layers reach the peak first. Each layer's schedule starts when its own warmup ends."""
    schedule: Schedule | None = None
    """The learning rate after warmup as a fraction of peak, where p goes from 0 at the end of warmup to 1 at the last
    step. `Cosine` is (1 + cos(pi p)) / 2. `QuarterCosine` is cos(pi p / 2), which stays high for longer. `RisingCosine`
    is cos(pi (1 - p) / 2), the annealing formula as it is often printed: it stays at minRatio during warmup, then rises
    to the peak at the last step. `Constant` stays at the peak. `Linear` falls evenly to minRatio. `MultiStep` drops at
    the milestones in `multiStep`. `WarmupStableDecay` stays at the peak, then falls to minRatio as set in `decay`."""
    multi_step: MultiStep | None = None
    decay: Decay | None = None
    min_ratio: Annotated[float | None, bounded(0, 1)] = None
    """The minimum scheduled learning rate, as a fraction of peak."""
    reduce_on_plateau: ReduceOnPlateau | None = None

    def get_peak(self) -> float:
        assert self.peak is not None, "the settings are not resolved"
        return self.peak

    def resolve_warmup(self, steps: int) -> Self:
        """Return the settings with `warmup_ratio`, if any, converted to steps for a run of `steps` steps."""
        if self.warmup_ratio is None:
            return self
        return self.model_copy(update={"warmup_steps": math.ceil(Fraction(str(self.warmup_ratio)) * steps)})


class LayerGroup(NamedTuple):
    """An inclusive range of decoder layers, numbered from 1, that share a learning rate."""

    first: int
    last: int


def group_layers(config: LearningRate, layers: int) -> tuple[LayerGroup, ...]:
    """Split the layers into learning rate groups: one for uniform warmup, or up to 16 of similar size for layer-wise
    warmup."""
    count = min(layers, MAX_LAYER_GROUPS) if config.warmup is Warmup.LAYER_WISE else 1
    ends = [layers * number // count for number in range(count + 1)]
    return tuple(LayerGroup(low + 1, high) for low, high in itertools.pairwise(ends))


def compute_warmup_steps(config: LearningRate, group: LayerGroup, layers: int) -> float:
    """Return the number of warmup steps for a layer group, which is proportional to the depth of its last layer."""
    return (config.warmup_steps or 0) * group.last / layers


def compute_learning_rate(config: LearningRate, step: int, steps: int, warmup: float) -> float:
    """Return the learning rate at `step` (from 1 to `steps`) for parameters that warm up for `warmup` steps."""
    assert config.schedule and config.min_ratio is not None, "the settings are not resolved"
    if step <= warmup and config.schedule is not Schedule.RISING_COSINE:
        return config.get_peak() * step / warmup
    progress = min(1.0, max(0.0, step - warmup) / max(1.0, steps - warmup))
    match config.schedule:
        case Schedule.COSINE:
            fraction = (1 + math.cos(math.pi * progress)) / 2
        case Schedule.QUARTER_COSINE:
            fraction = math.cos(math.pi / 2 * progress)
        case Schedule.RISING_COSINE:
            fraction = math.cos(math.pi * (1 - progress) / 2)
        case Schedule.CONSTANT:
            fraction = 1.0
        case Schedule.LINEAR:
            fraction = _interpolate(DecayShape.LINEAR, progress, config.min_ratio)
        case Schedule.MULTI_STEP:
            drops = config.multi_step or MultiStep()
            fraction = drops.factor ** sum(step > round(milestone * steps) for milestone in drops.milestones)
        case Schedule.WARMUP_STABLE_DECAY:
            decay = config.decay or Decay()
            start = max(warmup, steps - round(decay.fraction * steps))
            fraction = _interpolate(decay.shape, (step - start) / max(1.0, steps - start), config.min_ratio)
    return config.get_peak() * max(config.min_ratio, fraction)


def _interpolate(shape: DecayShape, progress: float, final: float) -> float:
    """Return a value that falls from 1 to `final` as `progress` goes from 0 to 1."""
    progress = min(1.0, max(0.0, progress))
    remaining = 1 - progress if shape is DecayShape.LINEAR else (1 + math.cos(math.pi * progress)) / 2
    return final + (1 - final) * remaining
