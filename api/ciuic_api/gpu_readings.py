"""Describes each numeric reading of a GPU once, for the history, the metrics and the explanation of a straggler.

Every layer between the driver and these uses passes `GpuUsage` on as a whole.
"Add a GPU reading" in CONTRIBUTING.md lists the steps.
"""

import enum
import statistics
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from ciuic_api.wire.messages import GpuUsage


class Statistic(enum.StrEnum):
    """A way to summarize a reading over the GPUs of a job."""

    MEAN = "mean"
    MIN = "min"
    MAX = "max"
    TOTAL = "total"

    @property
    def is_extreme(self) -> bool:
        return self in (self.MIN, self.MAX)


_FUNCTIONS: dict[Statistic, Callable[[Sequence[int]], float]] = {
    Statistic.MEAN: statistics.fmean,
    Statistic.MIN: min,
    Statistic.MAX: max,
    Statistic.TOTAL: sum,
}


@dataclass(frozen=True, kw_only=True)
class Reading:
    field: str
    """The field of `GpuUsage`."""
    noun: str
    statistics: tuple[Statistic, ...] = ()
    """The summaries that the history keeps and the operator exports. A reading with a minimum is ranked from the
    lowest."""
    metric: str = ""
    """The name in Prometheus, which has base units. A ratio is the reading divided by 100."""
    resolution: int = 0
    """The table of ranks rounds the reading down to a multiple of this, since noise does not compress. 0 leaves it
    out."""
    speed_unit: str = ""
    """Follows the value in the explanation of a straggler, if the reading can explain one."""

    def list_values(self, gpus: Iterable[GpuUsage]) -> list[int]:
        """Return the values of the GPUs that provide this reading."""
        return [value for gpu in gpus if (value := getattr(gpu, self.field)) is not None]

    def name_summary(self, statistic: Statistic) -> str:
        return f"{statistic}_{self.field}"


READINGS = (
    Reading(
        field="busy_percent",
        noun="utilization",
        statistics=(Statistic.MEAN, Statistic.MIN),
        metric="utilization_ratio",
        resolution=1,
        speed_unit="% utilization",
    ),
    Reading(
        field="used_bytes",
        noun="memory usage",
        statistics=(Statistic.TOTAL, Statistic.MAX),
        metric="memory_used_bytes",
        resolution=64 * 2**20,
    ),
    Reading(
        field="total_bytes",
        noun="memory capacity",
        statistics=(Statistic.TOTAL,),
        metric="memory_capacity_bytes",
        resolution=1,
    ),
    Reading(
        field="temperature_celsius",
        noun="temperature",
        statistics=(Statistic.MAX,),
        metric="temperature_celsius",
        resolution=1,
        speed_unit=" °C",
    ),
    Reading(
        field="power_watts",
        noun="power draw",
        statistics=(Statistic.TOTAL,),
        metric="power_watts",
        speed_unit=" W",
    ),
    Reading(field="clock_mhz", noun="clock", speed_unit=" MHz"),
)


def summarize_gpus(gpus: Sequence[GpuUsage]) -> dict[str, float]:
    """Return each summary that the GPUs provide, by a name such as `max_temperature_celsius`."""
    summaries = {}
    for reading in READINGS:
        if values := reading.list_values(gpus):
            for statistic in reading.statistics:
                summaries[reading.name_summary(statistic)] = _FUNCTIONS[statistic](values)
    return summaries
