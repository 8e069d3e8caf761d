"""Pure functions that render a job's status for the terminal."""

from collections import Counter
from collections.abc import Iterable
from datetime import datetime

from rich.console import Group, RenderableType
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from ciuic_api.names import slot_label
from ciuic_api.remediation import find_remediation
from ciuic_api.wire.messages import Tier
from ciuic_cli.client.job_summary import Checkpoint, Failure, Snapshot, Warned

from .history import ettr

COLOURS = {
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
WELL = ("Running", "Complete")
MAX_PODS = 16
LABEL_WIDTH = 11
BAR_WIDTH = 32


def job_view(job: Snapshot, now: datetime, options: str = "", *, cropped: bool = False) -> RenderableType:
    """Render a job's status. `options` is appended to the suggested command.

    If the view may be `cropped` to the terminal's height, problems are shown above the pod list.
    """
    parts: list[RenderableType] = [
        _headline(job, now),
        Text(_sentence(job.message), style="dim" if job.state in WELL else ""),
    ]
    facts = _facts(job, now)
    if facts.row_count:
        parts += [Text(), facts]
    pods: list[RenderableType] = [Text(), _pods(job, now)] if job.pods else []
    advice = _advice(job, now, options)
    return Group(*parts, *(advice + pods if cropped else pods + advice))


def job_list(jobs: Iterable[Snapshot], now: datetime) -> RenderableType:
    table = Table(box=None, pad_edge=False, header_style="dim")
    for heading in ("JOB", "STATE", "REASON", "READY", "RESTARTS", "STEP", "LOSS"):
        table.add_column(heading, justify="right" if heading in ("RESTARTS", "LOSS") else "left", overflow="fold")
    for job in jobs:
        table.add_row(job.name, _state(job.state), job.reason, job.ready, str(job.restarts), _step(job), job.loss or "")
    return table


def job_line(job: Snapshot) -> str:
    """Format a job's status as a single line for piped output."""
    facts = [f"step {_step(job)}"] if job.step or job.total_steps else []
    facts += [f"loss {job.loss}"] if job.loss else []
    facts += [f"{job.tokens_per_second:,} tokens/s"] if job.tokens_per_second else []
    facts += [f"attempt {job.attempt}"] if job.attempt else []
    facts += [f"restarts {job.restarts}"] if job.restarts else []
    return "  ".join((f"{job.state:<10}", job.reason, *facts, f"({job.message})"))


def _headline(job: Snapshot, now: datetime) -> Text:
    text = Text.assemble((job.name, "bold"), "  ", _state(job.state), "  ", (job.reason, "cyan"))
    begun = job.started if job.over or job.state == "Running" else job.since
    if begun:
        took = (job.finished or now) - begun
        text.append(f"  {'took' if job.finished else 'for'} {duration(took.total_seconds())}", style="dim")
    return text


def _state(state: str) -> Text:
    return Text(state, style=COLOURS.get(state, "red"))


def _sentence(message: str) -> str:
    return message if message.endswith((".", "?", "!")) else f"{message}."


def _facts(job: Snapshot, now: datetime) -> Table:
    table = Table.grid(padding=(0, 2))
    table.add_column(style="dim", width=LABEL_WIDTH)
    table.add_column()
    if job.total_steps:
        table.add_row("step", _progress(job, job.total_steps))
    elif job.step:
        table.add_row("step", str(job.step))
    numbers = [f"loss {job.loss}"] if job.loss else []
    numbers += [f"eval loss {job.eval_loss}"] if job.eval_loss else []
    numbers += [f"{job.tokens_per_second:,} tokens/s"] if job.tokens_per_second else []
    if numbers:
        table.add_row("training", _dotted(numbers))
    if job.attempt and (job.state != "Pending" or job.step):
        start = ""
        if job.restored:
            start = f", from checkpoint {job.restored}"
        elif job.released and not job.scripted:
            start = ", from step 0"
        table.add_row("attempt", f"{job.attempt}{start}")
    if not job.watchdog and not job.over:
        table.add_row("watchdog", Text("off: the first failure fails the job", "yellow"))
    if job.restarts:
        split = f"{job.restarts_after_failures} after failures, {job.disruptions} after disruptions"
        table.add_row("restarts", f"{job.restarts} ({split})")
    if share := ettr(job.ettr, job.ettr_last_hour):
        table.add_row("ETTR", f"{share}{f', {job.lost_steps:,} steps lost' if job.lost_steps else ''}")
    for node in job.keeps_off:
        table.add_row("excluded", Text(f"node {node}"))
    checkpoints = []
    if job.last_committed:
        checkpoints.append(_checkpoint(job.last_committed, "S3", now))
    if job.last_checkpoint and job.last_checkpoint.tier == Tier.MEMORY:
        checkpoints.insert(0, _checkpoint(job.last_checkpoint, "memory", now))
    if checkpoints:
        table.add_row("checkpoints", _dotted(checkpoints))
    return table


def _progress(job: Snapshot, total: int) -> Table:
    bar = ProgressBar(
        total=total,
        completed=min(job.step, total),
        width=BAR_WIDTH,
        complete_style="red" if job.state == "Failed" else "green",
        finished_style="green",
    )
    to_go = f"{duration(job.eta_seconds)} remaining" if job.eta_seconds is not None and not job.over else ""
    row = Table.grid(padding=(0, 2))
    row.add_row(_step(job), bar, f"{100 * job.step // total} %", Text(to_go, "dim"))
    return row


def _step(job: Snapshot) -> str:
    if job.scripted and not job.step:
        return ""
    return f"{job.step:,} of {job.total_steps:,}" if job.total_steps else f"{job.step:,}"


def _dotted(parts: Iterable[str]) -> Text:
    return Text("  ·  ").join(Text(part) for part in parts)


def _checkpoint(checkpoint: Checkpoint, tier: str, now: datetime) -> str:
    age = f", {duration((now - checkpoint.at).total_seconds())} ago" if checkpoint.at else ""
    return f"{tier} {checkpoint.step}.a{checkpoint.attempt}{age}"


def _pods(job: Snapshot, now: datetime) -> Table:
    table = Table(box=None, pad_edge=False, header_style="dim")
    for heading, justify in (("SLOT", "right"), ("POD", "left"), ("NODE", "left"), ("PHASE", "left")):
        table.add_column(heading, justify=justify, overflow="fold")  # type: ignore[arg-type]
    table.add_column("RESTARTS", justify="right")
    table.add_column("AGE", justify="right")
    # If the list is truncated, show the pods that are not running first.
    shown = sorted(job.pods, key=lambda pod: (pod.phase == "Running", pod.slot))[:MAX_PODS]
    for pod in sorted(shown, key=lambda pod: (pod.slot, pod.incarnation)):
        age = duration((now - pod.created).total_seconds()) if pod.created else ""
        style = "green" if pod.phase == "Running" else COLOURS.get(pod.phase, "yellow")
        table.add_row(slot_label(pod.slot), pod.name, pod.node or "-", Text(pod.phase, style), str(pod.restarts), age)
    if len(job.pods) > len(shown):
        hidden = Counter(pod.phase for pod in job.pods if pod not in shown)
        table.add_row("", "and " + ", ".join(f"{count} more {phase}" for phase, count in sorted(hidden.items())))
    return table


def _advice(job: Snapshot, now: datetime, options: str) -> list[RenderableType]:
    """Render the active warnings, the last failure and a suggested next command."""
    warnings = [warning for warning in job.warnings if warning.kind != job.reason and job.state != "Complete"]
    troubles, failure = _troubles(warnings, job.last_failure, job.over, now), job.last_failure
    # Take the command's node and rank from the condition or failure with the same reason. Others may concern other nodes.
    places = {failure.reason: (failure.node, failure.rank)} if failure else {}
    places |= {warning.kind: (warning.node, warning.rank) for warning in job.warnings}
    step = find_remediation(job.reason, job.namespace, job.name, *places.get(job.reason, (None, None)))
    for warning in warnings:
        step = step or find_remediation(warning.kind, job.namespace, job.name, warning.node, warning.rank)
    if step is None and failure and job.state != "Complete":
        step = find_remediation(failure.reason, job.namespace, job.name, failure.node, failure.rank)
    parts: list[RenderableType] = []
    if troubles.row_count or step:
        parts.append(Text())
    if troubles.row_count:
        parts.append(troubles)
    if step:  # Do not wrap the command, so that it can be copied.
        parts.append(
            Text.assemble(
                ("next".ljust(LABEL_WIDTH + 2), "dim"),
                (str(step.with_options(options)), "bold cyan"),
                no_wrap=True,
                overflow="ignore",
            )
        )
    return parts


def _troubles(warnings: Iterable[Warned], failure: Failure | None, over: bool, now: datetime) -> Table:
    table = Table.grid(padding=(0, 2))
    table.add_column(style="dim", width=LABEL_WIDTH)
    table.add_column()
    for warning in warnings:
        since = f", for {duration((now - warning.since).total_seconds())}" if warning.since else ""
        table.add_row("warning", Text.assemble((warning.kind, "bold yellow"), (since, "dim")))
        table.add_row("", _sentence(warning.message))
    if failure:
        when = f", {duration((now - failure.at).total_seconds())} ago" if failure.at else ""
        well = failure.recovered_seconds is not None
        title = Text.assemble((failure.reason, "yellow" if well or not over else "bold red"), (when, "dim"))
        if failure.recovered_seconds is not None:
            title.append(f", recovered in {duration(failure.recovered_seconds)}", style="green")
        table.add_row("failure", title)
        table.add_row("", _sentence(failure.message))
    return table


def duration(seconds: float) -> str:
    """Format a duration with at most two units, such as 42s, 3m 05s, 2h 10m or 3d 4h."""
    total = max(int(seconds), 0)
    for size, unit, small, small_unit in ((86400, "d", 3600, "h"), (3600, "h", 60, "m"), (60, "m", 1, "s")):
        if total >= size:
            rest = total % size // small
            return f"{total // size}{unit} {rest:02d}{small_unit}" if unit != "d" else f"{total // size}d {rest}h"
    return f"{total}s"
