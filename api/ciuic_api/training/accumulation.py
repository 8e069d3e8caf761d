"""Models and formulas for `training.accumulation`, which varies gradient accumulation during training."""

import enum
import math
from typing import Annotated

from pydantic import Field

from ciuic_api.schema import Schema, bounded, cel, checked, with_rules


class AccumulationMode(enum.StrEnum):
    FIXED = "Fixed"
    BY_STEP = "ByStep"
    DYNAMIC = "Dynamic"


class RateScaling(enum.StrEnum):
    DISABLED = "Disabled"
    SQUARE_ROOT = "SquareRoot"
    LINEAR = "Linear"


class Stage(Schema):
    """One stage of a gradient accumulation schedule."""

    from_step: Annotated[int, bounded(1, 10**9)]
    """The number of completed optimizer steps after which this stage applies."""
    factor: Annotated[float, bounded(0.001, 1000)]
    """The multiplier for accumulation.steps in this stage. The result is rounded down and is at least 1."""


DEFAULT_BY_STEP_ACCUMULATION = 8
"""The default for accumulation.steps when the accumulation mode is ByStep."""
_DEFAULT_STAGES = (Stage(from_step=1000, factor=1.5), Stage(from_step=5000, factor=2.0))
_HAS_DEFAULT_STAGES = " && ".join(
    f"self.stages.map(stage, stage.{name}) == {[getattr(stage, field) for stage in _DEFAULT_STAGES]}"
    for name, field in (("fromStep", "from_step"), ("factor", "factor"))
)

Query = Annotated[str, Field(min_length=1, max_length=1024)]


class LoadQueries(Schema):
    """Prometheus queries for the GPU load, which rank 0 runs every few seconds. Each query must return a single
    number."""

    url: Annotated[
        str,
        checked(
            "self.startsWith('http://') || self.startsWith('https://')",
            "training.accumulation.prometheus.url must begin with http:// or https://; for example, use"
            " http://prometheus.monitoring:9090",
            max_length=1024,
        ),
    ]
    """The URL of a Prometheus server that the training pods can reach."""
    utilization: Query
    """A query for the job's GPU utilization in percent, for example
    `avg(DCGM_FI_DEV_GPU_UTIL{exported_pod=~"myjob-.*"})`. If Prometheus scrapes the exporter with `honorLabels`, the
    label is `pod`."""
    free_memory: Query
    """A query for the lowest percentage of free memory among the job's GPUs."""


class Accumulation(Schema):
    """Sets the number of gradient accumulation steps, and how it changes during training."""

    model_config = with_rules(
        cel(
            "!has(self.stages) || self.stages.map(stage, stage.fromStep).isSorted()",
            "training.accumulation.stages must be sorted by fromStep; sort them",
        ),
        cel(
            f"!has(self.stages) || self.mode == 'ByStep' || ({_HAS_DEFAULT_STAGES})",
            "training.accumulation.stages has no effect without mode ByStep; set it, or remove the stages",
        ),
        cel(
            "!has(self.prometheus) || self.mode == 'Dynamic'",
            "training.accumulation.prometheus has no effect without mode Dynamic; set it, or remove prometheus",
        ),
    )

    steps: Annotated[int | None, bounded(1, 65536)] = None
    """The number of micro-steps per optimizer step. With this field, the batch size is steps x microBatchSize x
    ranks. Without it, the mode Fixed uses the default batch size, ByStep uses 8, and Dynamic uses 1."""
    mode: AccumulationMode = AccumulationMode.FIXED
    """`Fixed` always uses accumulation.steps micro-steps. `ByStep` multiplies that number according to `stages`.
    `Dynamic` doubles it, up to 4 times the base, when GPU utilization is below 60% for 3 consecutive steps and 20% of
    GPU memory is free. It halves the number when less than 5% is free, but never below accumulation.steps."""
    stages: Annotated[tuple[Stage, ...], Field(max_length=16)] = _DEFAULT_STAGES
    """The gradient accumulation schedule for the ByStep mode."""
    prometheus: LoadQueries | None = None
    """The Prometheus queries that measure GPU load for the Dynamic mode. By default, the load is read from the NVIDIA
    driver."""
    rate_scaling: RateScaling = RateScaling.DISABLED
    """Scales the learning rate when a step has f times as many micro-steps as accumulation.steps. `Linear` multiplies
    it by f. `SquareRoot` multiplies it by the square root of f, which suits AdamW."""


def compute_micro_steps(base: int, accumulation: Accumulation, completed: int, load_factor: float = 1.0) -> int:
    """Return the number of micro-steps in the optimizer step after `completed` steps. `load_factor` applies only in
    Dynamic mode."""
    factor = load_factor if accumulation.mode is AccumulationMode.DYNAMIC else 1.0
    if accumulation.mode is AccumulationMode.BY_STEP:
        for stage in accumulation.stages:
            if stage.from_step <= completed:
                factor = stage.factor
    return max(1, int(base * factor + 1e-9))  # The epsilon offsets rounding: 25 * 1.16 is just below 29.


def compute_rate_factor(base: int, accumulation: Accumulation, count: int) -> float:
    """Return the learning rate multiplier for an optimizer step that has `count` micro-steps instead of `base`."""
    match accumulation.rate_scaling:
        case RateScaling.DISABLED:
            return 1.0
        case RateScaling.SQUARE_ROOT:
            return math.sqrt(count / base)
        case RateScaling.LINEAR:
            return count / base
