"""Restart backoff.

A failure is correlated when many jobs in one namespace fail together. It does not count toward the job's restart limits, and
the job restarts with exponential backoff until it has used the total that the chart allows. A job also backs off when it
repeatedly loses several nodes, and once before the last attempt of a crash loop. See docs/design/fault-detection.md.
"""

from collections import Counter
from collections.abc import Iterable
from datetime import datetime, timedelta

from ciuic_api.backoff import backoff_seconds
from ciuic_api.reasons import Reason
from ciuic_api.status.job import TERMINAL, BackoffCause, CorrelatedFailure, JobStatus, RestartBackoff, State
from ciuic_api.status.waits import WaitKind
from ciuic_operator.diagnosis.faults import INFERRED_REASONS, Fault
from ciuic_operator.model.plan import Plan
from ciuic_operator.model.plan_builders import make_wait_plan
from ciuic_operator.model.status import has_made_progress, parse_time, seconds_since, timestamp, update_status
from ciuic_operator.model.world import Job, NamespaceHealth, World

MIN_FAILED_JOBS = 5
MIN_FAILED_FRACTION = 0.1
CORRELATION_WINDOW_SECONDS = 60
"""Failures are correlated when at least this number and share of a namespace's jobs fail within this time."""
RECURRENCE_SECONDS = 600
"""A job that fails again this soon after a correlated failure, without progress, is assumed to fail for the same cause."""
INITIAL_BACKOFF_SECONDS = 60
MAX_BACKOFF_SECONDS = 900


def apply_backoff(world: World, fault: Fault) -> Plan | None:
    """Return a plan that delays the restart, or None if no backoff applies, it has expired or the user requested a restart.

    A disruption such as an eviction ends crash-loop backoff, so that the terminating pod can upload its snapshot.
    """
    backoff = world.job.status.backoff
    if backoff is not None and backoff.cause is BackoffCause.REPEATED_FAILURE and not fault.counts_toward_limit:
        return None
    backoff = backoff or _start_backoff(world, fault)
    return _wait_for_backoff(world, fault, backoff) if backoff is not None else None


def apply_crash_loop_backoff(world: World, fault: Fault) -> Plan | None:
    """Back off before the last attempt of a crash loop, so that a short outage such as a remount does not fail the job."""
    if world.job.status.backoff is not None:  # The backoff has already expired.
        return None
    return _wait_for_backoff(
        world,
        fault,
        _make_backoff(
            world,
            INITIAL_BACKOFF_SECONDS,
            "the same failure occurred twice without progress",
            BackoffCause.REPEATED_FAILURE,
        ),
    )


def _wait_for_backoff(world: World, fault: Fault, backoff: RestartBackoff) -> Plan | None:
    job, status = world.job, world.job.status
    if job.is_restart_requested or not job.watchdog:
        return None
    remaining_seconds, is_new = (parse_time(backoff.until) - world.now).total_seconds(), status.backoff is None
    if not 0 < remaining_seconds <= MAX_BACKOFF_SECONDS:  # A longer wait means that the clock was set back.
        return None
    explanation = f"The restart is delayed until {backoff.until} because {backoff.message}."
    reason, message = Reason.CORRELATED_FAILURE, fault.to_notice(explanation)
    if backoff.cause is BackoffCause.REPEATED_FAILURE:
        reason = fault.reason
    return make_wait_plan(
        world,
        WaitKind.BACKOFF,
        reason,
        message,
        status=update_status(status, backoff=backoff),
        state=State.RESTARTING,
        urgent=is_new,
        recheck_after=remaining_seconds,
    )


def is_correlated(world: World, fault: Fault) -> bool:
    """Return whether the failure is shared with other jobs and therefore exempt from the job's restart limits."""
    status = world.job.status
    if status.backoff is not None and status.backoff.cause is BackoffCause.MULTIPLE_JOBS:
        return True
    is_single_disruption = not fault.counts_toward_limit and fault.nodes < 2
    if is_single_disruption or not has_made_progress(status) or _remaining_backoff_seconds(world) <= 0:
        return False
    return _many_jobs_fail(world) or _is_recurrence(world)


def record_correlated_failure(world: World, status: JobStatus) -> JobStatus:
    """Add the backoff that ends now to the job's total.

    An immediate restart is charged as the shortest backoff, so the number of exempt restarts is bounded too.
    """
    backoff, seconds = world.job.status.backoff, INITIAL_BACKOFF_SECONDS
    if backoff is not None:
        end = min(world.now, parse_time(backoff.until))
        seconds = max(seconds, round(seconds_since(backoff.since, end)))
    record = CorrelatedFailure(
        backoff_seconds=_used_backoff_seconds(world) + seconds,
        last_restart_time=timestamp(world.now),
        step=world.current_step,
    )
    return update_status(status, correlated_failure=record)


def count_failing_jobs(jobs: Iterable[Job], now: datetime) -> dict[str, NamespaceHealth]:
    """Count the active and the recently failed jobs of each namespace."""
    active = [job for job in jobs if job.status.attempt > 0 and job.status.state not in (*TERMINAL, State.SUSPENDED)]
    totals = Counter(job.namespace for job in active)
    failing = Counter(
        job.namespace for job in active if has_made_progress(job.status) and _failed_recently(job.status, now)
    )
    return {namespace: NamespaceHealth(jobs=total, failing=failing[namespace]) for namespace, total in totals.items()}


def _failed_recently(status: JobStatus, now: datetime) -> bool:
    # Only the time of detection counts. If a backoff or its end counted, waiting jobs would keep each other waiting.
    if status.backoff is not None and status.backoff.since is not None:
        return seconds_since(status.backoff.since, now) <= CORRELATION_WINDOW_SECONDS
    if (last := status.last_failure) is None:
        return False
    waited_milliseconds = last.stages.decide if last.stages is not None else None
    age_seconds = seconds_since(last.at, now) + (waited_milliseconds or 0) / 1000
    return (last.counts_toward_limit or last.correlated) and age_seconds <= CORRELATION_WINDOW_SECONDS


def _is_recurrence(world: World) -> bool:
    # Backoff spreads the restarts out, so during a long outage the jobs no longer fail within the same minute.
    record = world.job.status.correlated_failure
    if record is None or world.current_step > record.step:
        return False
    return seconds_since(record.last_restart_time, world.now) <= RECURRENCE_SECONDS


def _used_backoff_seconds(world: World) -> int:
    """Return the job's total backoff, which resets after progress and one restart window under the normal limits."""
    job, record = world.job, world.job.status.correlated_failure
    if record is None:
        return 0
    failed_at = parse_time(job.status.backoff.since) if job.status.backoff and job.status.backoff.since else world.now
    reset_seconds = max(job.watchdog_config.restarts.window_seconds, RECURRENCE_SECONDS)
    has_expired = seconds_since(record.last_restart_time, failed_at) > reset_seconds
    has_progressed = world.current_step > record.step or not job.capabilities.has_steps
    return 0 if has_expired and has_progressed else record.backoff_seconds


def _remaining_backoff_seconds(world: World) -> int:
    return world.max_correlated_backoff_seconds - _used_backoff_seconds(world)


def _start_backoff(world: World, fault: Fault) -> RestartBackoff | None:
    window_seconds, earlier_failures = world.job.watchdog_config.restarts.window_seconds, 0
    for entry in reversed(world.job.status.failure_history):
        if not entry.correlated or seconds_since(entry.at, world.now) > window_seconds:
            break
        earlier_failures += 1
    seconds = round(backoff_seconds(earlier_failures, INITIAL_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS))
    # The first restart is immediate, except for stalled ranks: they may resume when the shared cause is resolved.
    if is_correlated(world, fault) and (earlier_failures or fault.reason in INFERRED_REASONS):
        explanation = "the job failed again after a correlated failure in its namespace"
        if _many_jobs_fail(world):
            counts = world.namespace_health
            explanation = f"{counts.failing} of {counts.jobs} jobs in the namespace failed within a minute"
        return _make_backoff(
            world, min(seconds, _remaining_backoff_seconds(world)), explanation, BackoffCause.MULTIPLE_JOBS
        )
    if fault.nodes > 1 and earlier_failures and world.max_correlated_backoff_seconds:
        explanation = f"{fault.nodes} nodes of the job failed at the same time again"
        return _make_backoff(
            world, min(seconds, world.max_correlated_backoff_seconds), explanation, BackoffCause.MULTIPLE_NODES
        )
    return None


def _make_backoff(world: World, seconds: float, explanation: str, cause: BackoffCause) -> RestartBackoff:
    until = timestamp(world.now + timedelta(seconds=seconds))
    return RestartBackoff(since=timestamp(world.now), until=until, message=explanation, cause=cause)


def _many_jobs_fail(world: World) -> bool:
    return world.namespace_health.failing >= max(MIN_FAILED_JOBS, MIN_FAILED_FRACTION * world.namespace_health.jobs)
