"""`training.accumulation`: how many micro-steps an optimizer step has, and what that does to the learning rate. Pure.

Read by the trainer before every step, by `kubectl deepseek lr`, and by the CRD.
"""

import enum
import math
from typing import Annotated

from pydantic import ConfigDict, Field

from ciuic_api.schema import Schema, bounded, cel, rules


class AccumulationMode(enum.StrEnum):
    FIXED = "Fixed"
    BY_STEP = "ByStep"
    DYNAMIC = "Dynamic"


class RateScaling(enum.StrEnum):
    NONE = "None"
    SQUARE_ROOT = "SquareRoot"
    LINEAR = "Linear"


class Stage(Schema):
    """From some step on, another number of micro-steps."""

    from_step: Annotated[
        int, bounded("training.accumulation.stages[].fromStep", 1, 10**9, "before it gradientAccumulation holds")
    ]
    """Completed optimizer steps from which on the stage holds."""
    factor: Annotated[float, bounded("training.accumulation.stages[].factor", 0.001, 1000, "2 doubles it")]
    """Micro-steps are gradientAccumulation times this, rounded down, and at least 1."""


USUAL_BY_STEP = 8
"""Micro-steps before the first stage, where gradientAccumulation does not say."""
_STAGES = (Stage(from_step=1000, factor=1.5), Stage(from_step=5000, factor=2.0))
_USUAL_STAGES = " && ".join(
    f"self.stages.map(stage, stage.{name}) == {[getattr(stage, field) for stage in _STAGES]}"
    for name, field in (("fromStep", "from_step"), ("factor", "factor"))
)

Query = Annotated[str, Field(min_length=1, max_length=1024)]


class LoadQueries(Schema):
    """Asked for by rank 0, every few seconds. Each has one number as its answer."""

    url: Annotated[
        str,
        Field(
            max_length=1024,
            json_schema_extra=rules(
                cel(
                    "self.startsWith('http://') || self.startsWith('https://')",
                    "training.accumulation.prometheus.url must begin with http:// or https://; write for example"
                    " http://prometheus.monitoring:9090",
                )
            ),
        ),
    ]
    """Of a Prometheus server that the pods reach."""
    utilization: Query
    """Percent of the time that the job's GPUs compute, for example `avg(DCGM_FI_DEV_GPU_UTIL{pod=~"myjob-.*"})`."""
    free_memory: Query
    """Percent of the GPU memory that is free where it is least."""


class Accumulation(Schema):
    """How gradientAccumulation changes as the training goes on."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            cel(
                "!has(self.stages) || self.stages.map(stage, stage.fromStep).isSorted()",
                "training.accumulation.stages must stand in the order of fromStep; sort them",
            ),
            cel(
                f"!has(self.stages) || self.mode == 'ByStep' || ({_USUAL_STAGES})",
                "training.accumulation.stages has no effect without mode ByStep; set it, or remove the stages",
            ),
            cel(
                "has(self.prometheus) == (self.mode == 'Dynamic')",
                "training.accumulation.prometheus and mode Dynamic need each other; add or remove one",
            ),
        )
    )

    mode: AccumulationMode = AccumulationMode.FIXED
    """`Fixed`: gradientAccumulation at every step. `ByStep`: it is the base that the stages multiply. `Dynamic`:
    it doubles, up to fourfold, when the GPUs computed less than 60 percent of the time in three steps on end and 20 percent of
    their memory is free; it halves when less than 5 percent is free, but never drops below gradientAccumulation."""
    stages: Annotated[tuple[Stage, ...], Field(max_length=16)] = _STAGES
    """For ByStep."""
    prometheus: LoadQueries | None = None
    """For Dynamic."""
    rate_scaling: RateScaling = RateScaling.NONE
    """What is done to the learning rate when a step has f times as many micro-steps as gradientAccumulation says: `Linear`
    multiplies it by f, `SquareRoot` by its root, which suits AdamW."""


def micro_steps(base: int, accumulation: Accumulation, completed: int, by_load: float = 1.0) -> int:
    """Of the optimizer step that follows `completed` others. `by_load`: what the load has made of it, for Dynamic."""
    factor = by_load if accumulation.mode is AccumulationMode.DYNAMIC else 1.0
    if accumulation.mode is AccumulationMode.BY_STEP:
        for stage in accumulation.stages:
            if stage.from_step <= completed:
                factor = stage.factor
    return max(1, int(base * factor + 1e-9))  # 25 times 1.16 is a little less than 29 to a computer


def rate_factor(base: int, accumulation: Accumulation, count: int) -> float:
    """On the learning rate of a step of `count` micro-steps."""
    match accumulation.rate_scaling:
        case RateScaling.NONE:
            return 1.0
        case RateScaling.SQUARE_ROOT:
            return math.sqrt(count / base)
        case RateScaling.LINEAR:
            return count / base
