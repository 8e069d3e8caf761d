"""Delays restarts, so that an outage of a shared service fails no job.

A first restart is always immediate. Two kinds of repeated failure without progress are delayed:

- Symptoms of an outage, such as connection errors and hangs, back off from one minute to five, with jitter. For
  OUTAGE_SECONDS after the first one, they do not count toward the job's limits. After that, they are ordinary failures.
- Other errors of the environment back off from 10 seconds, as in a Job. Waiting cures no error of the code.

A job decides from its own history only, so no job can delay another. See docs/design/fault-detection.md.
"""

from datetime import timedelta

from ciuic_api.backoff import add_jitter, backoff_seconds
from ciuic_api.reasons import Reason
from ciuic_api.signatures import SERVICE_UNAVAILABLE, find_signature
from ciuic_api.status.job import Failure, JobStatus, RestartBackoff, State
from ciuic_api.status.waits import WaitKind
from ciuic_operator.diagnosis.faults import Fault
from ciuic_operator.model.plan import Plan, make_wait_plan
from ciuic_operator.model.status import has_ever_worked, parse_time, seconds_since, timestamp, update_status
from ciuic_operator.model.world import World
from ciuic_operator.planner.checkpoints.saved_progress import list_failures_without_progress

INITIAL_BACKOFF_SECONDS = 10
OUTAGE_BACKOFF_SECONDS = 60
MAX_BACKOFF_SECONDS = 300
OUTAGE_SECONDS = 2400
"""This covers an outage of 30 minutes, and the time until the last attempt within it is seen to have failed."""
CONNECTIVITY_REASONS = frozenset({Reason.NETWORK_PARTITION, Reason.NODE_LOST, Reason.POD_LOST})


def _list_outage_failures(status: JobStatus) -> list[Failure]:
    """Return the symptoms of an outage since the job last made progress, oldest first.

    The list ends with the newest failure, and is empty if that is no such symptom.
    """
    if status.last_failure is None or not _may_be_outage(status.last_failure):
        return []
    failures: list[Failure] = []
    highest_step = 0
    for entry in reversed(list_failures_without_progress(status)):
        if failures and seconds_since(entry.at, parse_time(failures[0].at)) > OUTAGE_SECONDS:
            break  # This was an earlier outage.
        if entry.step >= highest_step and _may_be_outage(entry):
            failures.insert(0, entry)
        highest_step = max(highest_step, entry.step)
    return failures


def _may_be_outage(failure: Failure) -> bool:
    if failure.reason in CONNECTIVITY_REASONS:
        return failure.node is None  # Several nodes are affected.
    signature = find_signature(failure.signature)
    if signature is None:
        return failure.reason == Reason.HANG  # A network volume blocks without an error.
    return signature is SERVICE_UNAVAILABLE or signature.is_remote


def is_excused_by_outage(world: World, status: JobStatus, fault: Fault) -> bool:
    """Return whether the newest failure repeats a recent symptom of an outage that has already been counted.

    A job that has never worked is not excused, because its address of the service may simply be wrong.
    """
    counted = [entry for entry in _list_outage_failures(status) if entry.counts_toward_limit]
    if len(counted) < 2 or not fault.is_environmental or not has_ever_worked(status):
        return False
    backoff = world.job.status.backoff
    detected_at = world.now if backoff is None else parse_time(backoff.since)
    return seconds_since(counted[0].at, detected_at) <= OUTAGE_SECONDS


def choose_backoff_seconds(world: World, status: JobStatus, fault: Fault, *, is_repaired: bool) -> float:
    """Return the delay after the newest failure. `is_repaired` tells whether more than the processes is replaced."""
    if not fault.counts_toward_limit:
        repeats = len(_list_outage_failures(status)) - 1
        if repeats < 1:
            return 0
        seconds = backoff_seconds(repeats, OUTAGE_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS)
        return add_jitter(seconds, f"{world.job.namespace}/{world.job.name}/{status.attempt}")
    # A hang has already waited, and waiting helps neither a killed process nor a broken GPU.
    has_error = fault.reason is Reason.RANK_FAILED or (fault.signature is not None and not fault.is_verified)
    repeats = status.failures_without_progress - 1
    if not (fault.is_environmental and has_error) or is_repaired or repeats < 1:
        return 0
    return backoff_seconds(repeats, INITIAL_BACKOFF_SECONDS, MAX_BACKOFF_SECONDS)


def begin_backoff(world: World, fault: Fault, seconds: float) -> Plan | None:
    """Return a plan that delays the restart, or None if this failure has already had its backoff or gets none."""
    if world.job.status.backoff is not None:
        return None
    backoff = RestartBackoff(since=timestamp(world.now), until=timestamp(world.now + timedelta(seconds=seconds)))
    return _wait_for_backoff(world, fault, backoff)


def continue_backoff(world: World, fault: Fault) -> Plan | None:
    """Return a plan that keeps waiting, or None if the job is not backing off any longer.

    A disruption such as an eviction ends the backoff, so that the terminating pod can upload its snapshot.
    """
    backoff = world.job.status.backoff
    is_single_disruption = not fault.counts_toward_limit and fault.nodes < 2
    if backoff is None or is_single_disruption:
        return None
    return _wait_for_backoff(world, fault, backoff)


def _wait_for_backoff(world: World, fault: Fault, backoff: RestartBackoff) -> Plan | None:
    job, status = world.job, world.job.status
    if job.is_restart_requested or not job.watchdog:
        return None
    remaining_seconds = (parse_time(backoff.until) - world.now).total_seconds()
    if not 0 < remaining_seconds <= MAX_BACKOFF_SECONDS:  # A longer wait means that the clock was set back.
        return None
    return make_wait_plan(
        world,
        WaitKind.BACKOFF,
        fault.reason,
        fault.to_notice(
            f"The restart is delayed until {backoff.until} because the job has failed again without progress."
        ),
        status=update_status(status, backoff=backoff),
        state=State.RESTARTING,
        urgent=status.backoff is None,
        recheck_after=remaining_seconds,
    )
