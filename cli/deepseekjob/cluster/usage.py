"""The usage of a job's ranks and GPUs. `status --usage -o json` prints the same fields in camel case."""

from typing import NamedTuple

import msgspec

from ciuic_api.gpu_readings import summarize_gpus
from ciuic_api.records import PodRow, RankRow, RankTable
from ciuic_api.wire.messages import GpuUsage

from .job_summary import JobSummary
from .kube import Json

MIN_IDLE_SECONDS = 10
MIN_IDLE_STEPS = 3


class RankUsage(NamedTuple):
    pod: PodRow
    row: RankRow

    def serialize(self) -> Json:
        place = {"pod": self.pod.name, "node": self.pod.node, "heartbeat_age_seconds": self.pod.heartbeat_age_seconds}
        return place | msgspec.structs.asdict(self.row)


class JobUsage(msgspec.Struct, frozen=True, kw_only=True):
    namespace: str
    name: str
    state: str
    ranks: int
    tokens_per_second: int | None
    max_stalled_seconds: int | None
    gpus: int
    gpu: dict[str, float]
    """See `summarize_gpus`."""


def list_rank_usage(table: RankTable | None) -> list[RankUsage]:
    if table is None:
        return []
    return [RankUsage(pod, row) for pod in table.pods for row in pod.ranks]


def summarize_usage(job: JobSummary, table: RankTable | None) -> JobUsage:
    """Aggregate the usage of a job's ranks. Values that no rank reports are None or left out."""
    ranks = [rank.row for rank in list_rank_usage(table)]
    gpus = [rank.gpu for rank in ranks if rank.gpu != GpuUsage()]
    return JobUsage(
        namespace=job.namespace,
        name=job.name,
        state=job.state,
        ranks=len(ranks),
        tokens_per_second=job.tokens_per_second,
        max_stalled_seconds=max((rank.stalled_seconds for rank in ranks if rank.exit_code is None), default=None),
        gpus=len(gpus),
        gpu=summarize_gpus(gpus),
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
    if idle_seconds < max(MIN_IDLE_SECONDS, MIN_IDLE_STEPS * step_seconds):
        return None
    return idle_seconds
