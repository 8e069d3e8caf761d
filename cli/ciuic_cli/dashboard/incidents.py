"""Describes a job's failures and stalls with their outcome and the stages of their recovery."""

import enum

from pydantic.alias_generators import to_camel

from ciuic_api.reasons import Reason
from ciuic_api.records import Incident
from ciuic_api.status.goodput import STAGES
from ciuic_api.status.job import State
from ciuic_api.status.resume import CONTINUED
from deepseekjob.cluster.job_summary import JobSummary
from deepseekjob.cluster.kube import Json


class IncidentState(enum.StrEnum):
    STALLED = "stalled"
    RESUMED = "resumed"
    """The stall ended without a restart."""
    RECOVERING = "recovering"
    RECOVERED = "recovered"
    INTERRUPTED = "interrupted"
    """Another failure or a suspension came before the next step."""
    UNFINISHED = "unfinished"
    """The job failed before the next step without another failure, for example at its time limit."""
    FATAL = "fatal"


def find_outcome(incident: Incident, job: JobSummary) -> IncidentState:
    if not incident.is_failure:
        if job.reason == Reason.NO_PROGRESS and job.attempt == incident.attempt:
            return IncidentState.STALLED
        return IncidentState.RESUMED
    if "recoveredSeconds" in incident.problem:
        return IncidentState.RECOVERED
    if job.state == State.FAILED and job.attempt == incident.attempt:
        return IncidentState.FATAL
    if job.attempt == incident.attempt + 1 and not job.is_finished and job.state != State.SUSPENDED:
        return IncidentState.RECOVERING
    if job.state == State.FAILED and job.previous_attempt == incident.attempt and not has_failed_again(incident, job):
        return IncidentState.UNFINISHED
    return IncidentState.INTERRUPTED


def has_failed_again(incident: Incident, job: JobSummary) -> bool:
    """Return whether a later attempt has had a failure. Drains and requested restarts do not count."""
    return any(each.attempt > incident.attempt and each.counts_toward_limit for each in job.failure_history)


def get_stage_seconds(incident: Incident) -> dict[str, float]:
    """Return the duration of each finished recovery stage, in the order of the stages."""
    stages = incident.problem.get("stages") or {}
    return {stage: stages[to_camel(stage)] / 1000 for stage in STAGES if to_camel(stage) in stages}


def describe_incident(incident: Incident, job: JobSummary) -> Json:
    failure = incident.problem
    return {
        "attempt": incident.attempt,
        "time": incident.time,
        **{field: failure.get(field) for field in ("reason", "cause", "remedy", "rank", "slot", "node")},
        "outcome": find_outcome(incident, job),
        "stages": get_stage_seconds(incident),
        "step": failure.get("step") or None,  # It is also 0 if the steps are not counted.
        "lost_steps": failure.get("lostSteps"),
        "restored_step": _find_resumed_step(failure, job),
        "resume": failure.get("resume"),
        "tier": failure.get("tier"),
        "earlier_stalls": incident.earlier_stalls,
        "false_positive": failure.get("falsePositive", False),
    }


def _find_resumed_step(failure: Json, job: JobSummary) -> int | None:
    """Return the step from which training continued. A restored checkpoint alone does not show that for a script."""
    resume = failure.get("resume") or {}
    step: int | None = resume.get("step")
    is_exact = job.capabilities.has_managed_loop
    if step is None and "lostSteps" in failure and not (is_exact and "restored" in failure):
        # The script's first step has shown where it continued.
        step = max(0, failure.get("step", 0) - failure["lostSteps"])
    if step is None and (is_exact or (resume.get("outcome") in CONTINUED and not job.counts_saves)):
        step = (failure.get("restored") or {}).get("step")
    return step
