"""Renders a job's recent failures, with the recovery time and lost steps of each.

Missing and unknown recovery stages are tolerated, because the operator may be older or newer than the CLI.
"""

from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

from pydantic.alias_generators import to_camel
from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from ciuic_api.capabilities import read_capabilities
from ciuic_api.plurals import format_count
from ciuic_api.reasons import HARDWARE_REASONS
from ciuic_api.status.goodput import STAGES
from ciuic_api.status.job import RECENT_FAILURES, TERMINAL

Json = Mapping[str, Any]
UNKNOWN = "-"


def render_history(job: Json) -> RenderableType:
    """Render the failure history of a DeepSeekJob object as returned by the API server."""
    status = job.get("status") or {}
    history = status.get("failureHistory") or []
    name = Text.assemble((job["metadata"]["name"], "bold"), "  ")
    resumes_exactly = read_capabilities(job.get("spec") or {}).resumes_exactly
    if not history:
        return Group(name.append("no failures"), Text(format_totals(status, resumes_exactly), style="dim"))
    count_text = f"{len(history)} failures" if len(history) > 1 else "failure"
    if len(history) > RECENT_FAILURES:
        count_text = (
            f"{RECENT_FAILURES} failures, and {len(history) - RECENT_FAILURES} older that restart limits depend on"
        )
    older = (status.get("restarts") or {}).get("total", 0) > len(history) or len(history) >= RECENT_FAILURES
    if older:
        name.append(f"the newest {count_text}")
    else:
        name.append(count_text if len(history) > 1 else "1 failure")
    parts: list[RenderableType] = [
        name,
        Text(),
        _render_failures(history, status, resumes_exactly),
    ]
    if any(entry.get("stages") for entry in history):
        parts += [Text(), Text("Recovery time by stage (seconds)", style="dim"), _render_stages(history)]
    return Group(*parts, Text(), Text(format_totals(status, resumes_exactly)))


def format_totals(status: Json, resumes_exactly: bool) -> str:
    """Summarize restarts, lost steps and ETTR in one line. Lost steps may be unknown unless the job resumes exactly."""
    counts = status.get("restarts") or {}
    progress = status.get("progress", {})
    failures = counts.get("software", 0) + counts.get("hardware", 0)
    parts = [
        f"restarts {counts.get('total', 0)} ({failures} after failures, {counts.get('disruption', 0)} after disruptions)"
    ]
    if counts.get("falsePositive"):
        parts.append(f"{counts['falsePositive']} false positive")
    if resumes_exactly or progress.get("lostSteps"):
        parts.append(f"{format_count(progress.get('lostSteps', 0), 'step')} lost")
    if ratio := format_ettr(progress.get("ettr"), progress.get("ettrLastHour")):
        parts.append(f"ETTR {ratio}")
    return "  ·  ".join(parts)


def format_ettr(overall: str | None, last_hour: str | None) -> str:
    """Format the effective training time ratio as `97.3 % (last hour 95.0 %)`, or return an empty string if unknown."""
    if overall is None:
        return ""
    return (
        f"{_format_percent(overall)} (last hour {_format_percent(last_hour)})"
        if last_hour is not None
        else _format_percent(overall)
    )


def _format_percent(ratio: str) -> str:
    return f"{100 * float(ratio):.1f} %"


def _classify_failure(entry: Json) -> str:
    if not entry.get("countsTowardLimit", True):
        return "disruption"
    return "hardware" if entry.get("reason") in HARDWARE_REASONS else "software"


def _render_failures(history: list[Json], status: Json, resumes_exactly: bool) -> Table:
    table = Table(box=None, pad_edge=False, header_style="dim")
    for heading in ("#", "WHEN (UTC)", "REASON", "CLASS", "SOURCE", "RECOVERY", "LOST"):
        table.add_column(heading, overflow="fold", justify="right" if heading in ("#", "LOST") else "left")
    for number, entry in enumerate(history, 1):
        lost = entry.get("lostSteps")
        table.add_row(
            str(number),
            _format_time(entry),
            Text(entry.get("reason", ""), "yellow" if entry.get("recovered") else "red"),
            _classify_failure(entry) + (", false positive" if entry.get("falsePositive") else ""),
            _format_source(entry),
            _format_recovery(entry, status, newest=number == len(history), resumes_exactly=resumes_exactly),
            UNKNOWN if lost is None else f"{lost:,}",
        )
    return table


def _format_time(entry: Json) -> str:
    moment = datetime.fromisoformat(entry.get("failedAt") or entry["at"])
    return moment.astimezone(UTC).strftime("%Y-%m-%d %H:%M:%S")


def _format_source(entry: Json) -> str:
    rank, slot, node = entry.get("rank"), entry.get("slot"), entry.get("node")
    process = None
    if rank is not None:
        process = f"rank {rank}"
    elif slot is not None:
        process = f"slot {slot}"
    return ", ".join(filter(None, (process, node))) or UNKNOWN


def _format_recovery(entry: Json, status: Json, newest: bool, resumes_exactly: bool) -> str:
    """Describe the step from which the job restarted after a failure, and the outcome if it has not recovered."""
    stages = entry.get("stages")
    if not stages:
        return UNKNOWN
    restored, tier = entry.get("restored"), entry.get("tier")
    start = ""
    if restored:
        start = f"from step {restored['step']} ({tier})"
    elif not resumes_exactly and "restore" in stages:
        start = "script restarted"
    elif tier:
        start = "from step 0"
    if entry.get("recovered"):
        return start
    finished = status.get("state") in TERMINAL
    if newest and not finished and status.get("attempt") == entry.get("attempt", 0) + 1:
        outcome = "in progress"
    elif newest and finished and not start:
        outcome = "not restarted"
    else:
        outcome = "interrupted"
    return f"{start}, {outcome}" if start else outcome


def _render_stages(history: list[Json]) -> Table:
    table = Table(box=None, pad_edge=False, header_style="dim")
    for heading in ("#", *(stage.replace("_", " ").upper() for stage in STAGES), "ALL"):
        table.add_column(heading, justify="right")
    for number, entry in enumerate(history, 1):
        stages = entry.get("stages")
        if not stages:
            continue
        times = [stages.get(to_camel(stage)) for stage in STAGES]
        total = sum(time for time in times if time is not None) if entry.get("recovered") else None
        table.add_row(str(number), *(_format_seconds(time) for time in times), Text(_format_seconds(total), "bold"))
    return table


def _format_seconds(milliseconds: int | None) -> str:
    return UNKNOWN if milliseconds is None else f"{milliseconds / 1000:.1f}"
