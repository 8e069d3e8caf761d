"""The tables of `status --usage`."""

import enum
import math
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import msgspec
from pydantic.alias_generators import to_camel
from rich.console import Group, RenderableType
from rich.live import Live
from rich.text import Text

from ciuic.protocol.units import format_duration
from ciuic_api.gpu_readings import Statistic
from ciuic_api.status.job import TERMINAL, State
from ciuic_cli.common.console import out, print_hint
from ciuic_cli.common.output import OutputFormat, print_data
from ciuic_cli.views.usage import COLUMNS, render_job_usage, render_rank_usage
from deepseekjob.cluster.job_summary import summarize_job
from deepseekjob.cluster.kube import Cluster, Json
from deepseekjob.cluster.liveness import warn_unless_operator_runs
from deepseekjob.cluster.records import read_ranks
from deepseekjob.cluster.usage import JobUsage, RankUsage, list_rank_usage, summarize_usage
from deepseekjob.errors import ApiUnreachableError, ClientError

from .options import describe_scope

POLL_SECONDS = 5.0
WITHOUT_RANKS = (*TERMINAL, State.SUSPENDED)


SortKey = enum.StrEnum("SortKey", ["IDLE", "COMPUTE", *COLUMNS])  # type: ignore[misc]


def _measure_severity(key: SortKey, rank: RankUsage) -> float:
    """Return a number that is highest for the rank with the worst value in a column."""
    if key.name == "IDLE":
        return rank.row.stalled_seconds
    if key.name == "COMPUTE":
        return rank.row.compute_seconds or 0
    reading = COLUMNS[key.name]
    value: int | None = getattr(rank.row.gpu, reading.field)
    if value is None:
        return -math.inf
    if Statistic.MIN in reading.statistics:  # The lowest value is the worst.
        return -value
    return value


def _convert_keys(value: Any) -> Any:
    """Return JSON data with its keys in camel case, like the output of the other commands."""
    if isinstance(value, dict):
        return {to_camel(key): _convert_keys(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_convert_keys(item) for item in value]
    return value


def show_usage(
    cluster: Cluster,
    name: str | None,
    sort_by: SortKey | None,
    output: OutputFormat,
    *,
    watch: bool,
    all_namespaces: bool,
) -> None:
    """Show the activity and GPU usage of each rank of one job, or without a name of all active jobs."""
    if name is None and sort_by is not None:
        raise ClientError("--sort-by sorts the ranks of one job; add the job's name")

    def read() -> tuple[Any, RenderableType]:
        if name is None:
            return _read_jobs(cluster, all_namespaces)
        return _read_job(cluster, name, sort_by)

    data, view = read()
    warn_unless_operator_runs(cluster)
    if output is not OutputFormat.TABLE:
        print_data(_convert_keys(msgspec.json.decode(msgspec.json.encode(data))), output)
    elif watch:
        _watch(view, lambda: read()[1])
    else:
        out.print(view)


def _read_jobs(cluster: Cluster, all_namespaces: bool) -> tuple[Any, RenderableType]:
    def read_usage(job: Json) -> JobUsage:
        return summarize_usage(summarize_job(job), read_ranks(cluster, job))

    active = [job for job in cluster.list_jobs(all_namespaces) if summarize_job(job).state not in WITHOUT_RANKS]
    with ThreadPoolExecutor(4) as threads:
        jobs = list(threads.map(read_usage, active))
    if not jobs:
        return {"jobs": []}, f"No active jobs found in {describe_scope(cluster, all_namespaces)}."
    return {"jobs": jobs}, render_job_usage(jobs, all_namespaces)


def _read_job(cluster: Cluster, name: str, sort_by: SortKey | None) -> tuple[Any, RenderableType]:
    body = cluster.get_job(name)
    job = summarize_job(body)
    table = None if job.state in WITHOUT_RANKS else read_ranks(cluster, body)
    ranks = list_rank_usage(table)
    if sort_by is not None:
        ranks.sort(key=partial(_measure_severity, sort_by), reverse=True)
    data = {"time": table.time if table else None, "ranks": [rank.serialize() for rank in ranks]}
    if table is None or not ranks:
        return data, f"Job {name} has no running ranks. It is {job.state}: {job.message}"
    details = f"  {job.state}  attempt {table.attempt}  measured {format_duration(time.time() - table.time)} ago"
    header = [Text.assemble((name, "bold"), (details, "dim"))]
    if silent := [pod.name for pod in table.pods if not pod.ranks]:
        header.append(Text(f"No ranks are reported by: {', '.join(silent)}", "yellow"))
    return data, Group(*header, render_rank_usage(ranks))


def _watch(first: RenderableType, render: Callable[[], RenderableType]) -> None:
    """Redraw the view until the user interrupts it. Piped output gets one table after another."""
    with Live(console=out, auto_refresh=False) as live:
        show = partial(live.update, refresh=True) if out.is_terminal else _print_frame
        show(first)
        while True:
            time.sleep(POLL_SECONDS)
            try:
                show(render())
            except ApiUnreachableError as error:
                print_hint(f"{error}; retrying")


def _print_frame(view: RenderableType) -> None:
    out.print(Group(time.strftime("%H:%M:%S"), view, ""))
