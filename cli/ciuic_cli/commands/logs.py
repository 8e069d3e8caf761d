"""The `logs` subcommand, which prints a job's log from its pods and its store."""

import sys
from collections.abc import Callable, Iterable
from dataclasses import replace
from datetime import datetime
from typing import Annotated

import typer
from rich.text import Text

from ciuic_api.plurals import format_count
from ciuic_api.pod_log import LogLine
from ciuic_api.training.spec import TrackerKind
from ciuic_cli.client import kube
from ciuic_cli.client.job_log import JobLog, LogFilter, build_archive_opener, read_archived_log
from ciuic_cli.client.job_summary import JobSummary, summarize_job
from ciuic_cli.client.kube import Cluster, Json
from ciuic_cli.client.location import RunLocation
from ciuic_cli.client.store import locate_run, open_run_store
from ciuic_cli.common.console import err, out, print_line
from ciuic_cli.common.errors import CliError, NotFoundError
from ciuic_store.run_archive import RunArchive

from .options import (
    Context,
    JobName,
    Kubeconfig,
    Namespace,
    RunName,
    StoreEndpoint,
    StorePath,
    StoreSecret,
    build_store_settings,
)

RANK_COLORS = ("cyan", "green", "magenta", "yellow", "blue", "red")
ERASE_LINE = "\r\x1b[2K"


def show_logs(
    name: JobName,
    rank: Annotated[str, typer.Option("--rank", "-r", help="A rank number, 'all' or 'failed'.")] = "0",
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Stream new lines until the job ends.")] = False,
    tail: Annotated[int | None, typer.Option(min=0, help="Number of recent lines to show.")] = None,
    attempt: Annotated[int | None, typer.Option(min=0, help="Show only the lines of this attempt.")] = None,
    timestamps: Annotated[bool, typer.Option("--timestamps", help="Begin each line with its local time.")] = False,
    json: Annotated[bool, typer.Option("--json", help="Print only the records of the tracker JsonStdout.")] = False,
    run: RunName = None,
    store_path: StorePath = None,
    store_secret: StoreSecret = None,
    store_endpoint: StoreEndpoint = None,
    namespace: Namespace = None,
    context: Context = None,
    kubeconfig: Kubeconfig = None,
) -> None:
    """Print the log of one rank, all ranks or the rank that failed last, also after the job was deleted.

    `--rank failed` shows only the attempt that failed, unless you add `--attempt` or `--follow`.
    """
    store = build_store_settings(store_path, store_secret, store_endpoint, run)
    cluster = kube.connect(kubeconfig, context, namespace)
    printer = LinePrinter(timestamps=timestamps, records=json)
    try:
        body = None if store else cluster.get_job(name)
    except NotFoundError:
        body = None
    if body is None:
        location = locate_run(cluster, name, store)
        _print_archived(cluster, name, location, rank, LogFilter(attempt=attempt, records=json), tail, printer)
        return
    job = summarize_job(body, ())
    if json and TrackerKind.JSON_STDOUT not in (body["spec"].get("training") or {}).get("trackers", ()):
        raise CliError(
            f"job {name} prints no JSON records; with the built-in trainer, add JsonStdout to spec.training.trackers"
        )
    if attempt is not None and attempt > job.attempt and not follow:
        raise CliError(f"--attempt is {attempt} but the last attempt of job {name} is {job.attempt}")
    selection = _select_failed(job) if rank == "failed" else parse_rank(rank, name, job.nodes, job.ranks_per_node)
    attempts = [attempt]
    if rank == "failed" and attempt is None and not follow and job.last_failure and job.last_failure.attempt:
        attempts.insert(0, job.last_failure.attempt)  # A pod that failed before its ranks started has no such lines.
    for shown in attempts:
        log = _open_log(cluster, body, replace(selection, attempt=shown, records=json))
        if count := printer.print_lines(log.follow(tail) if follow else log.read(tail)):
            break
    if log.job is None:
        printer.print_message(f"Job {name} was deleted.")
    elif follow:
        printer.print_message(f"Job {name} is {log.job.state} ({log.job.reason}): {log.job.message}")
    elif not count and not any(pod.ready_to_log for pod in log.job.pods):
        state = f"{job.state}, {job.reason}" if job.reason else job.state
        raise CliError(f"job {name} has no log for --rank {rank}; it is {state}: {job.message}")


def follow_job(cluster: Cluster, name: str, on_poll: Callable[[JobSummary], str | None]) -> JobSummary | None:
    """Print the log of rank 0 until the job has finished or was stopped. Returns the job, or None if it was deleted.

    `on_poll` receives the job several times per second until its pods have started, and every few seconds afterward. A
    text that it returns is printed between the lines. Raises CliError.
    """
    printer = LinePrinter()

    def report(job: JobSummary) -> None:
        if text := on_poll(job):
            printer.print_message(text)

    log = _open_log(cluster, cluster.get_job(name), LogFilter.of_rank(0, 1))
    printer.print_lines(log.follow(on_poll=report))
    return log.job


def _open_log(cluster: Cluster, job: Json, selection: LogFilter) -> JobLog:
    return JobLog(cluster, job, selection, build_archive_opener(cluster, RunLocation.from_job(job)))


def _print_archived(
    cluster: Cluster,
    name: str,
    location: RunLocation,
    rank: str,
    filters: LogFilter,
    tail: int | None,
    printer: "LinePrinter",
) -> None:
    with open_run_store(cluster, location) as store:
        archive = RunArchive(store, location.prefix)
        summary = archive.read_summary()
        if summary is None:
            raise NotFoundError(
                f"there is no DeepSeekJob {name} in namespace {cluster.namespace}, and no log in {location.uri};"
                " `kubectl deepseek list -A` lists the jobs of all namespaces"
            )
        if rank == "failed":
            raise CliError(f"the store does not record which rank of job {name} has failed; use --rank all")
        if filters.attempt is not None and filters.attempt > summary.attempt:
            raise CliError(f"--attempt is {filters.attempt} but the last attempt of job {name} is {summary.attempt}")
        selection = parse_rank(rank, name, summary.nodes, summary.ranks_per_node)
        result = summary.final_state or "unknown"
        printer.print_message(f"Reading {location.uri}. The job's last known result: {result}.")
        selection = replace(selection, attempt=filters.attempt, records=filters.records)
        printer.print_lines(read_archived_log(archive, selection, tail))


def parse_rank(rank: str, name: str, nodes: int, ranks_per_node: int) -> LogFilter:
    """Parse the `--rank` option of the job `name` if it is a rank number or `all`. Raises CliError."""
    if rank == "all":
        return LogFilter()
    if not rank.isdecimal():
        raise CliError(f"--rank is {rank!r}; use a number, all or failed")
    number, world = int(rank), nodes * ranks_per_node
    if number >= world:
        valid = "0" if world == 1 else f"0 to {world - 1}"
        raise CliError(
            f"--rank is {number} but job {name} has {format_count(world, 'rank')}; use {valid}, all or failed"
        )
    return LogFilter.of_rank(number, ranks_per_node)


def _select_failed(job: JobSummary) -> LogFilter:
    """Select the rank or the pod that failed last, and print why it failed."""
    failure = job.last_failure
    if failure is None:
        raise CliError(f"job {job.name} has had no failure; use --rank all")
    selection, note = LogFilter(), f"{failure.reason}: {failure.cause}"
    if failure.rank is not None:
        slot = failure.rank // job.ranks_per_node if failure.slot is None else failure.slot
        selection = LogFilter(slots=frozenset({slot}), ranks=frozenset({failure.rank}), agent=False)
        note = f"rank {failure.rank}, {note}"
    elif failure.slot is not None:
        selection, note = LogFilter(slots=frozenset({failure.slot})), f"pod {failure.slot}, {note}"
    err.print(Text(note, style="yellow"), soft_wrap=True)
    return selection


class LinePrinter:
    """Prints log lines with a boundary before each further attempt. A terminal shows progress bars in place."""

    def __init__(self, *, timestamps: bool = False, records: bool = False) -> None:
        self._timestamps = timestamps
        self._records = records
        self._attempt = 1
        self._bar: LogLine | None = None
        """The unfinished line on which the terminal's cursor is."""

    def print_lines(self, lines: Iterable[LogLine]) -> int:
        """Print lines as they arrive, and return how many of them were not notices."""
        count = 0
        try:
            for line in lines:
                self._print_line(line)
                count += not line.is_notice
        finally:
            self._keep_bar()
        return count

    def print_message(self, text: str) -> None:
        """Print a message that is not part of the log to standard error."""
        self._keep_bar()
        err.print(Text(text, style="dim"), soft_wrap=True)

    def _print_line(self, line: LogLine) -> None:
        if line.is_notice:
            self.print_message(line.text)
            return
        if self._records:
            print_line(line.text)
            return
        if line.attempt is not None and line.attempt > self._attempt:
            self._attempt = line.attempt
            self._keep_bar()
            out.print(Text(f"--- Attempt {line.attempt}, {_format_time(line.time)} ---", style="bold"), soft_wrap=True)
        prefix = f"[pod {line.slot}] " if line.rank is None else f"[rank {line.rank}] "
        stamp = f"{_format_time(line.time)} " if self._timestamps else ""
        if not out.is_terminal:
            print_line(f"{stamp}{prefix}{line.text}")
            return
        if self._bar is not None:
            sys.stdout.write(ERASE_LINE)
        color = "dim" if line.rank is None else RANK_COLORS[line.rank % len(RANK_COLORS)]
        content = Text.from_ansi(line.text, style="dim" if line.text.startswith("{") else "")
        text = Text.assemble((stamp, "dim"), (prefix, color), content)
        self._bar = line if line.is_unfinished else None
        if self._bar is not None:
            text.truncate(out.width - 1, overflow="ellipsis")  # A wrapped line could not be erased.
        out.print(text, soft_wrap=True, end="\n" if self._bar is None else "")

    def _keep_bar(self) -> None:
        if self._bar is not None:
            self._bar = None
            print(flush=True)


def _format_time(seconds: float) -> str:
    return datetime.fromtimestamp(seconds).astimezone().isoformat(timespec="milliseconds")
