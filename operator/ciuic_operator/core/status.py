"""These pure helpers read and update a job's status, including its conditions and timestamps."""

from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, Concatenate, ParamSpec

from ciuic_api.conditions import ConditionKind
from ciuic_api.reasons import Reason
from ciuic_api.status.job import (
    MAX_LINEAGE_LINKS,
    MAX_SKIPS,
    Condition,
    Failure,
    FailureRecord,
    JobStatus,
    LineageLink,
    State,
)
from ciuic_api.status.waits import Wait


def timestamp(time: datetime) -> str:
    return time.astimezone(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def parse_time(text: str) -> datetime:
    return datetime.fromisoformat(text)


def seconds_since(text: str | None, now: datetime) -> float:
    """Return the seconds since an RFC 3339 timestamp, or 0 if the timestamp is not set."""
    return (now - parse_time(text)).total_seconds() if text else 0.0


def is_overdue(wait: Wait, now: datetime) -> bool:
    return wait.deadline is not None and now >= parse_time(wait.deadline)


Fields = ParamSpec("Fields")


def _make_updater(_constructor: Callable[Fields, JobStatus]) -> Callable[Concatenate[JobStatus, Fields], JobStatus]:
    """Borrow the constructor's signature, so that mypy checks the field names and types of every update."""

    def update(status: JobStatus, /, *_: Fields.args, **updates: Fields.kwargs) -> JobStatus:
        old = vars(status)
        new = {name: value for name, value in updates.items() if value is not old[name] and value != old[name]}
        return status.model_copy(update=new) if new else status

    return update


update_status = _make_updater(JobStatus)
"""Return a copy of the status with the given fields replaced, or the same object if no value differs."""


def set_state(
    status: JobStatus, state: State, reason: Reason, message: str, now: datetime, generation: int
) -> JobStatus:
    """Return a copy of the job status with the given state, reason and message, and with matching conditions."""
    since = status.state_since if status.state is state and status.state_since else timestamp(now)
    status = update_status(
        status,
        state=state,
        state_since=since,
        reason=str(reason),
        message=message,
        announces_restart=False,
        observed_generation=generation,
    )
    desired = {
        ConditionKind.RUNNING: state is State.RUNNING,
        ConditionKind.RESTARTING: state is State.RESTARTING,
        ConditionKind.SUSPENDED: state is State.SUSPENDED,
        ConditionKind.COMPLETE: state is State.COMPLETE,
        ConditionKind.FAILED: state is State.FAILED,
    }
    current = {condition.type: (condition.status, condition.reason) for condition in status.conditions}
    for kind, active in desired.items():
        # Messages contain counters. Following each change would turn every progress update into an immediate write.
        if current.get(kind) != (str(active), reason):
            status = set_condition(status, kind, active, str(reason), message if active else "", now)
    return status


def transition_condition(
    status: JobStatus, kind: ConditionKind, active: bool, reason: str, message: str, now: datetime, **details: Any
) -> JobStatus:
    """Set a condition only if its value changes, so that it keeps the reason and message of its last transition."""
    if any(condition.type == kind and condition.status == str(active) for condition in status.conditions):
        return status
    return set_condition(status, kind, active, reason, message if active else "", now, **details)


def set_condition(
    status: JobStatus, kind: ConditionKind, active: bool, reason: str, message: str, now: datetime, **details: Any
) -> JobStatus:
    """Replace a condition. Its lastTransitionTime is kept unless its value changes."""
    conditions = {condition.type: condition for condition in status.conditions}
    previous = conditions.get(kind)
    since = timestamp(now)
    if previous is not None and previous.status == str(active):
        since = previous.last_transition_time
    conditions[kind] = Condition(
        type=str(kind),
        status=str(active),
        reason=reason,
        message=message,
        **details,
        last_transition_time=since,
        observed_generation=status.observed_generation,
    )
    return update_status(status, conditions=tuple(conditions[name] for name in sorted(conditions)))


def set_observed_generation(status: JobStatus, generation: int) -> JobStatus:
    """Mark the status and all its conditions as current. `kubectl wait` ignores conditions of an older generation."""
    conditions = status.conditions
    if any(condition.observed_generation != generation for condition in conditions):
        conditions = tuple(condition.model_copy(update={"observed_generation": generation}) for condition in conditions)
    return update_status(status, observed_generation=generation, conditions=conditions)


def find_active_condition(status: JobStatus, kind: str) -> Condition | None:
    """Return the condition of the given type if its status is True, otherwise None."""
    return next(
        (existing for existing in status.conditions if existing.type == kind and existing.status == "True"), None
    )


def remove_condition(status: JobStatus, condition: Condition) -> JobStatus:
    """Return a copy of the job status without the given condition, so that it can be set again with new content."""
    return update_status(
        status, conditions=tuple(existing for existing in status.conditions if existing is not condition)
    )


def append_lineage_link(status: JobStatus, link: LineageLink) -> JobStatus:
    """Append an attempt to the checkpoint lineage in the job status, dropping the oldest entries if it is full.

    S3 records only the attempts up to the last committed checkpoint. If a dropped attempt is newer than that, the next
    entry inherits its parent, restored checkpoint and skipped samples.
    """
    links, committed = [*status.lineage, link], status.last_committed
    while len(links) > MAX_LINEAGE_LINKS:
        dropped = links.pop(0)
        if committed is None or dropped.attempt > committed.attempt:
            links[0] = links[0].model_copy(
                update={
                    "parent": dropped.parent,
                    "restored": dropped.restored,
                    "skips": (*dropped.skips, *links[0].skips)[-MAX_SKIPS:],
                }
            )
    return update_status(status, lineage=tuple(links))


def follows_failure(status: JobStatus, failure: Failure | FailureRecord) -> bool:
    """Return whether the current attempt is the automatic restart after a failure, with no suspension or retry between."""
    return status.previous_attempt == failure.attempt and failure.at >= (status.start_time or "")


def has_started_before(status: JobStatus) -> bool:
    """Return whether the job's ranks have run, which shows that its spec can pass preflight."""
    return has_made_progress(status) or bool(status.failure_history)


def has_made_progress(status: JobStatus) -> bool:
    """Return whether the job has completed a step, started with or written a checkpoint, or reached the minimum uptime."""
    # A new job inherits the last checkpoint of its run before any of its own ranks have started.
    has_checkpoint = status.last_committed is not None and (status.ranks_started or bool(status.failure_history))
    return status.highest_step > 0 or has_checkpoint or status.min_uptime_reached
