"""Derives alerts from the change between two persisted statuses of a job.

Alerts are edge-triggered, so a restarted operator does not repeat those that its predecessor sent. Only Alertmanager
also gets the open alerts, which follow from one status.
"""

from collections.abc import Callable, Iterator, Sequence
from datetime import datetime
from functools import partial
from typing import Any

from ciuic_api.reasons import WARNINGS, Alerting, Reason
from ciuic_api.spec.alerts import AlertKind
from ciuic_api.status.job import INACTIVE_STATES, TERMINAL, Failure, JobStatus, State
from ciuic_api.status.problems import Problem
from ciuic_operator.model.status import find_blocking_reason, find_warning, follows_failure, is_blocked, seconds_since
from ciuic_operator.model.world import Job, find_saved_checkpoint, get_current_step

from .model import Alert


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
    yield from _detect_restart_alerts(job, before, now, alert)
    if find_blocking_reason(after) not in (None, find_blocking_reason(before)):
        yield alert(kind=AlertKind.WAITING, **_get_problem_fields(after.problem))
    if is_blocked(before) and not is_blocked(after):
        yield alert(kind=AlertKind.WAITING, resolved=True, quiet=after.state in TERMINAL, cause=None)
    if is_restarting(before) and not is_restarting(after):
        yield alert(kind=AlertKind.RESTARTING, resolved=True, quiet=True, cause=None)
    alert_with_steps = partial(alert, step=_find_known_step(job), checkpoint_step=_find_committed_step(job))
    yield from _detect_warning_alerts(before, after, alert_with_steps)
    if before.state is State.FAILED and after.state is not State.FAILED:
        yield alert(kind=AlertKind.FAILED, resolved=True, quiet=True, cause=None)
    if after.state in TERMINAL and before.state is not after.state:
        yield _build_final_alert(after, now, alert_with_steps)


def _detect_restart_alerts(job: Job, before: JobStatus, now: datetime, alert: Callable[..., Alert]) -> Iterator[Alert]:
    after = job.status
    failure = job.status.last_failure
    failures = _find_consecutive_failures(after.failure_history)
    is_new_restart = after.restarts.total > before.restarts.total and after.failed_starts <= before.failed_starts
    if failure is not None and is_new_restart:
        yield alert(kind=AlertKind.RESTARTING, step=_find_known_step(job), **_get_problem_fields(failure))
    if after.reason == Reason.NO_CHECKPOINT_YET and before.reason != after.reason:
        yield alert(kind=AlertKind.NO_CHECKPOINT_YET, step=_find_failed_step(job, failures), checkpoint_step=0)
    is_training = after.state is State.RUNNING  # A job that finishes during its recovery sends only Complete.
    if is_training and failure and failure.recovered_seconds is not None and not _is_same_recovery(failure, before):
        failed_step, resumed_step = _find_repeated_steps(job, before, failures)
        downtime_seconds = failure.recovered_seconds
        if len(failures) > 1 and failures[0].failed_at is not None:
            downtime_seconds = int(seconds_since(failures[0].failed_at, now))
        yield alert(
            kind=AlertKind.RECOVERED,
            step=failed_step,
            checkpoint_step=resumed_step,
            resume=failure.resume,
            seconds=None if _find_known_step(job) is None else downtime_seconds,
            **_get_problem_fields(failure),
        )


def _build_final_alert(status: JobStatus, now: datetime, alert: Callable[..., Alert]) -> Alert:
    # Resuming a job resets start_time, so use the earlier of the two times.
    start_times = (status.start_time, status.goodput.since if status.goodput is not None else None)
    seconds = int(max(seconds_since(start, now) for start in start_times if start is not None))
    if status.state is State.COMPLETE:
        return alert(kind=AlertKind.COMPLETE, seconds=seconds, checkpoint_step=None)
    fields = _get_problem_fields(status.problem)
    failure = status.last_failure
    if failure is not None and failure.at == status.completion_time:  # Earlier failures were recovered from.
        fields |= {"diagnostics_uri": failure.diagnostics_uri, "signature": failure.signature}
    if status.reason == Reason.CHECKPOINTS_LOST:
        fields["checkpoint_step"] = None
    return alert(kind=AlertKind.FAILED, seconds=seconds, **fields)


def _detect_warning_alerts(before: JobStatus, after: JobStatus, alert: Callable[..., Alert]) -> Iterator[Alert]:
    for reason, alerting in WARNINGS.items():
        previous = find_warning(before, reason)
        current = find_warning(after, reason)
        if current is not None and previous is None:
            yield alert(kind=reason, **_get_problem_fields(current))
        elif current is not None and previous is not None:
            if set(current.findings) <= set(previous.findings):
                continue
            if previous.findings and previous.slot == current.slot:
                # The location belongs to the first finding, which has already been reported.
                yield alert(kind=reason, reason=current.reason, cause=current.cause, remedy=current.remedy)
            else:
                yield alert(kind=reason, **_get_problem_fields(current))
        elif previous is not None and alerting is not Alerting.ONCE:
            # Removing the pods clears a warning without fixing it. Uploads can still recover until then.
            pods_removed = after.state in INACTIVE_STATES and reason is not Reason.CHECKPOINT_STALE
            attempt_ended = after.attempt != before.attempt or not before.ranks_started
            quiet = pods_removed or (attempt_ended and alerting is Alerting.PER_ATTEMPT)
            yield alert(kind=reason, reason=str(reason), resolved=True, quiet=quiet, cause=None)


def list_open_alerts(job: Job, now: datetime) -> Iterator[Alert]:
    """Yield the alerts that are firing according to the job's current status."""
    status = job.status
    alert = _make_alert_factory(job, now)
    for reason, alerting in WARNINGS.items():
        if alerting is not Alerting.ONCE and (warning := find_warning(status, reason)):
            yield alert(kind=reason, **_get_problem_fields(warning))
    if is_blocked(status):
        yield alert(kind=AlertKind.WAITING, **_get_problem_fields(status.problem))
    if is_restarting(status):
        yield alert(kind=AlertKind.RESTARTING, **_get_problem_fields(status.last_failure))
    if status.state is State.FAILED:
        yield alert(kind=AlertKind.FAILED, **_get_problem_fields(status.problem))


def resolve_open_alerts(job: Job, now: datetime) -> Iterator[Alert]:
    """Yield a resolution for every alert of a deleted job that is still firing."""
    for alert in list_open_alerts(job, now):
        # A job deleted by its TTL may not have been noticed yet, so its Failed alert keeps firing.
        if alert.kind is not AlertKind.FAILED or job.spec.run_policy.ttl_seconds_after_finished is None:
            yield _make_alert_factory(job, now)(kind=alert.kind, resolved=True, quiet=True, cause=None)


def _make_alert_factory(job: Job, now: datetime) -> Callable[..., Alert]:
    status = job.status
    return partial(
        Alert,
        job_uid=job.uid,
        namespace=job.namespace,
        job=job.name,
        at=now,
        reason=status.reason,
        cause=status.problem.cause if status.problem is not None else status.message,
        attempt=status.attempt,
        restarts=status.restarts.total,
        is_step_approximate=bool(status.approximate_step),
    )


def _find_known_step(job: Job) -> int | None:
    """Return the job's last completed step, or None if it has reported none."""
    if job.capabilities.has_managed_loop:
        return get_current_step(job.status)
    return job.status.highest_step or None


def _find_committed_step(job: Job) -> int | None:
    """Return the step of the newest checkpoint that is saved, 0 if there is none yet, or None if it is unknown."""
    if job.status.counts_saves:
        return None
    if (saved := find_saved_checkpoint(job, job.status)) is not None:
        return saved.trained_step
    return None if job.spec.checkpoint is None else 0


def _find_failed_step(job: Job, failures: Sequence[Failure]) -> int | None:
    """Return the step that the job had reached before a series of failures, or None if it is unknown."""
    if failures and (job.capabilities.has_managed_loop or failures[0].step > 0):
        return failures[0].step
    return None


def _find_repeated_steps(job: Job, before: JobStatus, failures: Sequence[Failure]) -> tuple[int | None, int | None]:
    """Return the step that a recovered job had reached and the one from which it resumed. Each is None if unknown."""
    failed_step = _find_failed_step(job, failures)
    restored = job.status.restored
    if job.capabilities.has_managed_loop:
        return failed_step, restored.step if restored is not None else 0
    # The job may ignore the restored checkpoint, so only the loss that its first step revealed counts.
    if failed_step is None or failures[-1].lost_steps is None:
        return None, None
    failed_step = get_current_step(before) or failed_step
    if job.status.approximate_step:
        failed_step = failures[-1].step
    return failed_step, failed_step - failures[-1].lost_steps


def _find_consecutive_failures(history: Sequence[Failure]) -> list[Failure]:
    """Return the latest series of failures with no recovery between them, oldest first."""
    failures: list[Failure] = []
    for entry in reversed(history):
        if failures and (entry.recovered or entry.attempt != failures[0].attempt - 1):
            break
        failures.insert(0, entry)
    return failures


def _get_problem_fields(source: Problem | None) -> dict[str, Any]:
    if source is None:
        return {}
    return {
        "reason": source.reason,
        "cause": source.cause,
        "remedy": source.remedy,
        "signature": source.signature if isinstance(source, Failure) else None,
        "slot": source.slot,
        "rank": source.rank,
        "node": source.node,
        "diagnostics_uri": source.diagnostics_uri,
    }


def _is_same_recovery(failure: Failure, before: JobStatus) -> bool:
    previous = before.last_failure
    return previous is not None and (previous.at, previous.recovered_seconds) == (failure.at, failure.recovered_seconds)
