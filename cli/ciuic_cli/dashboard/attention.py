"""Decides which jobs need a person, and so the order of the list."""

import enum
from datetime import datetime, timedelta

from ciuic_api.reasons import Reason
from ciuic_api.status.job import TERMINAL, State
from deepseekjob.cluster.job_summary import JobSummary

RECENT_FAILURE = timedelta(days=1)
"""An older failure has probably been seen, and would hide the new ones."""


class Urgency(enum.IntEnum):
    """The members are in the order of the list."""

    STOPPED = 0
    """The job has failed, has stalled or cannot start."""
    TROUBLED = 1
    """The job restarts or has a warning."""
    RUNNING = 2
    WAITING = 3
    FINISHED = 4

    @property
    def group(self) -> str:
        """The name under which the list counts the job."""
        return "attention" if self <= Urgency.TROUBLED else self.name.lower()


def rate_urgency(job: JobSummary, now: datetime) -> Urgency:
    if job.state == State.COMPLETE:
        return Urgency.FINISHED
    if job.state == State.FAILED:
        failed_at = job.completion_time or job.state_since
        is_old = failed_at is not None and now - datetime.fromisoformat(failed_at) > RECENT_FAILURE
        return Urgency.FINISHED if is_old else Urgency.STOPPED
    if job.reason == Reason.NO_PROGRESS or is_blocked(job):
        return Urgency.STOPPED
    if job.other_warnings or (job.state == State.RESTARTING and job.reason != Reason.QUEUED):
        return Urgency.TROUBLED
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
