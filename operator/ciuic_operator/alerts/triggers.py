"""Derives alerts from the change between two persisted statuses of a job.

Alerts are edge-triggered, so a restarted operator does not repeat those that its predecessor sent.
"""

from collections.abc import Callable, Iterator, Sequence
from datetime import datetime
from functools import partial
from typing import Any

from ciuic_api.conditions import NOT_DETECTED_YET
from ciuic_api.reasons import Reason
from ciuic_api.spec.alerts import AlertKind
from ciuic_api.status.job import INACTIVE_STATES, TERMINAL, Condition, Failure, FailureRecord, JobStatus, State
from ciuic_operator.core.model import Job, get_current_step
from ciuic_operator.core.status import find_active_condition, follows_failure, seconds_since

from .model import Alert

NEEDS_INTERVENTION = frozenset(
    {
        Reason.INVALID_SPEC,
        Reason.MEMORY_TIER_TOO_SMALL,
        Reason.WAITING_FOR_OLD_PODS,
        Reason.SCHEDULER_UNAVAILABLE,
        Reason.UNSCHEDULABLE,
        Reason.PODS_RELEASED,
        Reason.IMAGE_UNAVAILABLE,
        Reason.POD_CONFIG_ERROR,
        Reason.POD_FAILED,
        Reason.AGENT_UNREACHABLE,
        Reason.PREFLIGHT_FAILED,
        Reason.GPU_FAULT,
        Reason.CORRELATED_FAILURE,
        Reason.WAITING_FOR_STORE,
        Reason.WAITING_FOR_CHECKPOINT,
        Reason.STORE_REFUSED,
        Reason.RUN_OWNED,
        Reason.RUN_OWNERSHIP_CONFLICT,
    }
)
"""A job that is waiting for one of these reasons usually stays blocked until a user intervenes."""

CONDITIONS = (
    AlertKind.CHECKPOINT_STALE,
    AlertKind.CHECKPOINT_UNUSED,
    AlertKind.CHECKPOINT_IGNORED,
    AlertKind.TRANSPORT_DEGRADED,
    AlertKind.GRACE_PERIOD_TOO_SHORT,
    AlertKind.STALLED,
    AlertKind.LOG_RULE_TRIGGERED,
    AlertKind.GPU_FAULT,
    AlertKind.RESOURCE_PRESSURE,
    AlertKind.SLOW_RANK,
    AlertKind.PRECISION_UNAVAILABLE,
    AlertKind.SPARE_NOT_READY,
    AlertKind.AGENT_UNREACHABLE,
    AlertKind.OPERATOR_MISMATCH,
    AlertKind.NETWORK_PARTITION,
)
"""These alerts fire when the condition of the same name becomes True and resolve when it becomes False."""
ONE_SHOT_KINDS = (
    AlertKind.CHECKPOINT_UNUSED,
    AlertKind.CHECKPOINT_IGNORED,
    AlertKind.LOG_RULE_TRIGGERED,
    AlertKind.GPU_FAULT,
    AlertKind.PRECISION_UNAVAILABLE,
)
"""These alerts fire for each new finding and are never resolved, because a cleared condition does not imply a fix."""
PER_ATTEMPT_KINDS = (AlertKind.STALLED, AlertKind.AGENT_UNREACHABLE, AlertKind.SLOW_RANK, AlertKind.NETWORK_PARTITION)
"""These conditions are cleared when an attempt ends, which is not announced as a recovery."""


def is_waiting(status: JobStatus) -> bool:
    """Return whether the job is blocked and needs intervention, as opposed to restarting for the same reason."""
    return (
        status.state not in (*TERMINAL, State.RUNNING)
        and status.reason in NEEDS_INTERVENTION
        and not status.announces_restart
    )


def is_restarting(status: JobStatus) -> bool:
    """Return whether the attempt that follows the job's last failure has yet to resume training."""
    failure = status.last_failure
    if failure is None or failure.recovered_seconds is not None or not follows_failure(status, failure):
        return False
    return status.state not in INACTIVE_STATES


def detect_alerts(job: Job, before: JobStatus, now: datetime) -> Iterator[Alert]:
    """Yield the alerts for the change from the status `before` to the job's current status."""
    after = job.status
    alert = _make_alert_factory(job, now)
    step, committed = _find_known_step(job), _find_committed_step(job)
    failures = _find_consecutive_failures(after.failure_history)
    failure = after.last_failure
    restarted = after.restarts.total > before.restarts.total
    inactive = after.state in INACTIVE_STATES

    if restarted and failure is not None:
        yield alert(kind=AlertKind.RESTARTING, step=step, **_get_failure_fields(failure))
    if after.reason == Reason.NO_CHECKPOINT_YET and before.reason != after.reason:
        yield alert(kind=AlertKind.NO_CHECKPOINT_YET, step=_find_failed_step(job, failures), checkpoint_step=0)
    if failure is not None and failure.recovered_seconds is not None and not _is_same_recovery(failure, before):
        failed_step, resumed_step = _find_repeated_steps(job, before, failures)
        yield alert(
            kind=AlertKind.RECOVERED,
            step=failed_step,
            checkpoint_step=resumed_step,
            **(
                _get_failure_fields(failure)
                | {"seconds": _compute_downtime_seconds(failures, failure.recovered_seconds, now)}
            ),
        )
    if is_waiting(after) and (before.reason != after.reason or not is_waiting(before)):
        yield alert(kind=AlertKind.WAITING)
    if is_waiting(before) and not is_waiting(after):
        yield alert(kind=AlertKind.WAITING, resolved=True, quiet=after.state in TERMINAL, message="")
    if is_restarting(before) and not is_restarting(after):
        yield alert(kind=AlertKind.RESTARTING, resolved=True, quiet=True, message="")
    for kind in CONDITIONS:
        previous, current = find_active_condition(before, kind), find_active_condition(after, kind)
        if current and current.reason == NOT_DETECTED_YET:
            continue
        if current and (
            not previous
            or previous.reason != current.reason
            or (kind in ONE_SHOT_KINDS and _has_new_finding(previous, current))
        ):
            # The location belongs to the first finding, which may already have been reported.
            is_same = previous is not None and kind in ONE_SHOT_KINDS and previous.slot == current.slot
            details = {"message": current.message} if is_same else _get_detail_fields(current)
            yield alert(kind=kind, reason=str(kind), step=step, checkpoint_step=committed, **details)
        elif previous and not current and kind not in ONE_SHOT_KINDS:
            # Removing the pods clears a condition without fixing it. Uploads can still recover until then.
            pods_removed = inactive and kind is not AlertKind.CHECKPOINT_STALE
            attempt_ended = after.attempt != before.attempt or not before.ranks_started
            quiet = pods_removed or (attempt_ended and kind in PER_ATTEMPT_KINDS)
            resolution = partial(alert, resolved=True, quiet=quiet, message="")
            yield resolution(kind=kind, reason=str(kind), step=step, checkpoint_step=committed)
    if before.state is State.FAILED and after.state is not State.FAILED:
        yield alert(kind=AlertKind.FAILED, resolved=True, quiet=True, message="")
    if after.state in TERMINAL and before.state is not after.state:
        # Resuming a job resets start_time, so use the earlier of the two times.
        start_times = (after.start_time, after.goodput.since if after.goodput is not None else None)
        seconds = int(max(seconds_since(start, now) for start in start_times if start is not None))
        if after.state is State.COMPLETE:
            yield alert(kind=AlertKind.COMPLETE, step=step, seconds=seconds)
        else:
            # Only the failure that ended the job provides a location. Earlier ones were recovered from.
            location = (
                _get_failure_fields(failure) if failure is not None and failure.at == after.completion_time else {}
            )
            fields = location | {"reason": after.reason, "message": after.message, "seconds": seconds}
            checkpoint_step = committed if after.reason != Reason.CHECKPOINTS_LOST else None
            yield alert(kind=AlertKind.FAILED, step=step, checkpoint_step=checkpoint_step, **fields)


def resolve_open_alerts(job: Job, now: datetime) -> Iterator[Alert]:
    """Yield a resolution for every alert of a deleted job that is still firing."""
    status, policy = job.status, job.spec.run_policy
    kinds = [kind for kind in CONDITIONS if kind not in ONE_SHOT_KINDS and find_active_condition(status, kind)]
    if is_waiting(status):
        kinds.append(AlertKind.WAITING)
    if is_restarting(status):
        kinds.append(AlertKind.RESTARTING)
    # A job deleted by its TTL may not have been noticed yet, so its Failed alert keeps firing.
    if status.state is State.FAILED and policy.ttl_seconds_after_finished is None:
        kinds.append(AlertKind.FAILED)
    for kind in kinds:
        yield _make_alert_factory(job, now)(kind=kind, resolved=True, quiet=True, message="")


def _make_alert_factory(job: Job, now: datetime) -> Callable[..., Alert]:
    status = job.status
    return partial(
        Alert,
        job_uid=job.uid,
        namespace=job.namespace,
        job=job.name,
        at=now,
        reason=status.reason,
        message=status.message,
        attempt=status.attempt,
        restarts=status.restarts.total,
    )


def _find_known_step(job: Job) -> int | None:
    """Return the job's last completed step, or None if it has reported no absolute step numbers."""
    step = get_current_step(job.status)
    if job.capabilities.has_steps or (step > 0 and not job.status.relative_step):
        return step
    return None


def _find_committed_step(job: Job) -> int | None:
    """Return the step of the newest checkpoint in the store, 0 if there is none yet, or None without a store."""
    if job.status.last_committed is not None:
        return job.status.last_committed.step
    return 0 if job.has_store else None


def _find_failed_step(job: Job, failures: Sequence[FailureRecord]) -> int | None:
    """Return the step that the job had reached before a series of failures, or None if it is unknown."""
    if failures and (job.capabilities.has_steps or failures[0].step > 0):
        return failures[0].step
    return None


def _find_repeated_steps(
    job: Job, before: JobStatus, failures: Sequence[FailureRecord]
) -> tuple[int | None, int | None]:
    """Return the step that a recovered job had reached and the one from which it resumed. Each is None if unknown."""
    failed_step, restored = _find_failed_step(job, failures), job.status.restored
    if job.capabilities.resumes_exactly:
        return failed_step, restored.step if restored is not None else 0
    # The job may ignore the restored checkpoint, so only the loss that its first step revealed counts.
    if failed_step is None or failures[-1].lost_steps is None:
        return None, None
    failed_step = get_current_step(before) or failed_step
    return failed_step, failed_step - failures[-1].lost_steps


def _find_consecutive_failures(history: Sequence[FailureRecord]) -> list[FailureRecord]:
    """Return the latest series of failures with no recovery between them, oldest first."""
    failures: list[FailureRecord] = []
    for entry in reversed(history):
        if failures and (entry.recovered or entry.attempt != failures[0].attempt - 1):
            break
        failures.insert(0, entry)
    return failures


def _compute_downtime_seconds(failures: Sequence[FailureRecord], newest_seconds: int, now: datetime) -> int:
    first = failures[0].failed_at if len(failures) > 1 else None
    return newest_seconds if first is None else int(seconds_since(first, now))


def _get_failure_fields(failure: Failure) -> dict[str, Any]:
    return {"reason": failure.reason, **_get_detail_fields(failure)}


def _get_detail_fields(source: Failure | Condition) -> dict[str, Any]:
    return {
        "message": source.message,
        "slot": source.slot,
        "rank": source.rank,
        "node": source.node,
        "diagnostics_uri": source.diagnostics_uri,
    }


def _is_same_recovery(failure: Failure, before: JobStatus) -> bool:
    previous = before.last_failure
    return previous is not None and (previous.at, previous.recovered_seconds) == (failure.at, failure.recovered_seconds)


def _has_new_finding(before: Condition, after: Condition) -> bool:
    return not set(after.findings) <= set(before.findings)
