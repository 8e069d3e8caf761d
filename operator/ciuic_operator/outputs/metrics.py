"""This module defines the operator's Prometheus metrics, which are documented in docs/reference/metrics.md.

Per-job series are computed from the job cache at scrape time, so they disappear when the job is deleted.
"""

import logging
from collections import Counter as Tally
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, disable_created_metrics, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from ciuic_api.gpu_readings import READINGS, Statistic, summarize_gpus
from ciuic_api.status.goodput import STAGES
from ciuic_api.status.job import TERMINAL, JobStatus, State
from ciuic_api.verdicts import Verdict
from ciuic_api.wire.messages import Throttle
from ciuic_operator.model.finished_job import FinishedJob
from ciuic_operator.model.status import find_blocking_reason, parse_time
from ciuic_operator.model.world import Agent, Job, get_current_step

log = logging.getLogger(__name__)

RECOVERY_BUCKETS_SECONDS = (0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30, 60, 120, 300, 900, 3600)
ALL_STAGES = "all"
JOB_LABELS = ("namespace", "name")
RESTART_CLASSES = ("software", "hardware", "disruption")
"""These restart classes match the field names in status.restarts."""
STATISTIC_WORDS = {Statistic.MEAN: "Mean", Statistic.MIN: "Lowest", Statistic.MAX: "Highest", Statistic.TOTAL: "Total"}


def _parse_number(text: str | None) -> float | None:
    return float(text) if text is not None else None


def _get_checkpoint_time(status: JobStatus) -> float | None:
    if status.last_committed is None or status.state in (*TERMINAL, State.SUSPENDED):
        return None
    return parse_time(status.last_committed.at).timestamp()


def _get_stored_bytes(status: JobStatus) -> float | None:
    return status.stored.size_bytes if status.stored is not None else None


def _get_slow_rank_ratio(status: JobStatus) -> float | None:
    if status.slow_rank is None or not status.slow_rank.sustained:
        return None
    return status.slow_rank.percent / 100


JobValue = tuple[str, str, Callable[[JobStatus], float | None]]
"""The name and the help text of a metric with one series for each job, and a function that reads its value, if it has
one."""

JOB_GAUGES: tuple[JobValue, ...] = (
    (
        "step",
        "Last completed training step. Decreases when an earlier checkpoint is restored.",
        get_current_step,
    ),
    (
        "attempt",
        "Current attempt number. Increases each time all ranks restart.",
        lambda status: status.attempt,
    ),
    ("loss", "Training loss of a recent step.", lambda status: _parse_number(status.loss)),
    (
        "checkpoint_timestamp_seconds",
        "Unix time at which the newest stored checkpoint was first seen. Absent if the job is finished or suspended.",
        _get_checkpoint_time,
    ),
    (
        "stored_checkpoint_bytes",
        "Total size of the run's committed checkpoints in the store, as the job last saw them.",
        _get_stored_bytes,
    ),
    ("tokens_per_second", "Tokens processed per second by all ranks.", lambda status: status.tokens_per_second),
    (
        "skipped_steps",
        "Number of steps whose optimizer update was skipped.",
        lambda status: status.skipped_steps,
    ),
    (
        "ettr_ratio",
        "Effective training time ratio (ETTR): productive training time divided by elapsed time.",
        lambda status: _parse_number(status.ettr),
    ),
    (
        "ettr_last_hour_ratio",
        "Effective training time ratio (ETTR) over the last hour.",
        lambda status: _parse_number(status.ettr_last_hour),
    ),
    (
        "slow_rank_ratio",
        "Compute time of the straggler divided by the median of the other ranks. Absent if there is no straggler.",
        _get_slow_rank_ratio,
    ),
)
JOB_COUNTERS: tuple[JobValue, ...] = (
    (
        "lost_steps",
        "Number of completed steps that had to be repeated after a restart.",
        lambda status: status.lost_steps,
    ),
    ("rollbacks", "Number of rollbacks to a checkpoint because training diverged.", lambda status: status.rollbacks),
    (
        "false_positive_restarts",
        "Number of restarts of ranks that appeared stalled but were still making progress.",
        lambda status: status.restarts.false_positive,
    ),
)


class _JobSeries(Collector):
    """Exports what the status of each job says."""

    def __init__(self, jobs: Callable[[], Iterable[Job]], finished: Collection[FinishedJob]) -> None:
        self._finished = finished
        self._jobs = jobs

    def collect(self) -> Iterable[Metric]:
        jobs = list(self._jobs())
        try:
            return list(self._build_families(jobs))
        except Exception:  # noqa: BLE001 - omit the jobs that cause the error, and log them below
            return list(self._build_families([job for job in jobs if self._is_exportable(job)]))

    def _is_exportable(self, job: Job) -> bool:
        try:
            list(self._build_families([job]))
        except Exception:
            log.exception("%s/%s: cannot export metrics", job.namespace, job.name)
            return False
        return True

    def _build_families(self, jobs: list[Job]) -> Iterable[Metric]:
        yield from self._build_state_families(jobs)
        for family_type, values in ((GaugeMetricFamily, JOB_GAUGES), (CounterMetricFamily, JOB_COUNTERS)):
            for name, help_text, read in values:
                family = family_type(f"deepseekjob_job_{name}", help_text, labels=JOB_LABELS)
                for job in jobs:
                    if (number := read(job.status)) is not None:
                        family.add_metric([job.namespace, job.name], float(number))
                yield family
        yield from self._build_problem_families(jobs)

    def _build_state_families(self, jobs: list[Job]) -> Iterable[Metric]:
        totals = GaugeMetricFamily("deepseekjob_jobs", "Number of jobs in each state.", labels=["state"])
        tally = Tally(job.status.state for job in jobs)
        tally.update(finished.state for finished in self._finished)
        for state in State:
            totals.add_metric([state], tally[state])
        states = GaugeMetricFamily(
            "deepseekjob_job_state",
            "Set to 1 for the job's current state and reason.",
            labels=(*JOB_LABELS, "state", "reason"),
        )
        for job in jobs:
            states.add_metric([job.namespace, job.name, job.status.state, job.status.reason], 1)
        for finished in self._finished:
            if finished.state is State.FAILED:  # Alerts fire until the job is retried or deleted.
                states.add_metric([finished.namespace, finished.name, finished.state, finished.reason], 1)
        return totals, states

    def _build_problem_families(self, jobs: list[Job]) -> Iterable[Metric]:
        warnings = GaugeMetricFamily(
            "deepseekjob_job_warning", "Set to 1 for each active warning of a job.", labels=(*JOB_LABELS, "reason")
        )
        blocked = GaugeMetricFamily(
            "deepseekjob_job_blocked",
            "Set to 1 for each job that cannot start until someone acts, also while it has released its pods.",
            labels=(*JOB_LABELS, "reason"),
        )
        recovery = GaugeMetricFamily(
            "deepseekjob_job_recovery_seconds",
            "Duration in seconds of each completed stage of the job's latest recovery.",
            labels=(*JOB_LABELS, "stage"),
        )
        restarts = CounterMetricFamily(
            "deepseekjob_job_restarts",
            "Number of restarts of the job, by failure class.",
            labels=(*JOB_LABELS, "class"),
        )
        for job in jobs:
            status = job.status
            if status.state not in (*TERMINAL, State.SUSPENDED):
                for warning in status.warnings:
                    warnings.add_metric([job.namespace, job.name, warning.reason], 1)
            if (reason := find_blocking_reason(status)) is not None:
                blocked.add_metric([job.namespace, job.name, reason], 1)
            if status.last_failure is not None:
                for stage in STAGES:
                    if (milliseconds := getattr(status.last_failure.stages, stage, None)) is not None:
                        recovery.add_metric([job.namespace, job.name, stage], milliseconds / 1000)
            for kind in RESTART_CLASSES:
                restarts.add_metric([job.namespace, job.name, kind], getattr(status.restarts, kind))
        return warnings, blocked, recovery, restarts


class UnmanagedSeries(Collector):
    """Exports the unmanaged jobs from the operator's memory, because their status may be impossible to write."""

    def __init__(self, jobs: Callable[[], Iterable[Job]]) -> None:
        self._jobs = jobs

    def collect(self) -> Iterable[Metric]:
        family = GaugeMetricFamily(
            "deepseekjob_job_unmanaged", "Set to 1 for each job that the operator cannot manage.", labels=JOB_LABELS
        )
        for job in self._jobs():
            family.add_metric([job.namespace, job.name], 1)
        return [family]


@dataclass
class _SingleFamily(Collector):
    family: Metric

    def collect(self) -> Iterable[Metric]:
        return [self.family]


class Metrics:
    """The metrics about the operator itself. The other series are added to `registry` as collectors."""

    def __init__(self) -> None:
        disable_created_metrics()  # type: ignore[no-untyped-call]
        self.registry = CollectorRegistry()
        counter = partial(Counter, registry=self.registry)
        gauge = partial(Gauge, registry=self.registry)
        self._reconciles = counter("deepseekjob_reconciles", "Number of reconciles, by resulting reason.", ["reason"])
        self._errors = counter("deepseekjob_reconcile_errors", "Number of failed reconciles, by error type.", ["kind"])
        self._attempts = counter("deepseekjob_attempts_started", "Number of training attempts started.")
        self._restarts = counter("deepseekjob_restarts", "Number of restarts of all jobs, by failure class.", ["class"])
        self._writes = counter("deepseekjob_status_writes", "Number of successful job status writes.")
        self._conflicts = counter(
            "deepseekjob_status_conflicts", "Number of reconciles retried because the job changed concurrently."
        )
        self._rejections = counter(
            "deepseekjob_agent_rejections", "Number of rejected agent connections and reports, by reason.", ["reason"]
        )
        self._drops = counter(
            "deepseekjob_connections_dropped",
            "Number of connections that were closed because of a limit: connections, memory, rate, size or timeout.",
            ["port", "limit"],
        )
        self._cpu_delays = counter(
            "deepseekjob_cpu_budget_delay_seconds",
            "Total time that reports and reconciles have waited because their namespace was over its limits.",
            ["namespace"],
        )
        self._agents = gauge("deepseekjob_agents_connected", "Number of agents connected to the operator.")
        self._ages = gauge(
            "deepseekjob_watch_age_seconds",
            "Seconds since a Kubernetes watch was last known to be up to date.",
            ["watch"],
        )
        self.leader = gauge("deepseekjob_leader", "Set to 1 while this replica manages jobs, and to 0 on a standby.")
        self.certificate_expiry = gauge(
            "deepseekjob_certificate_expiration_timestamp_seconds",
            "The Unix time at which the certificate of the agent server and the webhook expires. It is 0 on a standby.",
        )
        self.loop_lag = gauge(
            "deepseekjob_event_loop_lag_seconds", "Latest scheduling delay of the operator's event loop in seconds."
        )
        self._alerts = counter(
            "deepseekjob_alerts",
            "Number of alerts by receiver and outcome: sent, dropped, or failed (counted once per delivery attempt).",
            ["receiver", "outcome"],
        )
        self._recoveries = Histogram(
            "deepseekjob_recovery_seconds",
            "Duration in seconds of completed recoveries, by stage. The stage 'all' is the total.",
            ["stage"],
            buckets=RECOVERY_BUCKETS_SECONDS,
            registry=self.registry,
        )
        for kind in RESTART_CLASSES:
            self._restarts.labels(kind)
        for stage in (*STAGES, ALL_STAGES):
            self._recoveries.labels(stage)

    def register_sources(
        self,
        *,
        jobs: Callable[[], Iterable[Job]],
        agents: Callable[[], int],
        ages: Mapping[str, Callable[[], float]],
        finished: Collection[FinishedJob] = (),
    ) -> None:
        """Register the callbacks that supply jobs, agent counts and watch ages at scrape time."""
        self.registry.register(_JobSeries(jobs, finished))
        self._agents.set_function(agents)
        for name, age in ages.items():
            self._ages.labels(name).set_function(age)

    def record_reconcile(self, reason: str) -> None:
        self._reconciles.labels(reason).inc()

    def record_error(self, error: Exception) -> None:
        self._errors.labels(type(error).__name__).inc()

    def record_conflict(self) -> None:
        self._conflicts.inc()

    def record_rejection(self, code: str) -> None:
        self._rejections.labels(code).inc()

    def record_drop(self, port: str, limit: str) -> None:
        self._drops.labels(port, limit).inc()

    def record_cpu_delay(self, namespace: str, seconds: float) -> None:
        self._cpu_delays.labels(namespace).inc(seconds)

    def add_receiver(self, name: str) -> None:
        """Initialize a receiver's alert counters to 0, so that Prometheus detects their first increase."""
        for outcome in ("sent", "failed", "dropped"):
            self._alerts.labels(name, outcome)

    def record_alerts(self, receiver: str, outcome: str, count: int) -> None:
        self._alerts.labels(receiver, outcome).inc(count)

    def record_status_write(self, before: JobStatus, after: JobStatus) -> None:
        self._writes.inc()
        if before.attempt:
            self._attempts.inc(max(0, after.attempt - before.attempt))
        elif after.attempt:  # The first attempt of a job continues the numbers of its run.
            self._attempts.inc()
        for kind in RESTART_CLASSES:
            self._restarts.labels(kind).inc(max(0, getattr(after.restarts, kind) - getattr(before.restarts, kind)))
        self._record_recovery(before, after)

    def _record_recovery(self, before: JobStatus, after: JobStatus) -> None:
        newest = after.last_failure
        if newest is None or newest.stages is None or not newest.recovered:
            return
        if any(entry.attempt == newest.attempt and entry.recovered for entry in before.failure_history):
            return
        seconds = {name: (getattr(newest.stages, name) or 0) / 1000 for name in STAGES}
        for stage, time in {**seconds, ALL_STAGES: sum(seconds.values())}.items():
            self._recoveries.labels(stage).observe(time)

    def render_families(self) -> Iterator[bytes]:
        """Yield the metrics in the Prometheus text format, one family at a time."""
        return (generate_latest(_SingleFamily(family)) for family in self.registry.collect())

    def text(self) -> bytes:
        return b"".join(self.render_families())


class VerdictSeries(Collector):
    def __init__(self, verdicts: Callable[[], Iterable[Verdict]]) -> None:
        self._verdicts = verdicts

    def collect(self) -> Iterable[Metric]:
        family = GaugeMetricFamily(
            "deepseekjob_node_verdict",
            "Set to 1 for each node that a job in the namespace has found faulty, until the verdict expires.",
            labels=("node", "problem", "namespace", "confirmed"),
        )
        for verdict in self._verdicts():
            confirmed = "false" if verdict.confirmed_at is None else "true"
            family.add_metric([verdict.node, verdict.problem, verdict.namespace, confirmed], 1)
        return [family]


class GpuSeries(Collector):
    """Aggregates the fresh reports of pods that run ranks. Spares are omitted, because their GPUs are idle."""

    def __init__(self, jobs: Callable[[], Iterable[Job]], get_agents: Callable[[str], Mapping[str, Agent]]) -> None:
        self._jobs = jobs
        self._get_agents = get_agents

    def collect(self) -> Iterable[Metric]:
        families = {}
        for reading in READINGS:
            for statistic in reading.statistics:
                prefix = f"{statistic}_" if statistic.is_extreme else ""
                text = f"{STATISTIC_WORDS[statistic]} {reading.noun} of the job's GPUs."
                family = GaugeMetricFamily(f"deepseekjob_job_gpu_{prefix}{reading.metric}", text, labels=JOB_LABELS)
                families[reading.name_summary(statistic)] = family
        count = GaugeMetricFamily("deepseekjob_job_gpus", "Number of GPUs that report metrics.", labels=JOB_LABELS)
        throttled = GaugeMetricFamily(
            "deepseekjob_job_gpus_throttled", "Number of throttled GPUs, by reason.", labels=(*JOB_LABELS, "reason")
        )
        for job in self._jobs():
            agents = self._get_agents(job.uid).values()
            gpus = [gpu for agent in agents if agent.fresh and agent.report.ranks for gpu in agent.report.gpus]
            if not gpus:
                continue
            count.add_metric([job.namespace, job.name], len(gpus))
            for name, value in summarize_gpus(gpus).items():
                divisor = 100 if families[name].name.endswith("_ratio") else 1
                families[name].add_metric([job.namespace, job.name], value / divisor)
            reasons = Tally(gpu.throttle for gpu in gpus)
            for reason in Throttle:
                throttled.add_metric([job.namespace, job.name, reason], reasons[reason])
        return [count, throttled, *families.values()]
