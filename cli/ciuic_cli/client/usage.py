"""The usage of a job's ranks and GPUs. The JSON form of these structs is the output of `top -o json`."""

from collections.abc import Iterable
from statistics import fmean

import msgspec

from ciuic_api.records import RankTable

from .job_summary import JobSummary

MIN_IDLE_SECONDS = 10
MIN_IDLE_STEPS = 3


class RankUsage(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    rank: int
    pod: str
    node: str | None
    heartbeat_age_seconds: int | None
    phase: str
    step: int
    stalled_seconds: int
    compute_seconds: float | None
    data_seconds: float | None
    is_straggler: bool
    exit_code: int | None
    gpu_busy_percent: int | None
    gpu_used_bytes: int | None
    gpu_total_bytes: int | None
    gpu_temperature_celsius: int | None
    gpu_throttle: str | None


class JobUsage(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    namespace: str
    name: str
    state: str
    ranks: int
    tokens_per_second: int | None
    max_stalled_seconds: int | None
    gpus: int
    gpu_busy_percent: int | None
    min_gpu_busy_percent: int | None
    max_gpu_used_bytes: int | None
    max_gpu_temperature_celsius: int | None


def list_rank_usage(table: RankTable) -> list[RankUsage]:
    return [
        RankUsage(
            pod=pod.name,
            node=pod.node,
            heartbeat_age_seconds=pod.heartbeat_age_seconds,
            **{
                name: value
                for name, value in msgspec.structs.asdict(rank).items()
                if name in RankUsage.__struct_fields__
            },
        )
        for pod in table.pods
        for rank in pod.ranks
    ]


def summarize_usage(job: JobSummary, table: RankTable | None) -> JobUsage:
    """Aggregate the usage of a job's ranks. Values that no rank reports are None."""
    ranks = list_rank_usage(table) if table else []
    busy = _omit_unknown(rank.gpu_busy_percent for rank in ranks)
    return JobUsage(
        namespace=job.namespace,
        name=job.name,
        state=job.state,
        ranks=len(ranks),
        tokens_per_second=job.tokens_per_second,
        max_stalled_seconds=max((rank.stalled_seconds for rank in ranks if rank.exit_code is None), default=None),
        gpus=len(busy),
        gpu_busy_percent=round(fmean(busy)) if busy else None,
        min_gpu_busy_percent=min(busy, default=None),
        max_gpu_used_bytes=max(_omit_unknown(rank.gpu_used_bytes for rank in ranks), default=None),
        max_gpu_temperature_celsius=max(_omit_unknown(rank.gpu_temperature_celsius for rank in ranks), default=None),
    )


def find_unusual_idle_seconds(job: JobSummary, table: RankTable | None) -> int | None:
    """Return the time for which no rank has made progress, or None if it is ordinary or unknown.

    The agents measure this time, so a status that is written late cannot make a healthy job look idle.
    """
    if table is None or table.attempt != job.attempt or not all(pod.ranks for pod in table.pods):
        return None
    ranks = [rank for pod in table.pods for rank in pod.ranks if rank.exit_code is None]
    if not ranks or job.step > max(rank.step for rank in ranks):  # The table is older than the status.
        return None
    step_seconds = (job.eta_seconds or 0) / max((job.total_steps or 0) - job.step, 1)
    idle_seconds = min(rank.stalled_seconds for rank in ranks)
    return idle_seconds if idle_seconds >= max(MIN_IDLE_SECONDS, MIN_IDLE_STEPS * step_seconds) else None


def _omit_unknown(values: Iterable[int | None]) -> list[int]:
    return [value for value in values if value is not None]
