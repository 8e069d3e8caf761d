"""Per-job aggregates of the GPU metrics in the agents' heartbeats. The number of series does not grow with a job's size."""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from statistics import fmean

from prometheus_client.core import GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from ciuic_api.wire.messages import Throttle
from ciuic_operator.core.model import Agent, Job

GAUGES: tuple[tuple[str, str, str, Callable[[Sequence[int]], float]], ...] = (
    ("utilization_ratio", "Mean utilization of the job's GPUs.", "busy_percent", lambda values: fmean(values) / 100),
    ("min_utilization_ratio", "Utilization of the least busy GPU.", "busy_percent", lambda values: min(values) / 100),
    ("memory_used_bytes", "Used memory of all of the job's GPUs.", "used_bytes", sum),
    ("max_memory_used_bytes", "Highest memory usage of any GPU.", "used_bytes", max),
    ("memory_capacity_bytes", "Memory capacity of all of the job's GPUs.", "total_bytes", sum),
    ("max_temperature_celsius", "Temperature of the hottest GPU.", "temperature_celsius", max),
    ("power_watts", "Power draw of all of the job's GPUs.", "power_watts", sum),
)
"""Each gauge has a name, a help text, a field of GpuUsage and a function that aggregates that field."""


class GpuSeries(Collector):
    """Aggregates the fresh reports of pods that run ranks. Spares are omitted, because their GPUs are idle."""

    def __init__(self, jobs: Callable[[], Iterable[Job]], get_agents: Callable[[str], Mapping[str, Agent]]) -> None:
        self._jobs = jobs
        self._get_agents = get_agents

    def collect(self) -> Iterable[Metric]:
        labels = ("namespace", "name")
        families = {
            name: GaugeMetricFamily(f"deepseekjob_job_gpu_{name}", text, labels=labels) for name, text, *_ in GAUGES
        }
        count = GaugeMetricFamily("deepseekjob_job_gpus", "Number of GPUs that report metrics.", labels=labels)
        throttled = GaugeMetricFamily(
            "deepseekjob_job_gpus_throttled", "Number of throttled GPUs, by reason.", labels=(*labels, "reason")
        )
        for job in self._jobs():
            agents = self._get_agents(job.uid).values()
            gpus = [gpu for agent in agents if agent.fresh and agent.report.ranks for gpu in agent.report.gpus]
            if not gpus:
                continue
            count.add_metric([job.namespace, job.name], len(gpus))
            for name, _, field, aggregate in GAUGES:
                if values := [value for gpu in gpus if (value := getattr(gpu, field)) is not None]:
                    families[name].add_metric([job.namespace, job.name], aggregate(values))
            reasons = Counter(gpu.throttle for gpu in gpus)
            for reason in Throttle:
                throttled.add_metric([job.namespace, job.name, reason], reasons[reason])
        return [count, throttled, *families.values()]

    def describe(self) -> Iterable[Metric]:
        return []
