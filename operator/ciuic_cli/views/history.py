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

from ciuic_api.reasons import HARDWARE_REASONS
from ciuic_api.status.goodput import STAGES
from ciuic_api.status.job import RECENT_FAILURES, TERMINAL

Json = Mapping[str, Any]
UNKNOWN = "-"


def history_view(job: Json) -> RenderableType:
    """Render the failure history of a DeepSeekJob object as returned by the API server."""
    status = job.get("status") or {}
    ledger = status.get("failureHistory") or []
    name = Text.assemble((job["metadata"]["name"], "bold"), "  ")
    scripted = "command" in (job.get("spec") or {})
    if not ledger:
        return Group(name.append("no failures"), Text(totals(status, scripted), style="dim"))
    some = f"{len(ledger)} failures" if len(ledger) > 1 else "failure"
    if len(ledger) > RECENT_FAILURES:
        some = f"{RECENT_FAILURES} failures, and {len(ledger) - RECENT_FAILURES} older that restart limits depend on"
    older = (status.get("restarts") or {}).get("total", 0) > len(ledger) or len(ledger) >= RECENT_FAILURES
    if older:
        name.append(f"the newest {some}")
    else:
        name.append(some if len(ledger) > 1 else "1 failure")
    parts: list[RenderableType] = [
        name,
        Text(),
        _failures(ledger, status, scripted),
    ]
    if any(entry.get("stages") for entry in ledger):
        parts += [Text(), Text("Recovery time by stage (seconds)", style="dim"), _stages(ledger)]
    return Group(*parts, Text(), Text(totals(status, scripted)))


def totals(status: Json, scripted: bool) -> str:
    """Summarize restarts, lost steps and ETTR in one line. Lost steps are omitted for custom scripts."""
    counts = status.get("restarts") or {}
    progress = status.get("progress", {})
    failures = counts.get("software", 0) + counts.get("hardware", 0)
    parts = [
        f"restarts {counts.get('total', 0)} ({failures} after failures, {counts.get('disruption', 0)} after disruptions)"
    ]
    if counts.get("falsePositive"):
        parts.append(f"{counts['falsePositive']} false positive")
    if not scripted:
        parts.append(f"{progress.get('lostSteps', 0):,} steps lost")
    if ratio := ettr(progress.get("ettr"), progress.get("ettrLastHour")):
        parts.append(f"ETTR {ratio}")
    return "  ·  ".join(parts)


def ettr(whole: str | None, last_hour: str | None) -> str:
    """Format the effective training time ratio as `97.3 % (last hour 95.0 %)`, or return an empty string if unknown."""
    if whole is None:
        return ""
    return f"{_percent(whole)} (last hour {_percent(last_hour)})" if last_hour is not None else _percent(whole)


def _percent(share: str) -> str:
    return f"{100 * float(share):.1f} %"


def _class(entry: Json) -> str:
    if not entry.get("countsTowardLimit", True):
        return "disruption"
    return "hardware" if entry.get("reason") in HARDWARE_REASONS else "software"


def _failures(ledger: list[Json], status: Json, scripted: bool) -> Table:
    table = Table(box=None, pad_edge=False, header_style="dim")
    for heading in ("#", "WHEN (UTC)", "REASON", "CLASS", "SOURCE", "RECOVERY", "LOST"):
        table.add_column(heading, overflow="fold", justify="right" if heading in ("#", "LOST") else "left")
    for number, entry in enumerate(ledger, 1):
        lost = entry.get("lostSteps")
        table.add_row(
            str(number),
            _when(entry),
            Text(entry.get("reason", ""), "yellow" if entry.get("recovered") else "red"),
            _class(entry) + (", false positive" if entry.get("falsePositive") else ""),
            _who(entry),
            _then(entry, status, newest=number == len(ledger), scripted=scripted),
            UNKNOWN if lost is None else f"{lost:,}",
        )
    return table


def _when(entry: Json) -> str:
    moment = datetime.fromisoformat(entry.get("failedAt") or entry["at"])
    return moment.astimezone(UTC).strftime("%Y-%m-%d %H:%M:%S")


def _who(entry: Json) -> str:
    rank, slot, node = entry.get("rank"), entry.get("slot"), entry.get("node")
    process = None
    if rank is not None:
        process = f"rank {rank}"
    elif slot is not None:
        process = f"slot {slot}"
    return ", ".join(filter(None, (process, node))) or UNKNOWN


def _then(entry: Json, status: Json, newest: bool, scripted: bool) -> str:
    """Describe the step from which the job restarted after a failure, and the outcome if it has not recovered."""
    stages = entry.get("stages")
    if not stages:
        return UNKNOWN
    restored, tier = entry.get("restored"), entry.get("tier")
    start = ""
    if restored:
        start = f"from step {restored['step']} ({tier})"
    elif scripted and "restore" in stages:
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


def _stages(ledger: list[Json]) -> Table:
    table = Table(box=None, pad_edge=False, header_style="dim")
    for heading in ("#", *(stage.replace("_", " ").upper() for stage in STAGES), "ALL"):
        table.add_column(heading, justify="right")
    for number, entry in enumerate(ledger, 1):
        stages = entry.get("stages")
        if not stages:
            continue
        times = [stages.get(to_camel(stage)) for stage in STAGES]
        every = sum(time for time in times if time is not None) if entry.get("recovered") else None
        table.add_row(str(number), *(_seconds(time) for time in times), Text(_seconds(every), "bold"))
    return table


def _seconds(milliseconds: int | None) -> str:
    return UNKNOWN if milliseconds is None else f"{milliseconds / 1000:.1f}"
