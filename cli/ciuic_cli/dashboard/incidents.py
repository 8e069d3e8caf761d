"""Combines the failures in a job's status with the operator's longer and more detailed record of them."""

import enum
from collections.abc import Iterable
from datetime import datetime

from msgspec.structs import replace
from pydantic.alias_generators import to_camel

from ciuic_api.reasons import Reason
from ciuic_api.records import Incident
from ciuic_api.status.goodput import STAGES
from ciuic_api.status.job import State
from ciuic_cli.client.job_summary import JobSummary
from ciuic_cli.client.kube import Json


class Outcome(enum.StrEnum):
    STALLED = "stalled"
    RESUMED = "resumed"
    """The stall ended without a restart."""
    RECOVERING = "recovering"
    RECOVERED = "recovered"
    INTERRUPTED = "interrupted"
    """Another failure or a suspension came before the next step."""
    FATAL = "fatal"


def merge_incidents(status: Json, recorded: Iterable[Incident]) -> list[Incident]:
    """Return all known incidents, oldest first. The status takes precedence, because the record is written later."""
    by_attempt = {incident.attempt: incident for incident in recorded}
    last = status.get("lastFailure") or {}
    entries = {
        entry.get("attempt", 0): entry for entry in (*([last] if last else ()), *status.get("failureHistory", ()))
    }
    for attempt, entry in entries.items():
        known = by_attempt.get(attempt)
        if known is None or known.failure is None:
            known = _build_incident(attempt, entry.get("failedAt") or entry["at"], entry)
        message = last["message"] if last and last.get("attempt", 0) == attempt else known.message
        by_attempt[attempt] = replace(known, failure=entry, message=message)
    attempt = status.get("attempt", 0)
    if status.get("reason") == Reason.NO_PROGRESS and attempt not in entries:
        known = by_attempt.get(attempt) or _build_incident(attempt, _find_stall_start(status), status)
        by_attempt[attempt] = replace(known, message=status.get("message", ""))
    return [by_attempt[attempt] for attempt in sorted(by_attempt)]


def _build_incident(attempt: int, time: str, source: Json) -> Incident:
    location: Json = {key: source.get(key) for key in ("rank", "slot", "node")}
    return Incident(attempt, datetime.fromisoformat(time).timestamp(), source["reason"], **location)


def _find_stall_start(status: Json) -> str:
    return str(status.get("internal", {}).get("diagnosticsRequestTime") or status["stateSince"])


def find_outcome(incident: Incident, job: JobSummary) -> Outcome:
    if incident.failure is None:
        return (
            Outcome.STALLED if (job.reason, job.attempt) == (Reason.NO_PROGRESS, incident.attempt) else Outcome.RESUMED
        )
    if incident.failure.get("recovered"):
        return Outcome.RECOVERED
    if job.state == State.FAILED and job.attempt == incident.attempt:
        return Outcome.FATAL
    if job.attempt == incident.attempt + 1 and not job.is_finished and job.state != State.SUSPENDED:
        return Outcome.RECOVERING
    return Outcome.INTERRUPTED


def get_stage_seconds(incident: Incident) -> dict[str, float]:
    """Return the duration of each finished recovery stage, in the order of the stages."""
    stages = (incident.failure or {}).get("stages") or {}
    return {stage: stages[to_camel(stage)] / 1000 for stage in STAGES if to_camel(stage) in stages}


def describe_incident(incident: Incident, job: JobSummary) -> Json:
    failure = incident.failure or {}
    return {
        **{
            field: getattr(incident, field)
            for field in ("attempt", "time", "reason", "message", "rank", "slot", "node")
        },
        "outcome": find_outcome(incident, job),
        "stages": get_stage_seconds(incident),
        "step": failure.get("step"),
        "lost_steps": failure.get("lostSteps"),
        "restored_step": (failure.get("restored") or {}).get("step"),
        "tier": failure.get("tier"),
        "false_positive": failure.get("falsePositive", False),
    }
