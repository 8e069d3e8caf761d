"""The `logs` subcommand, which prints a job's log from its pods and its store."""

import sys
from collections import deque
from collections.abc import Iterable
from datetime import datetime
from typing import Annotated

import typer
from rich.text import Text

from ciuic_api.pod_log import LogLine
from ciuic_api.status.job import State
from ciuic_cli.common.console import err, out, print_line
from ciuic_cli.views.progress import ProgressReporter
from deepseekjob import Job
from deepseekjob.cluster.job_summary import JobSummary
from deepseekjob.errors import NotFoundError

from .options import ClusterOptions, JobName, RunOptions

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
    *,
    run_options: RunOptions,
    cluster_options: ClusterOptions,
) -> None:
    job = Job(cluster_options.connect(), name, run_options.build_settings())
    printer = LinePrinter(timestamps=timestamps, records=json)
    polls = deque[JobSummary](maxlen=1)
    reporter = ProgressReporter(job.format_command("stop"))

    def report(status: JobSummary) -> None:
        text = reporter.describe_changes(status)
        is_news = bool(polls) or status.state == State.RESTARTING
        if text and is_news and status.last_failure is not None:
            printer.print_message(text)
        polls.append(status)

    printer.print_lines(job.logs(rank, follow=follow, tail=tail, attempt=attempt, records=json, on_poll=report))
    if not polls:  # No existing job was followed.
        return
    try:
        status = job.status()
    except NotFoundError:
        printer.print_message(f"Job {name} was deleted.")
    else:
        printer.print_message(f"Job {name} is {status.state} ({status.reason}): {status.message}")


class LinePrinter:
    """Prints log lines with a boundary before each further attempt. A terminal shows progress bars in place."""

    def __init__(self, *, timestamps: bool = False, records: bool = False) -> None:
        self._timestamps = timestamps
        self._records = records
        self._attempt = 1
        self._shows_bar = False
        """True if the terminal's cursor is on an unfinished line, such as a progress bar."""

    def print_lines(self, lines: Iterable[LogLine]) -> None:
        """Print lines as they arrive."""
        try:
            for line in lines:
                self._print_line(line)
        finally:
            self._keep_bar()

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
        if line.rank is None:
            prefix = f"[pod {line.slot}] "
            color = "dim"
        else:
            prefix = f"[rank {line.rank}] "
            color = RANK_COLORS[line.rank % len(RANK_COLORS)]
        stamp = f"{_format_time(line.time)} " if self._timestamps else ""
        if not out.is_terminal:
            print_line(f"{stamp}{prefix}{line.text}")
            return
        if self._shows_bar:
            sys.stdout.write(ERASE_LINE)
        content = Text.from_ansi(line.text, style="dim" if line.text.startswith("{") else "")
        text = Text.assemble((stamp, "dim"), (prefix, color), content)
        self._shows_bar = line.is_unfinished
        if self._shows_bar:
            text.truncate(out.width - 1, overflow="ellipsis")  # A wrapped line could not be erased.
            out.print(text, soft_wrap=True, end="")
        else:
            out.print(text, soft_wrap=True)

    def _keep_bar(self) -> None:
        if self._shows_bar:
            self._shows_bar = False
            print(flush=True)


def _format_time(seconds: float) -> str:
    return datetime.fromtimestamp(seconds).astimezone().isoformat(timespec="milliseconds")
