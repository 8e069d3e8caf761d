"""Divides a job's elapsed time into productive time and the causes of lost time."""

from collections.abc import Iterable
from datetime import datetime

from ciuic_api.reasons import Reason
from ciuic_api.records import Incident
from ciuic_api.status.job import State
from deepseekjob.cluster.job_summary import JobSummary

from .incidents import get_stage_seconds

STAGES_BY_CAUSE = {
    "detection": ("detect", "decide"),
    "replacement": ("kill", "pods"),
    "backoff": ("backoff",),
    "restart": ("restore", "start", "first_step"),
}


def break_down_time(job: JobSummary, incidents: Iterable[Incident], now: datetime) -> dict[str, float] | None:
    """Return seconds by cause, which add up to the elapsed time of the ETTR. Return None if it was not measured."""
    goodput = job.goodput
    if goodput is None or len(goodput.marks) < 2 or job.ettr is None:
        return None
    first_step = goodput.marks[1]
    last = goodput.marks[-1]
    productive = last.productive_milliseconds / 1000
    elapsed = last.elapsed_milliseconds / 1000
    is_training = job.state in (State.RUNNING, State.COMPLETE) and job.reason != Reason.NO_PROGRESS
    end = goodput.suspended_since or job.completion_time
    if not is_training:
        ended_at = datetime.fromisoformat(end) if end else now
        duration = ended_at - datetime.fromisoformat(goodput.since)
        elapsed = max(elapsed, duration.total_seconds() - goodput.suspended_milliseconds / 1000)
    stages = [get_stage_seconds(incident) for incident in incidents]
    causes = {"startup": (first_step.elapsed_milliseconds - first_step.productive_milliseconds) / 1000}
    for cause, names in STAGES_BY_CAUSE.items():
        causes[cause] = sum(seconds.get(name, 0.0) for seconds in stages for name in names)
    causes["restart"] += goodput.resume_milliseconds / 1000
    causes["stalls"] = goodput.stalled_milliseconds / 1000
    # A stored status may have only the number of the lost steps.
    causes["repeated"] = (goodput.repeated_milliseconds or job.lost_steps * goodput.step_milliseconds) / 1000
    # The causes overlap if the job failed before its first step. None may exceed the time that is left.
    remaining = elapsed - productive
    for cause, seconds in causes.items():
        causes[cause] = min(seconds, remaining)
        remaining -= causes[cause]
    if is_training or end:
        causes["other"] = remaining
    else:
        causes["ongoing"] = remaining
    return {"productive": productive, **causes}
