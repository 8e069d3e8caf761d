"""Pure functions that render a job's status for the terminal."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime

from rich.console import Group, RenderableType
from rich.progress_bar import ProgressBar
from rich.table import Column, Table
from rich.text import Text

from ciuic.protocol.records import AdapterState
from ciuic.protocol.units import format_bytes, format_duration
from ciuic_api.launchers import LaunchMode
from ciuic_api.names import LABEL_WATCHDOG, SPARE, slot_label
from ciuic_api.plurals import format_count
from ciuic_api.reasons import Reason, Severity, suggest_run_choices
from ciuic_api.status.job import INACTIVE_STATES, AdapterStatus, Failure, ObservedCheckpoint, State
from ciuic_api.status.problems import Problem
from ciuic_api.status.resume import RestartPreview, ResumeOutcome, ResumeStatus
from ciuic_api.status.saves import AutomaticSaveStatus, SaveLimitation, SaveStatus
from ciuic_api.wire.messages import Tier
from ciuic_cli.common.console import adapt_commands, is_local
from deepseekjob.cluster.job_summary import JobSummary, describe_excluded_nodes, format_loss, format_step

from .history import add_cause, format_ettr, format_restarts, has_nothing_to_resume
from .tables import create_table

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
RESUME_COLORS = {
    ResumeOutcome.PENDING: "cyan",
    ResumeOutcome.VERIFIED: "green",
    ResumeOutcome.LOADED: "green",
    ResumeOutcome.MISMATCH: "red",
    ResumeOutcome.UNVERIFIED: "yellow",
    ResumeOutcome.FAILED: "red",
}
LAUNCH_MODES = {
    LaunchMode.PER_RANK: "runs once for each rank (launch mode PerRank)",
    LaunchMode.PER_NODE: "runs once in each pod (launch mode PerNode)",
    LaunchMode.RAY: "runs once, on a Ray cluster of all pods (launch mode Ray)",
}
HEALTHY_STATES = ("Running", "Complete")
SEVERITY_STYLES = {Severity.CRITICAL: "bold red", Severity.WARNING: "bold yellow", Severity.INFO: "bold"}
LIST_CAUSE_CHARACTERS = 300
MAX_PODS = 16
LABEL_WIDTH = 11
BAR_WIDTH = 32

_Rows = Iterator[tuple[str, RenderableType]]
"""The label and the value of each row of the details."""


def render_job(job: JobSummary, now: datetime, options: str = "", *, cropped: bool = False) -> RenderableType:
    """Render a job's status: a headline, its problem or message, the details, its pods, and advice.

    `options` is appended to the suggested command. If the view may be `cropped` to the terminal's height, the advice
    comes before the pods.
    """
    parts: list[RenderableType] = [_render_headline(job, now)]
    if job.problem is not None:
        parts.append(_render_problem(job.problem))
        if job.retry_time is not None and job.reason != Reason.PODS_RELEASED:
            parts.append(Text(f"  The job has released its pods, and tries again at {job.retry_time}."))
    else:
        parts.append(_render_message(job))
    details = _render_details(job, now)
    if details.row_count:
        parts += [Text(), details]
    pods: list[RenderableType] = []
    if job.pods and not is_local.get():
        pods = [Text(), _render_pods(job, now)]
    advice = _render_advice(job, now, options)
    if cropped:
        return Group(*parts, *advice, *pods)
    return Group(*parts, *pods, *advice)


def render_job_list(jobs: Sequence[JobSummary], now: datetime, all_namespaces: bool = False) -> RenderableType:
    """Render one row per job. The causes of problems follow below the table, where they have the full width."""
    headings = ["JOB", "STATE", "REASON", "READY", "RESTARTS", "STEP", "LOSS", "AGE"]
    if all_namespaces:
        headings.insert(0, "NAMESPACE")
    if is_local.get():
        headings.remove("READY")
    table = create_table(headings, right_aligned=("RESTARTS", "LOSS"))
    causes = Table.grid(Column(no_wrap=True), Column(overflow="fold"), padding=(0, 2))
    for job in jobs:
        names = [job.name]
        if all_namespaces:
            names.insert(0, job.namespace)
        age = " ".join(_format_age(job.created, now).split()[:2])  # Only the larger unit.
        state = _render_state(job.state)
        restarts = str(job.restarts.total)
        ready = [] if is_local.get() else [f"{job.ready_pods}/{job.nodes}"]
        table.add_row(*names, state, job.reason, *ready, restarts, _format_step(job), format_loss(job), age)
        for problem in filter(None, (job.problem, *job.other_warnings)):
            causes.add_row(Text("/".join(names), _get_style(problem)), Text(_shorten(problem.cause)))
    if causes.row_count:
        return Group(table, Text(), causes)
    return table


def _shorten(cause: str) -> str:
    if len(cause) <= LIST_CAUSE_CHARACTERS:
        return cause
    return f"{cause[:LIST_CAUSE_CHARACTERS]}…"


def _get_style(problem: Problem) -> str:
    return SEVERITY_STYLES[Reason.parse(problem.reason).entry.severity]


def _format_age(time: str | None, now: datetime) -> str:
    if not time:
        return ""
    return format_duration((now - datetime.fromisoformat(time)).total_seconds())


def render_progress_line(job: JobSummary) -> Table:
    """Return one line with a job's state, its progress bar and its loss."""
    cells: list[RenderableType] = [_render_state(job.state)]
    if job.total_steps:
        cells.append(_render_progress(job, job.total_steps, BAR_WIDTH // 2))
    elif job.step:
        cells.append(f"step {_format_step(job)}")
    if job.loss:
        cells.append(f"loss {format_loss(job)}")
    line = Table.grid(padding=(0, 2))
    line.add_row(*cells)
    return line


def format_job_line(job: JobSummary) -> str:
    """Format a job's status as a single line for piped output."""
    parts = [f"{job.state:<10}", job.reason]
    if job.step or job.total_steps:
        parts.append(f"step {_format_step(job)}")
    if job.loss:
        parts.append(f"loss {format_loss(job)}")
    if job.tokens_per_second:
        parts.append(f"{job.tokens_per_second:,} tokens/s")
    if job.attempt:
        parts.append(f"attempt {job.attempt}")
    if job.restarts.total:
        parts.append(f"restarts {job.restarts.total}")
    return "  ".join([*parts, f"({job.message})"])


def format_failure_line(job: JobSummary, failure: Failure, now: datetime) -> str:
    """Format a recorded failure like the status line that announced it, with its time in the time zone of `now`."""
    at = datetime.fromisoformat(failure.at).astimezone(now.tzinfo)
    parts = [f"{at:%H:%M:%S}" if at.date() == now.date() else f"{at:%Y-%m-%d %H:%M:%S}"]
    state = State.RESTARTING if failure.attempt < job.attempt else job.state
    parts += [f"{state:<10}", failure.reason]
    if failure.step:
        parts.append(f"step {failure.step:,}")
    return "  ".join([*parts, f"({failure.cause})"])


def format_restore_line(failure: Failure, now: datetime) -> str:
    """Format the checkpoint that was restored after a recorded failure like a status line."""
    assert failure.restored is not None
    message = f"Restored checkpoint {failure.restored.step} ({str(failure.tier).lower()})."
    return f"{now:%H:%M:%S}  {State.RESTARTING:<10}  {Reason.RESTORING}  attempt {failure.attempt + 1}  ({message})"


def _render_headline(job: JobSummary, now: datetime) -> Text:
    text = Text.assemble((job.name, "bold"), "  ", _render_state(job.state), "  ", (job.reason, "cyan"))
    start = job.started if job.is_finished else job.state_since
    if start and job.completion_time:
        text.append(f"  took {_format_age(start, datetime.fromisoformat(job.completion_time))}", style="dim")
    elif start:
        text.append(f"  for {_format_age(start, now)}", style="dim")
    return text


def _render_state(state: str) -> Text:
    return Text(state, style=STATE_COLORS.get(state, "red"))


def _render_message(job: JobSummary) -> Text:
    text = Text(job.message)
    if not job.message.endswith((".", "?", "!")):
        text.append(".")
    if job.state in HEALTHY_STATES:
        text.style = "dim"
    return text


def _create_grid() -> Table:
    return Table.grid(Column(style="dim", width=LABEL_WIDTH), Column(overflow="fold"), padding=(0, 2))


def _render_problem(problem: Problem, *, with_remedy: bool = True) -> Table:
    table = _create_grid()
    table.add_row("cause", Text(problem.cause))
    if problem.location is not None:
        table.add_row("location", Text(problem.location))
    if problem.remedy is not None and with_remedy:
        table.add_row("remedy", Text(problem.remedy))
    return table


def _render_details(job: JobSummary, now: datetime) -> Table:
    table = _create_grid()
    for rows in (
        _list_inputs(job),
        _list_progress(job, now),
        _list_attempt(job),
        _list_recovery(job),
        _list_checkpoints(job, now),
    ):
        for label, value in rows:
            table.add_row(label, value)
    return table


def _list_inputs(job: JobSummary) -> _Rows:
    """Yield what the built-in trainer trains, and on how much data."""
    if job.model:
        yield "model", Text(job.model)
    if job.data:
        yield "data", Text(", ".join(job.data))
    if job.settings:
        yield "settings", Text(job.settings)
    if job.steps_per_epoch:
        text = format_count(job.steps_per_epoch, "step")
        if job.records_per_epoch:
            text = f"{format_count(job.records_per_epoch, 'record')} in {text}"
        yield "epoch", text


def _list_progress(job: JobSummary, now: datetime) -> _Rows:
    """Yield what the job waits for, its step and its metrics."""
    if job.reason == Reason.BACK_OFF and job.next_start_time is not None:
        remaining = format_duration(max(0.0, (datetime.fromisoformat(job.next_start_time) - now).total_seconds()))
        yield "next start", adapt_commands(f"in {remaining}; `kubectl deepseek restart` starts it now")
    elif job.wait is not None:
        yield "waiting", f"{_format_age(job.wait.since, now)} for {job.wait.kind.subject}"
    if job.total_steps:
        yield "step", _render_progress(job, job.total_steps)
    elif job.step:
        yield "step", _format_step(job)
    if job.idle_seconds is not None:
        yield "idle", Text(f"no rank has made progress for {format_duration(job.idle_seconds)}", "yellow")
    numbers = []
    if job.loss:
        numbers.append(f"loss {format_loss(job)}")
    if job.eval_loss:
        numbers.append(f"eval loss {job.eval_loss}")
    if job.tokens_per_second:
        numbers.append(f"{job.tokens_per_second:,} tokens/s")
    if numbers:
        yield "training", _join_with_dots(numbers)
    if job.metrics:
        yield "metrics", _join_with_dots(f"{metric.name} {metric.value}" for metric in job.metrics)


def _list_attempt(job: JobSummary) -> _Rows:
    """Yield how the current attempt was started, and from which checkpoint."""
    if job.attempt and (job.state != State.PENDING or job.step):
        text = str(job.attempt)
        if job.restored:
            text += f", checkpoint {job.restored.step} restored"
        elif job.ranks_started and job.capabilities.has_managed_loop:
            text += ", from step 0"
        yield "attempt", text
    if job.run_start:
        yield "run", f"new since attempt {job.run_start}; the earlier run is kept"
    failure = job.last_failure
    is_fresh = failure is not None and failure.attempt >= job.attempt - 1 and has_nothing_to_resume(failure)
    if job.start is not None and job.start.attempt == job.attempt and not is_fresh:
        yield "restart", Text(add_cause(job.start.kind, job.start.cause))
    if job.resume is not None and job.resume.attempt == job.attempt and not is_fresh:
        yield "resume", _render_resume(job.resume)
    if job.launch_mode and not is_local.get():
        yield "command", LAUNCH_MODES.get(job.launch_mode, job.launch_mode)
    if job.adapters:
        yield "adapters", _join_with_dots(map(_format_adapter, job.adapters))


def _list_recovery(job: JobSummary) -> _Rows:
    """Yield the job's restarts, what they have cost, and the nodes that it avoids."""
    if not job.watchdog and not job.is_finished:
        yield (
            "watchdog",
            Text(f"off: hangs and bad nodes are not repaired; add the label {LABEL_WATCHDOG}=true", "yellow"),
        )
    if job.restarts.total:
        text = format_restarts(job.restarts)
        if job.restarts_toward_limit is not None:
            text += f"; {job.restarts_toward_limit} since the last progress"
        yield "restarts", text
    if ratio := format_ettr(job.ettr, job.ettr_last_hour):
        text = f"{ratio} of the time was useful training"
        if job.lost_steps:
            text += f", {format_count(job.lost_steps, 'step')} lost"
        yield "ETTR", text
    for name in job.avoided_nodes:
        yield "excluded", Text(f"node {name}, requested with avoid-node")
    for description in describe_excluded_nodes(job).values():
        yield "excluded", Text(f"node {description}")


def _list_checkpoints(job: JobSummary, now: datetime) -> _Rows:
    """Yield what the job has saved, and what a crash, a restart or a stop would do."""
    newest = job.last_checkpoint
    checkpoints = []
    if newest and newest.tier is not Tier.STORE:
        checkpoints.append(_format_checkpoint(job, newest, newest.tier.lower(), now))
    if job.last_committed:
        checkpoints.append(_format_checkpoint(job, job.last_committed, "store", now))
    if checkpoints:
        yield "checkpoints", _join_with_dots(checkpoints)
    if job.stored is not None and job.has_outputs is not False:
        yield "stored", f"{format_count(job.stored.count, 'checkpoint')}, {format_bytes(job.stored.size_bytes)}"
    elif job.has_outputs is False and job.state in INACTIVE_STATES:
        yield "stored", "no files; to keep one, write it below the working directory or a path in the arguments"
    if job.is_finished:
        return
    if job.unsaved_steps is not None:
        yield "at risk", _describe_risk(job, job.unsaved_steps, now)
    if newest is not None and job.ranks_started:
        yield "on restart", Text(_describe_restart(newest, job.on_restart))
    if job.saves is not None and job.state != State.SUSPENDED:
        yield "if stopped", _render_requested_saves(job.saves)
        if job.saves.automatic is not None:
            yield "automatic", _render_automatic_saves(job.saves.automatic)


def _describe_risk(job: JobSummary, unsaved_steps: int, now: datetime) -> str:
    text = f"a crash now would lose {format_count(unsaved_steps, 'step')}"
    since = job.started
    attempt = 1
    if job.last_checkpoint:
        since = job.last_checkpoint.at
        attempt = job.last_checkpoint.attempt
    # The time since an earlier attempt includes the restart and the work that is already lost.
    if since and unsaved_steps and attempt == job.attempt:
        text += f" ({_format_age(since, now)})"
    return text


def _describe_restart(checkpoint: ObservedCheckpoint, preview: RestartPreview | None) -> str:
    if preview is None:
        return f"restores checkpoint {checkpoint.step}"
    if checkpoint.tier is Tier.AUTOMATIC or (preview.path is None and preview.adapter is not None):
        load = f"the framework loads the automatic save {checkpoint.step}"
    elif preview.path is None:
        load = "the script must find its files in the directory; CIUIC_RESUME_FROM needs checkpoint.pattern"
    elif preview.adapter is not None:
        load = f"{preview.adapter} is made to load {preview.path}"
    else:
        load = f"the script must load {preview.path}"
    return f"runs {preview.command}\n{load}"


def _format_adapter(adapter: AdapterStatus) -> str:
    if adapter.state is AdapterState.ACTIVE:
        return adapter.name
    return f"{adapter.name} ({adapter.state.value.lower()})"


def _render_requested_saves(saves: SaveStatus) -> Text:
    if saves.limitation is None:
        return Text("saves its last step" + ("" if is_local.get() else " before a drain, a suspension or an update"))
    if saves.on_request:
        return _render_limitation("saves only at some steps", saves.limitation)
    return _render_limitation("cannot be asked to save", saves.limitation)


def _render_automatic_saves(automatic: AutomaticSaveStatus) -> Text:
    if automatic.limitation is not None:
        return _render_limitation("no automatic saves", automatic.limitation)
    text = f"saves every {format_duration(automatic.interval_seconds or 0)}"
    if automatic.cost_milliseconds is not None:
        text += f"; each takes {automatic.cost_milliseconds / 1000:.2f} s"
    if automatic.overhead_percent is not None:
        text += f"; {automatic.overhead_percent} % of this attempt so far"
    if automatic.long_pauses:
        text += "; short pauses are off (they need PyTorch 2.6 or later and no nested torch.save)"
    return Text(text)


def _render_limitation(summary: str, limitation: SaveLimitation) -> Text:
    return Text.assemble((summary, "yellow"), f". {limitation.cause} {limitation.remedy or ''}".rstrip())


def _render_resume(resume: ResumeStatus) -> Text:
    outcome = Text(resume.outcome, RESUME_COLORS[resume.outcome])
    # With a remedy, the cause is already shown as the job's problem or as a warning.
    if resume.cause and resume.remedy is None:
        return Text.assemble(outcome, f": {resume.cause}")
    return Text(resume.describe_outcome(), outcome.style)


def _render_progress(job: JobSummary, total: int, width: int = BAR_WIDTH) -> Table:
    bar = ProgressBar(
        total=total,
        completed=min(job.step, total),
        width=width,
        complete_style="red" if job.state == "Failed" else "green",
        finished_style="green",
    )
    remaining = ""
    if job.eta_seconds is not None and not job.is_finished and job.idle_seconds is None:
        remaining = f"{format_duration(job.eta_seconds)} remaining"
    row = Table.grid(padding=(0, 2))
    row.add_row(_format_step(job), bar, f"{100 * job.step // total} %", Text(remaining, "dim"))
    return row


def _format_step(job: JobSummary) -> str:
    if not job.capabilities.has_managed_loop and not job.step:
        return ""
    text = format_step(job)
    if job.total_steps:
        text += f" of {job.total_steps:,}"
    if job.stage:
        text += f" (stage {job.stage}, step {job.stage_step or 0:,})"
    return text


def _join_with_dots(parts: Iterable[str]) -> Text:
    return Text("  ·  ").join(Text(part) for part in parts)


def _format_checkpoint(job: JobSummary, checkpoint: ObservedCheckpoint, tier: str, now: datetime) -> str:
    text = f"{'save' if job.counts_saves else 'step'} {checkpoint.trained_step}"
    if checkpoint.script_step is not None:
        text += f" as checkpoint {checkpoint.step}"
    return f"{text} ({tier}), {_format_age(checkpoint.at, now)} ago"


def _render_pods(job: JobSummary, now: datetime) -> Table:
    table = create_table(("INDEX", "POD", "NODE", "PHASE"), right_aligned=("INDEX",))
    table.add_column("RESTARTS", justify="right")
    table.add_column("AGE", justify="right")
    # If the list is truncated, show the pods that are not running first.
    shown = sorted(job.pods, key=lambda pod: (pod.phase == "Running", pod.slot))[:MAX_PODS]
    for pod in sorted(shown, key=lambda pod: (pod.slot, pod.incarnation)):
        phase = Text(pod.phase, STATE_COLORS.get(pod.phase, "yellow"))
        age = _format_age(pod.created, now)
        index = "-" if pod.slot == SPARE else slot_label(pod.slot)
        table.add_row(index, pod.name, pod.node or "-", phase, str(pod.restarts), age)
    if len(job.pods) > len(shown):
        hidden = Counter(pod.phase for pod in job.pods if pod not in shown)
        table.add_row("", "and " + ", ".join(f"{count} more {phase}" for phase, count in sorted(hidden.items())))
    return table


def _render_advice(job: JobSummary, now: datetime, options: str) -> list[RenderableType]:
    """Render the active warnings, the last failure and a suggested next command."""
    parts: list[RenderableType] = []
    problems: list[Problem] = [*job.other_warnings]
    for warning in job.other_warnings:
        title = Text.assemble(
            (warning.reason, _get_style(warning)), (f", for {_format_age(warning.since, now)}", "dim")
        )
        parts += [Text(), _render_title("warning", title), _render_problem(warning)]
    failure = job.last_failure
    if failure is not None:
        title = Text.assemble((failure.reason, "yellow"), (f", {_format_age(failure.at, now)} ago", "dim"))
        if failure.recovered_seconds is not None:
            title.append(f", recovered in {format_duration(failure.recovered_seconds)}", style="green")
        parts += [Text(), _render_title("failure", title)]
        if job.problem is None or not job.problem.cause.startswith(failure.cause):  # Do not repeat the same text.
            parts.append(_render_problem(failure, with_remedy=not failure.recovered))
        if failure.output and job.state not in (State.RUNNING, State.COMPLETE):
            output = _create_grid()
            output.add_row("output", Text(failure.output, "dim"))
            parts.append(output)
        if job.state != State.COMPLETE:
            problems.append(failure)
    commands = list(filter(None, (job.suggest_command(problem, options) for problem in (None, *problems))))
    if job.reason == Reason.RUN_HAS_OTHER_SETTINGS and not is_local.get():  # A local run's remedy has its options.
        new_run, same_run = suggest_run_choices(job.namespace, job.name, options)
        parts += [
            Text(),
            _render_command("start again", new_run),
            _render_command("resume", same_run),
        ]
    elif commands:
        parts += [Text(), _render_command("next", commands[0])]
    return parts


def _render_command(label: str, command: str) -> Text:
    line = _render_title(label, Text(command, "bold cyan"))
    line.no_wrap = True
    line.overflow = "ignore"  # The command must stay on one line, so that it can be copied.
    return line


def _render_title(label: str, title: Text) -> Text:
    return Text.assemble((label.ljust(LABEL_WIDTH + 2), "dim"), title)
