"""Renders the tables of `top`. Columns that are empty for every row are omitted, such as those for GPUs in a CPU job."""

from collections.abc import Mapping, Sequence

from rich.table import Table
from rich.text import Text

from ciuic.protocol.units import format_duration
from ciuic_cli.client.usage import JobUsage, RankUsage

GIB = 2**30
LATE_HEARTBEAT_SECONDS = 5


def render_job_usage(jobs: Sequence[JobUsage], all_namespaces: bool) -> Table:
    rows = [
        {
            "NAMESPACE": job.namespace if all_namespaces else "",
            "JOB": job.name,
            "STATE": job.state,
            "RANKS": str(job.ranks),
            "TOKENS/S": _format_optional(job.tokens_per_second, "{:,}"),
            "MAX IDLE": "" if job.max_stalled_seconds is None else format_duration(job.max_stalled_seconds),
            "GPU": _format_optional(job.gpu_busy_percent, "{}%"),
            "MIN GPU": _format_optional(job.min_gpu_busy_percent, "{}%"),
            "MAX MEMORY": _format_memory(job.max_gpu_used_bytes, None),
            "MAX TEMP": _format_optional(job.max_gpu_temperature_celsius, "{} C"),
        }
        for job in jobs
    ]
    return _render_rows(rows, left_aligned=("NAMESPACE", "JOB", "STATE"))


def render_rank_usage(ranks: Sequence[RankUsage]) -> Table:
    rows = [
        {
            "RANK": str(rank.rank),
            "NODE": rank.node or "",
            "PHASE": rank.phase,
            "STEP": f"{rank.step:,}",
            "IDLE": format_duration(rank.stalled_seconds),
            "COMPUTE": _format_optional(rank.compute_seconds, "{:.3f}s"),
            "DATA": _format_optional(rank.data_seconds, "{:.3f}s"),
            "GPU": _format_optional(rank.gpu_busy_percent, "{}%"),
            "MEMORY": _format_memory(rank.gpu_used_bytes, rank.gpu_total_bytes),
            "TEMP": _format_optional(rank.gpu_temperature_celsius, "{} C"),
            "NOTE": _describe_problem(rank),
        }
        for rank in ranks
    ]
    return _render_rows(rows, left_aligned=("NODE", "PHASE", "NOTE"))


def _describe_problem(rank: RankUsage) -> str:
    if rank.exit_code is not None:
        return f"exited with code {rank.exit_code}"
    if rank.heartbeat_age_seconds is not None and rank.heartbeat_age_seconds > LATE_HEARTBEAT_SECONDS:
        return f"no heartbeat for {format_duration(rank.heartbeat_age_seconds)}"
    if rank.gpu_throttle:
        return f"throttled: {rank.gpu_throttle}"
    return "straggler" if rank.is_straggler else ""


def _format_optional(value: float | None, template: str) -> str:
    return "" if value is None else template.format(value)


def _format_memory(used_bytes: int | None, total_bytes: int | None) -> str:
    if used_bytes is None:
        return ""
    return f"{used_bytes / GIB:.1f}/{total_bytes / GIB:.0f} GiB" if total_bytes else f"{used_bytes / GIB:.1f} GiB"


def _render_rows(rows: Sequence[Mapping[str, str]], left_aligned: Sequence[str]) -> Table:
    table = Table(box=None, pad_edge=False, header_style="dim")
    headings = [heading for heading in rows[0] if any(row[heading] for row in rows)]
    for heading in headings:
        table.add_column(heading, justify="left" if heading in left_aligned else "right", overflow="fold")
    for row in rows:
        table.add_row(*(Text(row[heading], "yellow" if heading == "NOTE" else "") for heading in headings))
    return table
