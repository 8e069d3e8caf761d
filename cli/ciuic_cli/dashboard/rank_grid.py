"""Classifies the health of each rank, so that the few that need attention stand out."""

import enum
import statistics
from collections import Counter
from collections.abc import Sequence

import msgspec

from ciuic.protocol.records import STOPPED_EXIT_CODE
from ciuic_api.reasons import Reason
from ciuic_api.records import Incident, PodRow, RankRow, RankTable
from ciuic_api.status.job import TERMINAL, State
from ciuic_api.wire.messages import LOADING_PHASES
from deepseekjob.cluster.idle_time import MIN_IDLE_SECONDS, MIN_IDLE_STEPS
from deepseekjob.cluster.job_summary import JobSummary
from deepseekjob.cluster.kube import Json

from .incidents import IncidentState, find_outcome

STRAGGLER_RATIO = 1.3
SILENT_SECONDS = 10
IDLE_GPU_PERCENT = 5
OUTLIER_SHARE = 0.25
"""During a stall, ranks stand out if at most this share of all ranks is in the same condition."""
UNRESOLVED = (IncidentState.STALLED, IncidentState.RECOVERING, IncidentState.FATAL)


class Health(enum.StrEnum):
    SUSPECT = "suspect"
    FAILED = "failed"
    SILENT = "silent"
    OUTLIER = "outlier"
    STALLED = "stalled"
    """The rank makes no progress, and the others have gone on without it."""
    SLOW = "slow"
    WAITING = "waiting"
    STARTING = "starting"
    EXITED = "exited"
    HEALTHY = "healthy"


def build_rank_grid(table: RankTable, job: JobSummary, incidents: Sequence[Incident]) -> Json:
    """Return a cell for every rank of every pod in the table, including ranks that have not started."""
    rows = [row for pod in table.pods for row in pod.ranks]
    compute_seconds = [row.compute_seconds for row in rows if row.compute_seconds]
    median = statistics.median_low(compute_seconds) if len(compute_seconds) > 1 else None
    is_stalled = job.reason == Reason.NO_PROGRESS
    has_logged = bool(job.from_log) and not job.observed_step and job.state == State.RUNNING
    conditions = Counter(map(_get_condition, rows))
    step_seconds = job.goodput.step_milliseconds / 1000 if job.goodput else 0.0
    idle_limit_seconds = max(MIN_IDLE_SECONDS, MIN_IDLE_STEPS * step_seconds)
    highest_step = max((row.step for row in rows), default=0)
    suspect = None
    if incidents and find_outcome(incidents[-1], job) in UNRESOLVED:
        suspect = incidents[-1].rank

    def classify(pod: PodRow, row: RankRow | None, slowdown: float | None) -> Health:
        if row is not None and row.exit_code is not None:
            return Health.EXITED if row.exit_code in (0, STOPPED_EXIT_CODE) else Health.FAILED
        if (pod.heartbeat_age_seconds or 0) >= SILENT_SECONDS:
            return Health.SILENT
        if job.state in (*TERMINAL, State.SUSPENDED):
            return Health.EXITED  # The table was recorded while the ranks were being stopped.
        if row is None:
            return Health.STARTING
        if is_stalled:
            is_rare = conditions[_get_condition(row)] <= OUTLIER_SHARE * len(rows)
            return Health.OUTLIER if is_rare else Health.WAITING
        if row.phase in LOADING_PHASES and not row.step and not has_logged:
            return Health.STARTING
        # Without steps, the time is that since the rank's last output, and many scripts print only from rank 0.
        if row.step and row.stalled_seconds >= idle_limit_seconds:
            return Health.STALLED if highest_step > row.step + 1 else Health.WAITING
        if slowdown is not None and slowdown >= STRAGGLER_RATIO:
            return Health.SLOW
        return Health.HEALTHY

    def build_cell(pod: PodRow, rank: int, row: RankRow | None) -> Json:
        slowdown = None
        if row and row.compute_seconds and median:
            slowdown = row.compute_seconds / median
        health = Health.SUSPECT if rank == suspect else classify(pod, row, slowdown)
        cell: Json = {"rank": rank, "health": health, "slowdown": slowdown}
        if row is not None:
            cell |= msgspec.structs.asdict(row)
            cell |= {f"gpu_{name}": value for name, value in msgspec.to_builtins(cell.pop("gpu")).items()}
        return cell

    pods = []
    for pod in table.pods:
        by_rank = {row.rank: row for row in pod.ranks}
        numbers = range(pod.slot * job.ranks_per_node, (pod.slot + 1) * job.ranks_per_node)
        pods.append(msgspec.structs.asdict(pod) | {"ranks": [build_cell(pod, n, by_rank.get(n)) for n in numbers]})
    return {"time": table.time, "pods": pods}


def _get_condition(row: RankRow) -> tuple[str, bool]:
    """Return what can set a stalled rank apart. Steps cannot, because the ranks of a stall may be one step apart."""
    return row.phase, row.gpu.busy_percent is not None and row.gpu.busy_percent <= IDLE_GPU_PERCENT
