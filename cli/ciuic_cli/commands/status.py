"""The `list` and `status` subcommands."""

import time
from contextlib import suppress
from datetime import UTC, datetime
from typing import Annotated

import typer
from rich.console import Group, RenderableType
from rich.live import Live
from rich.text import Text

from ciuic_api.names import ANNOTATION_OWNER
from ciuic_api.status.job import Failure, State
from ciuic_api.stored_status import unpack_status
from ciuic_cli.common.console import out, print_hint, print_line
from ciuic_cli.common.output import OutputFormat, omit_managed_fields, print_data
from ciuic_cli.views.history import render_history
from ciuic_cli.views.status import (
    format_failure_line,
    format_job_line,
    format_restore_line,
    render_job,
    render_job_list,
)
from deepseekjob.cluster.idle_time import find_unusual_idle_seconds
from deepseekjob.cluster.job_summary import JobSummary, get_annotations, summarize_job
from deepseekjob.cluster.kube import Cluster
from deepseekjob.cluster.liveness import OperatorMonitor, warn_unless_operator_runs
from deepseekjob.cluster.records import read_ranks
from deepseekjob.errors import ApiUnreachableError, ClientError

from .options import AllNamespaces, ClusterOptions, JobNames, Output, Selector, describe_scope

POLL_SECONDS = 1.0


def list_jobs(
    names: JobNames = None,
    selector: Selector = "",
    output: Output = OutputFormat.TABLE,
    all_namespaces: AllNamespaces = False,
    *,
    cluster_options: ClusterOptions,
    mine: Annotated[bool, typer.Option("--mine", help="List only the jobs that you have started with run.")] = False,
) -> None:
    cluster = cluster_options.connect()
    jobs = cluster.list_jobs(all_namespaces, selector)
    if mine:
        if (user := cluster.find_user_name()) is None:
            raise ClientError("the API server does not tell your user name, which --mine needs; use --selector instead")
        jobs = [job for job in jobs if get_annotations(job).get(ANNOTATION_OWNER) == user]
    if names:
        jobs = [job for job in jobs if job["metadata"]["name"] in names]
    if not jobs and not all_namespaces and cluster.lacks_namespace():
        raise ClientError(
            f"there is no namespace {cluster.namespace}; `kubectl deepseek list -A` lists the jobs of all namespaces"
        )
    warn_unless_operator_runs(cluster)
    if output is not OutputFormat.TABLE:
        print_data({"apiVersion": "v1", "kind": "List", "items": [omit_managed_fields(job) for job in jobs]}, output)
    elif jobs:
        out.print(render_job_list([summarize_job(job) for job in jobs], datetime.now(UTC), all_namespaces))
    else:
        print_hint(f"No jobs found in {describe_scope(cluster, all_namespaces)}.")
    if missing := set(names or ()) - {job["metadata"]["name"] for job in jobs}:
        scope = describe_scope(cluster, all_namespaces)
        raise ClientError(f"{', '.join(sorted(missing))} was not found in {scope}; omit the names to list all jobs")


def show_status(
    name: Annotated[
        str | None, typer.Argument(help="Name of the job (default: list all jobs in the namespace).")
    ] = None,
    watch: Annotated[bool, typer.Option("--watch", "-w", help="Show changes until the job finishes.")] = False,
    history: Annotated[
        bool, typer.Option("--history", help="Show the failures, recovery times and lost steps.")
    ] = False,
    output: Output = OutputFormat.TABLE,
    all_namespaces: AllNamespaces = False,
    *,
    cluster_options: ClusterOptions,
) -> None:
    if history and (watch or name is None):
        raise ClientError("--history needs a job name, and cannot be combined with --watch")
    if name is not None and all_namespaces:
        raise ClientError("a job name cannot be combined with --all-namespaces; use -n NAMESPACE")
    if watch and output is not OutputFormat.TABLE:
        raise ClientError(f"--watch cannot be combined with -o {output}; remove one of them")
    if name is None:
        if watch:
            raise ClientError("--watch needs a job name; to watch all jobs, run `kubectl deepseek dashboard`")
        list_jobs(output=output, all_namespaces=all_namespaces, cluster_options=cluster_options)
        return
    cluster = cluster_options.connect()
    if history:
        _show_history(cluster, name, output)
    elif output is not OutputFormat.TABLE:
        print_data(omit_managed_fields(cluster.get_job(name)), output)
        warn_unless_operator_runs(cluster)
    else:
        _show_summary(cluster, name, watch=watch)


def _show_summary(cluster: Cluster, name: str, *, watch: bool) -> None:
    job = _read_job(cluster, name)
    if watch:
        watch_job = _watch_live if out.is_terminal else _watch_lines
        raise typer.Exit(int(watch_job(cluster, name, job).state == State.FAILED))
    warn_unless_operator_runs(cluster)
    out.print(render_job(job, datetime.now(UTC), cluster.options), crop=False)


def _show_history(cluster: Cluster, name: str, output: OutputFormat) -> None:
    job = cluster.get_job(name)
    if output is OutputFormat.TABLE:
        out.print(render_history(summarize_job(job)), crop=False)
        return
    status = unpack_status(job.get("status") or {})
    print_data({"restarts": status.get("restarts", {}), "failureHistory": status.get("failureHistory", [])}, output)


def _read_job(cluster: Cluster, name: str) -> JobSummary:
    """Read a job's summary, with the idle time of its ranks if their record can be read."""
    body = cluster.get_job(name)
    job = summarize_job(body, cluster.list_pods(body))
    if job.state == State.RUNNING and job.step:
        with suppress(ClientError):
            return job.model_copy(update={"idle_seconds": find_unusual_idle_seconds(job, read_ranks(cluster, body))})
    return job


def _list_new_failures(job: JobSummary, previous: JobSummary | None) -> list[Failure]:
    """Return the failures since the previous poll. The state may show one so briefly that no poll sees it."""
    known = {(failure.attempt, failure.at) for failure in previous.failure_history} if previous else set()
    return [failure for failure in job.failure_history if (failure.attempt, failure.at) not in known]


def _list_new_restores(job: JobSummary, previous: JobSummary | None) -> list[Failure]:
    """Return the failures after which a checkpoint was restored since the previous poll."""
    if previous is None:
        return []
    known = {(failure.attempt, failure.at) for failure in previous.failure_history if failure.restored}
    return [
        failure for failure in job.failure_history if failure.restored and (failure.attempt, failure.at) not in known
    ]


def _list_recovery_lines(
    job: JobSummary, previous: JobSummary | None, now: datetime, status_line: str = ""
) -> list[str]:
    """Format the new failures and restores in their order, except a failure that `status_line` announces."""
    new_failures = _list_new_failures(job, previous)
    new_restores = _list_new_restores(job, previous)
    lines = []
    for failure in job.failure_history:
        is_announced = failure is job.last_failure and failure.reason == job.reason and failure.cause in status_line
        if failure in new_failures and not (status_line and is_announced):
            lines.append(format_failure_line(job, failure, now))
        if failure in new_restores:
            lines.append(format_restore_line(failure, now))
    return lines


def _watch_live(cluster: Cluster, name: str, job: JobSummary) -> JobSummary:
    """Redraw the job's status until it finishes, and return its final summary. API server outages are retried.

    Each failure and restore is printed above the status, where it stays.
    """
    operator = OperatorMonitor(cluster)

    def render(job: JobSummary, cropped: bool) -> RenderableType:
        view = render_job(job, datetime.now(UTC), cluster.options, cropped=cropped)
        warning = operator.check().warning
        if warning is None:
            return view
        return Group(Text(f"warning: {warning}", style="yellow"), view)

    def print_failures(job: JobSummary, previous: JobSummary | None) -> None:
        for line in _list_recovery_lines(job, previous, datetime.now().astimezone()):
            out.print(Text(line, "yellow"), soft_wrap=True)

    print_failures(job, None)
    first = render(job, cropped=True)
    try:
        with Live(first, console=out, auto_refresh=False, vertical_overflow="crop", transient=True) as live:
            while not job.is_finished:
                time.sleep(POLL_SECONDS)
                previous = job
                try:
                    job = _read_job(cluster, name)
                except ApiUnreachableError as error:
                    live.console.print(Text(f"{error}; retrying", style="dim"), soft_wrap=True)
                    continue
                print_failures(job, previous)
                live.update(render(job, cropped=True), refresh=True)
    finally:  # Leave the uncropped view on the screen, even after Ctrl-C.
        out.print(render(job, cropped=False), crop=False)
    return job


def _watch_lines(cluster: Cluster, name: str, job: JobSummary) -> JobSummary:
    """Print one line per status change and failure until the job finishes, and return its final summary."""
    previous: JobSummary | None = None
    operator = OperatorMonitor(cluster)
    while True:
        operator.report_change()
        now = datetime.now().astimezone()
        line = format_job_line(job)
        has_changed = previous is None or line != format_job_line(previous)
        for recovery_line in _list_recovery_lines(job, previous, now, line if has_changed else ""):
            print_line(recovery_line)
        if has_changed:
            print_line(f"{now:%H:%M:%S}  {line}")
        previous = job
        if job.is_finished:
            return job
        time.sleep(POLL_SECONDS)
        try:
            body = cluster.get_job(name)
            job = summarize_job(body, cluster.list_pods(body))
        except ApiUnreachableError as error:
            print_hint(f"{error}; retrying")
