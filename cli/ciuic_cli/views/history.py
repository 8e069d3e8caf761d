"""Renders a job's recent failures, with the cause, recovery time and lost steps of each."""

from collections.abc import Sequence
from datetime import UTC, datetime

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from ciuic_api.plurals import format_count
from ciuic_api.reasons import HARDWARE_REASONS
from ciuic_api.status.goodput import STAGES
from ciuic_api.status.job import RECENT_FAILURES, TERMINAL, Failure, RestartCounts
from ciuic_api.status.resume import CONTINUED, ResumeOutcome
from ciuic_cli.common.console import is_local
from deepseekjob.cluster.job_summary import JobSummary

from .tables import create_table

UNKNOWN = "-"


def render_history(job: JobSummary) -> RenderableType:
    history = job.failure_history
    title = Text.assemble((job.name, "bold"), "  ", _describe_count(job))
    if not history:
        return Group(title, Text(format_totals(job), style="dim"))
    parts: list[RenderableType] = [title, Text(), _render_causes(history), Text(), _render_failures(job)]
    if any(entry.stages for entry in history):
        parts += [Text(), Text("Recovery time by stage (seconds)", style="dim"), _render_stages(history)]
    return Group(*parts, Text(), Text(format_totals(job)))


def _describe_count(job: JobSummary) -> str:
    """Say how many failures the status lists, and whether the job may have had more."""
    count = len(job.failure_history)
    if count == 0 and job.restarts.total:
        return "only pods that failed to start"
    if count == 0:
        return "no failures"
    if count > RECENT_FAILURES:
        return (
            f"the newest {RECENT_FAILURES} failures, and {count - RECENT_FAILURES} older that restart limits depend on"
        )
    if count < RECENT_FAILURES and job.restarts.total <= count:
        return format_count(count, "failure")
    if count == 1:
        return "the newest failure"
    return f"the newest {count} failures"


def format_totals(job: JobSummary) -> str:
    """Summarize restarts, lost steps and ETTR in one line. A custom script's lost steps may be unknown."""
    parts = [f"restarts {format_restarts(job.restarts)}"]
    if job.restarts.false_positive:
        parts.append(f"{job.restarts.false_positive} false positive")
    if job.capabilities.has_managed_loop or job.lost_steps:
        parts.append(f"{format_count(job.lost_steps, 'step')} lost")
    if ratio := format_ettr(job.ettr, job.ettr_last_hour):
        parts.append(f"ETTR {ratio}")
    return "  ·  ".join(parts)


def format_restarts(counts: RestartCounts) -> str:
    return f"{counts.total} ({counts.software + counts.hardware} counted, {counts.disruption} not counted)"


def format_ettr(overall: str | None, last_hour: str | None) -> str:
    """Format the effective training time ratio as `97.3 % (last hour 95.0 %)`, or return an empty string if unknown."""
    if overall is None:
        return ""
    if last_hour is None:
        return _format_percent(overall)
    return f"{_format_percent(overall)} (last hour {_format_percent(last_hour)})"


def _format_percent(ratio: str) -> str:
    return f"{100 * float(ratio):.1f} %"


def _classify_failure(entry: Failure) -> str:
    if not entry.counts_toward_limit:
        kind = "disruption"
    elif entry.reason in HARDWARE_REASONS:
        kind = "hardware"
    else:
        kind = "software"
    if entry.false_positive:
        return f"{kind}, false positive"
    return kind


def add_cause(text: str, cause: str | None) -> str:
    return f"{text}: {cause}" if cause else text


def has_nothing_to_resume(entry: Failure) -> bool:
    """Return whether a failure came before any progress, so that a cold start without a checkpoint is no news."""
    return not (entry.step or entry.made_progress or entry.restored)


def _render_causes(history: Sequence[Failure]) -> Table:
    table = create_table(("#", "CAUSE"), right_aligned=("#",))
    for number, entry in enumerate(history, 1):
        table.add_row(str(number), Text(entry.cause))
        if has_nothing_to_resume(entry):
            continue
        if entry.start is not None:
            table.add_row("", Text(add_cause(f"{entry.start.kind} restart", entry.start.cause), "dim"))
        if entry.resume is not None and entry.resume.outcome not in (ResumeOutcome.PENDING, *CONTINUED):
            table.add_row("", Text(f"Resume {entry.resume.outcome.lower()}: {entry.resume.cause}", "dim"))
    return table


def _render_failures(job: JobSummary) -> Table:
    headings = ("#", "WHEN (UTC)", "REASON", "CLASS", "SOURCE", "RECOVERY", "LOST")
    table = create_table(headings, right_aligned=("#", "LOST"))
    for number, entry in enumerate(job.failure_history, 1):
        table.add_row(
            str(number),
            datetime.fromisoformat(entry.failed_at or entry.at).astimezone(UTC).strftime("%Y-%m-%d %H:%M:%S"),
            Text(entry.reason, "yellow" if entry.recovered else "red"),
            _classify_failure(entry),
            _format_source(entry),
            _format_recovery(entry, job),
            UNKNOWN if entry.lost_steps is None else f"{entry.lost_steps:,}",
        )
    return table


def _format_source(entry: Failure) -> str:
    process = None
    if entry.rank is not None:
        process = f"rank {entry.rank}"
    elif entry.slot is not None:
        process = f"pod {entry.slot}"
    return ", ".join(filter(None, (process, entry.node))) or UNKNOWN


def _format_recovery(entry: Failure, job: JobSummary) -> str:
    """Describe the step from which the job restarted after a failure, and the outcome if it has not recovered."""
    if entry.stages is None:
        return UNKNOWN
    parts = []
    if entry.restored is not None and job.capabilities.has_managed_loop:
        parts.append(f"from step {entry.restored.step} ({str(entry.tier).lower()})")
    elif entry.restored is not None:
        parts.append(f"restored {entry.restored.step} ({str(entry.tier).lower()})")
        if entry.resume is not None:
            parts.append(entry.resume.describe_outcome().lower())
    elif not job.capabilities.has_managed_loop and entry.stages.restore is not None:
        parts.append("script restarted")
    elif entry.tier:
        parts.append("from step 0")
    if not entry.recovered:
        is_newest = entry is job.last_failure
        is_finished = job.state in TERMINAL
        if is_newest and not is_finished and job.attempt == entry.attempt + 1:
            parts.append("in progress")
        elif is_newest and is_finished and not parts:
            parts.append("not restarted")
        else:
            parts.append("interrupted")
    return ", ".join(parts)


def _render_stages(history: Sequence[Failure]) -> Table:
    table = create_table(())
    names = {"pods": "prepare"} if is_local.get() else {}
    has_backoff = any(entry.stages and entry.stages.backoff for entry in history)
    stages = [stage for stage in STAGES if stage != "backoff" or has_backoff]
    for heading in ("#", *(names.get(stage, stage).replace("_", " ").upper() for stage in stages), "ALL"):
        table.add_column(heading, justify="right")
    for number, entry in enumerate(history, 1):
        if entry.stages is None:
            continue
        times = [getattr(entry.stages, stage) for stage in stages]
        total = sum(time for time in times if time is not None) if entry.recovered else None
        table.add_row(str(number), *map(_format_seconds, times), Text(_format_seconds(total), "bold"))
    return table


def _format_seconds(milliseconds: int | None) -> str:
    return UNKNOWN if milliseconds is None else f"{milliseconds / 1000:.1f}"
