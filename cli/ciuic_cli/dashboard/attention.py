"""Decides which jobs need a person, and so the order of the list."""

import enum
from datetime import datetime, timedelta

from ciuic_api.reasons import Reason
from ciuic_api.status.job import TERMINAL, State
from deepseekjob.cluster.job_summary import JobSummary

RECENT_END = timedelta(days=1)
"""The problem of a job that has ended earlier has probably been seen, and would hide the new ones."""


class Urgency(enum.IntEnum):
    """The members are in the order of the list."""

    STOPPED = 0
    """The job has failed, has stalled or cannot start."""
    TROUBLED = 1
    """The job restarts or has a warning."""
    RUNNING = 2
    WAITING = 3
    SUSPENDED = 4
    """A user has stopped the job."""
    FINISHED = 5

    @property
    def group(self) -> str:
        """The name under which the list counts the job."""
        return "attention" if self <= Urgency.TROUBLED else self.name.lower()


def rate_urgency(job: JobSummary, now: datetime) -> Urgency:
    if job.state in TERMINAL:
        ended_at = job.completion_time or job.state_since
        if ended_at is not None and now - datetime.fromisoformat(ended_at) > RECENT_END:
            return Urgency.FINISHED
        if job.state == State.FAILED:
            return Urgency.STOPPED
        return Urgency.TROUBLED if job.other_warnings else Urgency.FINISHED
    if job.reason == Reason.NO_PROGRESS or is_blocked(job):
        return Urgency.STOPPED
    if job.other_warnings or (job.state == State.RESTARTING and job.reason != Reason.QUEUED):
        return Urgency.TROUBLED
    if job.reason == Reason.SUSPENDED:
        return Urgency.SUSPENDED
    return Urgency.RUNNING if job.state == State.RUNNING else Urgency.WAITING


def is_blocked(job: JobSummary) -> bool:
    """Return whether the job cannot start without a person.

    A job that has released its pods for such a cause stays blocked while it tries again, except in a queue.
    """
    if job.state in (*TERMINAL, State.RUNNING, State.SUSPENDED) or job.reason == Reason.QUEUED:
        return False
    if job.release is not None and job.release.blocker is not None:
        return True
    return Reason.parse(job.reason).entry.blocks and not job.announces_restart
