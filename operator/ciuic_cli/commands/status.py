"""The `status` and `history` subcommands."""

import time
from datetime import UTC, datetime
from typing import Annotated

import typer
from rich.live import Live
from rich.text import Text

from ciuic_api.status.job import State
from ciuic_cli.client import kube
from ciuic_cli.client.job_summary import (
    Snapshot,
    snapshot,
)
from ciuic_cli.client.kube import Cluster
from ciuic_cli.common.console import out, print_hint
from ciuic_cli.common.errors import CliError, Unreachable
from ciuic_cli.views.history import history_view
from ciuic_cli.views.status import job_line, job_list, job_view

from .options import Context, JobName, Kubeconfig, Namespace

POLL_SECONDS = 1.0


def show_status(
    name: Annotated[
        str | None, typer.Argument(help="Name of the job (default: list all jobs in the namespace).")
    ] = None,
    watch: Annotated[bool, typer.Option("--watch", "-w", help="Show changes until the job finishes.")] = False,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """Show a job's state, progress, pods, checkpoints and last failure."""
    cluster = kube.connect(kubeconfig, context, namespace)
    if name is None:
        if watch:
            raise CliError("--watch needs a job name; to watch all jobs, run `kubectl get dsj --watch`")
        _list_jobs(cluster)
        return
    job = cluster.get_summary(name)
    if watch:
        job = _watch_live(cluster, name, job) if out.is_terminal else _watch_lines(cluster, name, job)
        raise typer.Exit(int(job.state == State.FAILED))
    out.print(job_view(job, datetime.now(UTC), cluster.options), crop=False)


def show_history(
    name: JobName, namespace: Namespace = None, context: Context = None, kubeconfig: Kubeconfig = None
) -> None:
    """Show a job's recent failures, recovery times and lost steps."""
    cluster = kube.connect(kubeconfig, context, namespace)
    out.print(history_view(cluster.job(name)), crop=False)


def _list_jobs(cluster: Cluster) -> None:
    jobs = [snapshot(job, []) for job in cluster.jobs()]
    if not jobs:
        out.print(f"No jobs found in namespace {cluster.namespace}.")
        return
    out.print(job_list(jobs, datetime.now(UTC)))


def _watch_live(cluster: Cluster, name: str, job: Snapshot) -> Snapshot:
    """Redraw the job's status until it finishes, and return its final summary. API server outages are retried."""
    first = job_view(job, datetime.now(UTC), cluster.options, cropped=True)
    try:
        with Live(first, console=out, auto_refresh=False, vertical_overflow="crop", transient=True) as live:
            while not job.over:
                time.sleep(POLL_SECONDS)
                try:
                    job = cluster.get_summary(name)
                except Unreachable as error:
                    live.console.print(Text(f"{error}; retrying", style="dim"), soft_wrap=True)
                    continue
                live.update(job_view(job, datetime.now(UTC), cluster.options, cropped=True), refresh=True)
    finally:  # Leave the uncropped view on the screen, even after Ctrl-C.
        out.print(job_view(job, datetime.now(UTC), cluster.options), crop=False)
    return job


def _watch_lines(cluster: Cluster, name: str, job: Snapshot) -> Snapshot:
    """Print one line per status change until the job finishes, and return its final summary."""
    previous = ""
    while True:
        line = job_line(job)
        if line != previous:
            print(f"{datetime.now():%H:%M:%S}  {line}", flush=True)
            previous = line
        if job.over:
            return job
        time.sleep(POLL_SECONDS)
        try:
            job = cluster.get_summary(name)
        except Unreachable as error:
            print_hint(f"{error}; retrying")
