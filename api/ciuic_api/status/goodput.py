"""Status models for goodput accounting and recovery timing. All durations are integer milliseconds."""

from typing import Annotated

from pydantic import Field

from ciuic_api.schema import Schema

STAGES = ("detect", "decide", "kill", "backoff", "pods", "restore", "start", "first_step")
"""A recovery passes through these stages in order. Each stage starts when the previous one ends."""


class Stages(Schema):
    """The duration of each completed recovery stage in milliseconds. A stage too short to measure is 0."""

    detect: int = 0
    """Time from the failure until the operator could detect it. Pod and node failures are dated by when Kubernetes
    reported them.
    """
    decide: int = 0
    """Time until the operator decided to restart. For a hang, this includes collecting and analyzing stack traces."""
    kill: int | None = None
    """Time until all ranks of the failed attempt had exited in the remaining pods."""
    backoff: int | None = None
    """Time until the restart policy allowed the next start. Absent if it required no wait."""
    pods: int | None = None
    """Time until all pods were ready, a checkpoint was selected, and the agents were instructed to start the ranks."""
    restore: int | None = None
    """Time until every pod had fetched its checkpoint shards and launched its ranks."""
    start: int | None = None
    """Time until every rank had completed the rendezvous and loaded its checkpoint shard."""
    first_step: int | None = None
    """Time until the first training step after the restart completed."""


class ProgressMark(Schema):
    """A sample of the job's elapsed and productive time, taken when a training step completed or a stall ended."""

    step: int
    elapsed_milliseconds: int
    """Time since the ranks first started, excluding suspensions."""
    productive_milliseconds: int
    """The part of the elapsed time that was spent on steps that were not lost, without stalls and saves."""


class Goodput(Schema):
    """The job's productive time since its ranks first started. Time spent on lost steps is subtracted."""

    since: str
    """When the ranks first started, in RFC 3339 format with milliseconds."""
    suspended_milliseconds: int = 0
    """The total duration of the job's past suspensions."""
    suspended_since: str | None = None
    """When the current suspension began, in RFC 3339 format with milliseconds. Accounting is paused while it is set."""
    attempt: int = 0
    """The attempt that completed the latest step. The time between its steps counts as productive."""
    save_milliseconds: int = 0
    """The pauses of this attempt's saves that have been subtracted from that time."""
    stalled_milliseconds: int = 0
    """The total duration of the stalls that have ended without a restart."""
    repeated_milliseconds: int = 0
    """The total time of the steps that were lost."""
    resumed_at_milliseconds: int | None = None
    """The elapsed time at which the ranks started after a suspension. Absent once they have completed a step."""
    resume_milliseconds: int = 0
    """The total time from such starts to their first steps."""
    step_offset: int = 0
    """The number added to the job's step in `marks`, if a script counts from zero again and had no checkpoint
    restored."""
    marks: Annotated[tuple[ProgressMark, ...], Field(min_length=1, max_length=24)]
    """Progress samples: the first two, two per 10 minutes of the last hour, and the latest ones. Values between samples
    are interpolated linearly.
    """

    @property
    def first_step_mark(self) -> ProgressMark:
        """The sample after which productive time begins. A script may count its steps from any number."""
        return next((mark for mark in reversed(self.marks) if not mark.productive_milliseconds), self.marks[0])

    @property
    def step_milliseconds(self) -> float:
        """The mean duration of the steps that were not lost, or 0 if it is unknown."""
        last = self.marks[-1]
        return last.productive_milliseconds / max(1, last.step - self.first_step_mark.step)
