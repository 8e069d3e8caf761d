"""Renders the tables of `status --usage`.

Columns that are empty for every row are omitted, such as those for GPUs in a CPU job.
"""

from collections.abc import Callable, Mapping, Sequence

from rich.table import Table
from rich.text import Text

from ciuic.protocol.units import format_duration
from ciuic_api.gpu_readings import READINGS, Statistic
from ciuic_api.records import PodRow, RankRow
from ciuic_api.wire.messages import GpuUsage
from deepseekjob.cluster.usage import JobUsage, RankUsage

from .tables import create_table

GIB = 2**30
LATE_HEARTBEAT_SECONDS = 5
COLUMN_STYLES = {"NOTE": "yellow"}
COLUMNS = {reading.column: reading for reading in READINGS if reading.column}


def render_job_usage(jobs: Sequence[JobUsage], all_namespaces: bool) -> Table:
    rows = [
        {
            "NAMESPACE": job.namespace if all_namespaces else "",
            "JOB": job.name,
            "STATE": job.state,
            "RANKS": str(job.ranks),
            "TOKENS/S": _format_optional(job.tokens_per_second, "{:,}".format),
            "MAX IDLE": _format_optional(job.max_stalled_seconds, format_duration),
            **_format_gpu_summaries(job.gpu),
        }
        for job in jobs
    ]
    return _render_rows(rows, left_aligned=("NAMESPACE", "JOB", "STATE"))


def _format_gpu_summaries(summaries: Mapping[str, float]) -> dict[str, str]:
    cells = {}
    for reading in COLUMNS.values():
        for statistic in reading.statistics:
            text = reading.format(summaries.get(reading.name_summary(statistic)))
            if statistic.is_extreme:
                cells[f"{statistic.upper()} {reading.column}"] = text
            elif statistic is Statistic.MEAN:
                cells[reading.column] = text
    return cells


def render_rank_usage(ranks: Sequence[RankUsage]) -> Table:
    rows = [
        {
            "RANK": str(rank.rank),
            "NODE": pod.node or "",
            "PHASE": rank.phase,
            "STEP": f"{rank.step:,}",
            "IDLE": format_duration(rank.stalled_seconds),
            "COMPUTE": _format_optional(rank.compute_seconds, "{:.3f}s".format),
            "DATA": _format_optional(rank.data_seconds, "{:.3f}s".format),
            **_format_gpu(rank.gpu),
            "NOTE": _describe_problem(pod, rank),
        }
        for pod, rank in ranks
    ]
    return _render_rows(rows, left_aligned=("NODE", "PHASE", "NOTE"))


def _format_gpu(gpu: GpuUsage) -> dict[str, str]:
    cells = {column: reading.format(getattr(gpu, reading.field)) for column, reading in COLUMNS.items()}
    if gpu.used_bytes is not None and gpu.total_bytes:
        cells["MEMORY"] = f"{gpu.used_bytes / GIB:.1f}/{gpu.total_bytes / GIB:.0f} GiB"
    return cells


def _describe_problem(pod: PodRow, rank: RankRow) -> str:
    if rank.exit_code is not None:
        return f"exited with code {rank.exit_code}"
    if pod.heartbeat_age_seconds is not None and pod.heartbeat_age_seconds > LATE_HEARTBEAT_SECONDS:
        return f"no heartbeat for {format_duration(pod.heartbeat_age_seconds)}"
    if rank.gpu.throttle:
        return f"throttled: {rank.gpu.throttle}"
    return "straggler" if rank.is_straggler else ""


def _format_optional(value: float | None, format_value: Callable[[float], str]) -> str:
    return "" if value is None else format_value(value)


def _render_rows(rows: Sequence[Mapping[str, str]], left_aligned: Sequence[str]) -> Table:
    headings = [heading for heading in rows[0] if any(row[heading] for row in rows)]
    table = create_table(headings, right_aligned={*headings} - {*left_aligned})
    for row in rows:
        table.add_row(*(Text(row[heading], COLUMN_STYLES.get(heading, "")) for heading in headings))
    return table
