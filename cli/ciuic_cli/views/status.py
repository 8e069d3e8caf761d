"""Pure functions that render a job's status for the terminal."""

from collections import Counter
from collections.abc import Iterable
from datetime import datetime
from functools import partial

from rich.console import Group, RenderableType
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from ciuic_api.names import LABEL_WATCHDOG, slot_label
from ciuic_api.plurals import format_count
from ciuic_api.reasons import suggest_command
from ciuic_api.wire.messages import Tier
from ciuic_cli.client.job_summary import Checkpoint, Failure, JobSummary, WarningCondition

from .history import format_ettr

STATE_COLORS = {
    "Pending": "yellow",
    "Starting": "cyan",
    "Running": "green",
    "Restarting": "yellow",
    "Suspending": "magenta",
    "Suspended": "magenta",
    "Complete": "bold green",
    "Failed": "bold red",
    "Terminating": "yellow",
    "Completed": "green",
    "Succeeded": "green",
    "Error": "red",
    "OOMKilled": "red",
    "Evicted": "red",
}
HEALTHY_STATES = ("Running", "Complete")
MAX_PODS = 16
LABEL_WIDTH = 11
BAR_WIDTH = 32


def render_job(job: JobSummary, now: datetime, options: str = "", *, cropped: bool = False) -> RenderableType:
    """Render a job's status. `options` is appended to the suggested command.

    If the view may be `cropped` to the terminal's height, problems are shown above the pod list.
    """
    parts: list[RenderableType] = [
        _render_headline(job, now),
        Text(_ensure_period(job.message), style="dim" if job.state in HEALTHY_STATES else ""),
    ]
    details = _render_details(job, now)
    if details.row_count:
        parts += [Text(), details]
    pods: list[RenderableType] = [Text(), _render_pods(job, now)] if job.pods else []
    advice = _render_advice(job, now, options)
    return Group(*parts, *(advice + pods if cropped else pods + advice))


def render_job_list(jobs: Iterable[JobSummary], now: datetime, all_namespaces: bool = False) -> RenderableType:
    table = Table(box=None, pad_edge=False, header_style="dim")
    if all_namespaces:
        table.add_column("NAMESPACE", overflow="fold")
    for heading in ("JOB", "STATE", "REASON", "READY", "RESTARTS", "STEP", "LOSS", "AGE"):
        table.add_column(heading, justify="right" if heading in ("RESTARTS", "LOSS") else "left", overflow="fold")
    for job in jobs:
        table.add_row(
            *((job.namespace, job.name) if all_namespaces else (job.name,)),
            _render_state(job.state),
            job.reason,
            job.ready,
            str(job.restarts),
            _format_step(job),
            job.loss or "",
            format_duration((now - job.created).total_seconds()).split()[0] if job.created else "",
        )
    return table


def format_job_line(job: JobSummary) -> str:
    """Format a job's status as a single line for piped output."""
    details = [f"step {_format_step(job)}"] if job.step or job.total_steps else []
    details += [f"loss {job.loss}"] if job.loss else []
    details += [f"{job.tokens_per_second:,} tokens/s"] if job.tokens_per_second else []
    details += [f"attempt {job.attempt}"] if job.attempt else []
    details += [f"restarts {job.restarts}"] if job.restarts else []
    return "  ".join((f"{job.state:<10}", job.reason, *details, f"({job.message})"))


def _render_headline(job: JobSummary, now: datetime) -> Text:
    text = Text.assemble((job.name, "bold"), "  ", _render_state(job.state), "  ", (job.reason, "cyan"))
    start = job.started if job.is_finished or job.state == "Running" else job.since
    if start:
        elapsed = (job.finished or now) - start
        text.append(f"  {'took' if job.finished else 'for'} {format_duration(elapsed.total_seconds())}", style="dim")
    return text


def _render_state(state: str) -> Text:
    return Text(state, style=STATE_COLORS.get(state, "red"))


def _ensure_period(message: str) -> str:
    return message if message.endswith((".", "?", "!")) else f"{message}."


def _render_details(job: JobSummary, now: datetime) -> Table:
    table = Table.grid(padding=(0, 2))
    table.add_column(style="dim", width=LABEL_WIDTH)
    table.add_column()
    if job.total_steps:
        table.add_row("step", _render_progress(job, job.total_steps))
    elif job.step:
        table.add_row("step", _format_step(job))
    numbers = [f"loss {job.loss}"] if job.loss else []
    numbers += [f"eval loss {job.eval_loss}"] if job.eval_loss else []
    numbers += [f"{job.tokens_per_second:,} tokens/s"] if job.tokens_per_second else []
    if numbers:
        table.add_row("training", _join_with_dots(numbers))
    if job.attempt and (job.state != "Pending" or job.step):
        start = ""
        if job.restored:
            start = f", from checkpoint {job.restored}"
        elif job.ranks_started and job.capabilities.resumes_exactly:
            start = ", from step 0"
        table.add_row("attempt", f"{job.attempt}{start}")
    if job.launch_mode:
        table.add_row("launch mode", job.launch_mode)
    if not job.watchdog and not job.is_finished:
        table.add_row(
            "watchdog", Text(f"off: the first failure fails the job; add the label {LABEL_WATCHDOG}=true", "yellow")
        )
    if job.restarts:
        split = f"{job.restarts_after_failures} after failures, {job.disruptions} after disruptions"
        table.add_row("restarts", f"{job.restarts} ({split})")
    if ratio := format_ettr(job.ettr, job.ettr_last_hour):
        lost = f", {format_count(job.lost_steps, 'step')} lost" if job.lost_steps else ""
        table.add_row("ETTR", f"{ratio}{lost}")
    for node in job.excluded_nodes:
        table.add_row("excluded", Text(f"node {node}"))
    checkpoints = []
    if job.last_committed:
        checkpoints.append(_format_checkpoint(job.last_committed, "store", now))
    if job.last_checkpoint and job.last_checkpoint.tier in (Tier.MEMORY, Tier.DIRECTORY):
        checkpoints.insert(0, _format_checkpoint(job.last_checkpoint, job.last_checkpoint.tier, now))
    if checkpoints:
        table.add_row("checkpoints", _join_with_dots(checkpoints))
    return table


def _render_progress(job: JobSummary, total: int) -> Table:
    bar = ProgressBar(
        total=total,
        completed=min(job.step, total),
        width=BAR_WIDTH,
        complete_style="red" if job.state == "Failed" else "green",
        finished_style="green",
    )
    remaining = (
        f"{format_duration(job.eta_seconds)} remaining" if job.eta_seconds is not None and not job.is_finished else ""
    )
    row = Table.grid(padding=(0, 2))
    row.add_row(_format_step(job), bar, f"{100 * job.step // total} %", Text(remaining, "dim"))
    return row


def _format_step(job: JobSummary) -> str:
    if not job.capabilities.has_steps and not job.step:
        return ""
    if job.step_origin is not None:
        return f"{job.step:,} since checkpoint {job.step_origin:,}"
    return f"{job.step:,} of {job.total_steps:,}" if job.total_steps else f"{job.step:,}"


def _join_with_dots(parts: Iterable[str]) -> Text:
    return Text("  ·  ").join(Text(part) for part in parts)


def _format_checkpoint(checkpoint: Checkpoint, tier: str, now: datetime) -> str:
    age = f", {format_duration((now - checkpoint.at).total_seconds())} ago" if checkpoint.at else ""
    return f"{tier} {checkpoint.step}.a{checkpoint.attempt}{age}"


def _render_pods(job: JobSummary, now: datetime) -> Table:
    table = Table(box=None, pad_edge=False, header_style="dim")
    for heading, justify in (("SLOT", "right"), ("POD", "left"), ("NODE", "left"), ("PHASE", "left")):
        table.add_column(heading, justify=justify, overflow="fold")  # type: ignore[arg-type]
    table.add_column("RESTARTS", justify="right")
    table.add_column("AGE", justify="right")
    # If the list is truncated, show the pods that are not running first.
    shown = sorted(job.pods, key=lambda pod: (pod.phase == "Running", pod.slot))[:MAX_PODS]
    for pod in sorted(shown, key=lambda pod: (pod.slot, pod.incarnation)):
        age = format_duration((now - pod.created).total_seconds()) if pod.created else ""
        style = "green" if pod.phase == "Running" else STATE_COLORS.get(pod.phase, "yellow")
        table.add_row(slot_label(pod.slot), pod.name, pod.node or "-", Text(pod.phase, style), str(pod.restarts), age)
    if len(job.pods) > len(shown):
        hidden = Counter(pod.phase for pod in job.pods if pod not in shown)
        table.add_row("", "and " + ", ".join(f"{count} more {phase}" for phase, count in sorted(hidden.items())))
    return table


def _render_advice(job: JobSummary, now: datetime, options: str) -> list[RenderableType]:
    """Render the active warnings, the last failure and a suggested next command."""
    warnings = [warning for warning in job.warnings if warning.kind != job.reason and job.state != "Complete"]
    problems, failure = _render_problems(warnings, job.last_failure, job.is_finished, now), job.last_failure
    # Take the command's node and rank from the condition or failure with the same reason. Others may concern other nodes.
    locations = {failure.reason: (failure.node, failure.rank)} if failure else {}
    locations |= {warning.kind: (warning.node, warning.rank) for warning in job.warnings}
    suggest = partial(suggest_command, options=options)
    remediation = suggest(job.reason, job.namespace, job.name, *locations.get(job.reason, (None, None)))
    for warning in warnings:
        remediation = remediation or suggest(warning.kind, job.namespace, job.name, warning.node, warning.rank)
    if remediation is None and failure and job.state != "Complete":
        remediation = suggest(failure.reason, job.namespace, job.name, failure.node, failure.rank)
    parts: list[RenderableType] = []
    if problems.row_count or remediation:
        parts.append(Text())
    if problems.row_count:
        parts.append(problems)
    if remediation:  # Do not wrap the command, so that it can be copied.
        parts.append(
            Text.assemble(
                ("next".ljust(LABEL_WIDTH + 2), "dim"),
                (remediation, "bold cyan"),
                no_wrap=True,
                overflow="ignore",
            )
        )
    return parts


def _render_problems(
    warnings: Iterable[WarningCondition], failure: Failure | None, finished: bool, now: datetime
) -> Table:
    table = Table.grid(padding=(0, 2))
    table.add_column(style="dim", width=LABEL_WIDTH)
    table.add_column()
    for warning in warnings:
        since = f", for {format_duration((now - warning.since).total_seconds())}" if warning.since else ""
        table.add_row("warning", Text.assemble((warning.kind, "bold yellow"), (since, "dim")))
        table.add_row("", _ensure_period(warning.message))
    if failure:
        when = f", {format_duration((now - failure.at).total_seconds())} ago" if failure.at else ""
        recovered = failure.recovered_seconds is not None
        title = Text.assemble((failure.reason, "yellow" if recovered or not finished else "bold red"), (when, "dim"))
        if failure.recovered_seconds is not None:
            title.append(f", recovered in {format_duration(failure.recovered_seconds)}", style="green")
        table.add_row("failure", title)
        table.add_row("", _ensure_period(failure.message))
    return table


def format_duration(seconds: float) -> str:
    """Format a duration with at most two units, such as 42s, 3m 05s, 2h 10m or 3d 4h."""
    total = max(int(seconds), 0)
    for size, unit, small, small_unit in ((86400, "d", 3600, "h"), (3600, "h", 60, "m"), (60, "m", 1, "s")):
        if total >= size:
            rest = total % size // small
            return f"{total // size}{unit} {rest:02d}{small_unit}" if unit != "d" else f"{total // size}d {rest}h"
    return f"{total}s"
