"""Decides whether a failure restarts the job or fails it.

Every rule that detects a fault ends in `restart_or_fail`. It records the failure, fails the job if the watchdog is off or a
limit is exceeded, lets `escalation` replace more than the ranks, waits for a backoff if one is due, and then begins the next
attempt. Disruptions such as evictions are recorded but not counted, because the job did not cause them.

The limits read `status.failureHistory`. It is bounded, so it keeps the newest entries of each class that a limit counts.

Backoff
-------
A first restart is always immediate. So that an outage of a shared service fails no job, two kinds of repeated failure without
progress are delayed:

- Symptoms of an outage, such as connection errors and hangs, back off from one minute to five, with jitter. For
  OUTAGE_SECONDS after the first one, they do not count toward the job's limits. After that, they are ordinary failures.
- Other errors of the environment back off from 10 seconds, as in a Job. Waiting cures no error of the code.

A job decides from its own history only, so no job can delay another. See docs/design/fault-detection.md.
"""

from collections.abc import Sequence
from dataclasses import replace
from datetime import timedelta

from ciuic_api.backoff import add_jitter, backoff_seconds
from ciuic_api.plurals import format_count
from ciuic_api.reasons import HARDWARE_REASONS, Reason
from ciuic_api.signatures import (
    CODE_SIGNATURES,
    COMMAND_NOT_FOUND,
    RESTART_REQUESTED_BY_RANK,
    SERVICE_UNAVAILABLE,
    find_signature,
)
from ciuic_api.spec.watchdog import ExitAction
from ciuic_api.status.goodput import Stages
from ciuic_api.status.job import (
    FINGERPRINT_MAX,
    RECENT_FAILURES,
    Failure,
    JobStatus,
    Quarantined,
    RestartBackoff,
    State,
)
from ciuic_api.status.resume import ResumeOutcome
from ciuic_api.status.waits import WaitKind
from ciuic_operator.diagnosis.faults import Fault, find_faults
from ciuic_operator.diagnosis.heartbeats import SUSPECT_AFTER_SECONDS, find_lost_pods
from ciuic_operator.diagnosis.root_cause import find_root_cause, is_root_cause_pending, make_lost_pod_fault
from ciuic_operator.model.goodput import format_timestamp
from ciuic_operator.model.plan import Plan, build_problem, fail_job, keep_state, make_plan, make_wait_plan, next_attempt
from ciuic_operator.model.status import (
    has_ever_worked,
    join_sentences,
    parse_time,
    seconds_since,
    timestamp,
    update_last_failure,
    update_status,
)
from ciuic_operator.model.world import World
from ciuic_operator.planner.checkpoints.resume import find_disagreement, list_evidence
from ciuic_operator.planner.checkpoints.saved_progress import (
    has_stepped,
    list_failures_without_progress,
    measure_progress,
)

from .escalation import escalate, lacks_other_node
from .load_fallback import (
    Fallback,
    check_crash,
    check_load_failure,
    check_repeated_failure,
    check_restored_automatic_save,
)
from .warm_restart import blame_warm_restart, has_used_all_restarts, is_warm, may_be_caused_by_warm_restart

DEADLOCK_REPEATS = 3
"""A hang is inferred and may be a false alarm, so it gets one more try than an exception."""
MAX_UNCOUNTED_RESTARTS = 3
"""An exit-code rule exempts this many restarts without progress. Later ones count, so that the job cannot restart forever."""
ROLLBACKS_ALLOWED = 2
OLD_CAUSE_CHARACTERS = 300
INITIAL_BACKOFF_SECONDS = 10
OUTAGE_BACKOFF_SECONDS = 60
MAX_BACKOFF_SECONDS = 300
OUTAGE_SECONDS = 2400
"""This covers an outage of 30 minutes, and the time until the last attempt within it is seen to have failed."""
CONNECTIVITY_REASONS = frozenset({Reason.NETWORK_PARTITION, Reason.NODE_LOST, Reason.POD_LOST})


# Rules


def handle_failure(world: World) -> Plan | None:
    """Restart all ranks, or fail the job, when any rank or pod fails. Every rank holds a shard of the training state.

    This rule runs in every pass while the ranks are started. The death of one rank soon makes the others fail too, so it
    first finds the root cause, for which it may wait a few seconds.
    """
    status = world.job.status
    detected = find_faults(world)
    if not detected:
        return None
    if all(fault.rank is not None for fault in detected):  # No pod is known to have failed.
        if world.has_driver_succeeded:
            return None  # The other Ray nodes have merely lost their head.
        lost = find_lost_pods(world, SUSPECT_AFTER_SECONDS)
        if lost:
            return restart_or_fail(world, status, make_lost_pod_fault(lost))
        if is_root_cause_pending(world, detected):
            return keep_state(world)

    fault = find_root_cause(world, detected)
    if fault.exit_action is ExitAction.FAIL and not may_be_caused_by_warm_restart(world, fault):
        note = "The job is not restarted because the action for this exit code is Fail (watchdog.exitCodeRules)."
        return fail_without_retry(world, fault, note)
    if _lacks_program(world, fault):
        return fail_without_retry(world, fault, "The job is not restarted, because that would not add the program.")
    if fault.exit_action is ExitAction.RESTART_WITHOUT_COUNTING and _has_used_uncounted_restarts(world, fault):
        note = f"This failure counts, because {MAX_UNCOUNTED_RESTARTS} uncounted restarts have brought no progress."
        fault = replace(fault, exit_action=None, cause=join_sentences(fault.cause, note))
    return restart_or_fail(world, status, fault)


def _lacks_program(world: World, fault: Fault) -> bool:
    """Return whether the job's command cannot start at all. Later, the same line may come from an optional tool."""
    job = world.job
    may_give_up = job.watchdog and job.watchdog_config.restarts.fail_on_repeat and fault.exit_action is None
    has_run = job.status.restarts.total > 0 or job.status.min_uptime_reached or has_stepped(world)
    return fault.signature is COMMAND_NOT_FOUND and may_give_up and not has_run


def _has_used_uncounted_restarts(world: World, fault: Fault) -> bool:
    """Return whether the ranks have already asked for the allowed number of restarts since the job last made progress."""
    failures = list_failures_without_progress(_record_failure(world, world.job.status, fault))
    return sum(entry.signature == RESTART_REQUESTED_BY_RANK.name for entry in failures) > MAX_UNCOUNTED_RESTARTS


def fall_back_from_checkpoint(world: World) -> Plan | None:
    """Restart if the restored checkpoint is a damaged automatic save, or the script cannot load it."""
    fallback = check_restored_automatic_save(world) or check_load_failure(world)
    if fallback is None:
        return None
    return _fall_back(world, fallback)


def fail_unresumed_job(world: World) -> Plan | None:
    """Fail a job whose ranks have resumed at different steps. After a warm start, any failed resume is repeated cold."""
    status = world.job.status
    resume = status.resume
    if resume is None or (resume.attempt, resume.outcome) != (status.attempt, ResumeOutcome.FAILED):
        return None
    fault = Fault(reason=Reason.RESUME_FAILED, slot=None, cause=resume.cause or "", fingerprint="resume")
    if is_warm(status) and world.job.watchdog:
        return _fall_back(world, Fallback(status, blame_warm_restart(fault)))
    if find_disagreement(list_evidence(world)) is None:
        return None
    return fail_without_retry(world, replace(fault, remedy=resume.remedy))


# Ending an attempt


def restart_or_fail(world: World, status: JobStatus, fault: Fault) -> Plan:
    """End the current attempt because of a fault: begin the next one, wait for a backoff, or fail the job.

    Every rule that detects a fault calls this, in each pass for as long as the fault is there. A plan that waits for a backoff
    does not record the failure, so the pass after the backoff makes the same decisions again, and then persists them.
    """
    # The checkpoint or the warm start may be to blame. The job is then restarted without it, and no limit counts that.
    checked = check_crash(world, status, fault)
    if isinstance(checked, Fallback):
        return _fall_back(world, checked)
    status = checked
    if may_be_caused_by_warm_restart(world, fault):
        return restart_at_once(world, status, blame_warm_restart(fault))
    if (fallback := check_repeated_failure(world, status, fault)) is not None:
        return _fall_back(world, fallback)

    if (backoff_plan := _continue_backoff(world, fault)) is not None:
        return backoff_plan

    status, fault = _count_failure(world, status, fault)
    if not world.job.watchdog:
        return _fail_without_watchdog(world, status, fault)
    return _restart_within_limits(world, status, fault)


def _restart_within_limits(world: World, status: JobStatus, fault: Fault) -> Plan:
    """Choose what to replace besides the processes, and restart unless a limit fails the job or a backoff delays it."""
    repeat = _describe_repeat(world, status, fault)
    is_reproduced = bool(repeat) and fault.is_exception and has_stepped(world)
    escalation = escalate(world, status, fault, is_reproduced=is_reproduced)
    if escalation.note is None and lacks_other_node(world, status, fault):
        status, fault = _add_note(status, fault, "No other node is free.")

    if repeat and not escalation.is_untried:  # A repair that has not been tried yet may still end the loop.
        return fail_job(world, status, Reason.CRASH_LOOP, fault.to_notice(repeat))
    if (failure_plan := enforce_restart_limits(world, status, fault)) is not None:
        return failure_plan

    delay_seconds = _choose_backoff_seconds(world, status, fault, is_repaired=escalation.note is not None)
    if (backoff_plan := _begin_backoff(world, fault, delay_seconds)) is not None:
        return backoff_plan
    if escalation.note is not None:
        status, fault = _add_note(escalation.status, fault, escalation.note)
    return _begin_restart(world, status, fault)


def restart_at_once(world: World, status: JobStatus, fault: Fault) -> Plan:
    """Record a fault that no limit counts, and begin the next attempt without a backoff."""
    return _begin_restart(world, _record_failure(world, update_status(status, backoff=None), fault), fault)


def fail_without_retry(world: World, fault: Fault, note: str = "") -> Plan:
    """Record a non-retryable fault and fail the job. `note` explains why it is not retried."""
    return fail_job(world, _record_failure(world, world.job.status, fault), fault.reason, fault.to_notice(note))


def _fall_back(world: World, fallback: Fallback) -> Plan:
    plan = restart_at_once(world, fallback.status, fallback.fault)
    # Whatever this attempt has saved does not continue the run.
    return replace(plan, status=update_status(plan.status, parent=fallback.status.parent))


def _count_failure(world: World, status: JobStatus, fault: Fault) -> tuple[JobStatus, Fault]:
    """End the backoff, if there was one, and record the fault. It does not count if an outage excuses it."""
    backoff = world.job.status.backoff
    if backoff is not None:  # Backoff must not count as detection time.
        waited = seconds_since(backoff.since, world.now)
        since = fault.seconds_ago or waited  # Faults derived from the pod status have no timestamp.
        fault = replace(fault, seconds_ago=since, reported_seconds_ago=max(fault.reported_seconds_ago, waited))
    status = update_status(status, backoff=None)
    recorded = _record_failure(world, status, fault)
    if not _is_excused_by_outage(world, recorded, fault):
        return recorded, fault
    fault = replace(fault, is_excused=True)
    return _record_failure(world, status, fault), fault


def _add_note(status: JobStatus, fault: Fault, note: str) -> tuple[JobStatus, Fault]:
    """Append a sentence to the cause of a fault, and to its entry in the failure history."""
    fault = replace(fault, cause=join_sentences(fault.cause, note))
    return update_last_failure(status, cause=fault.cause), fault


def _fail_without_watchdog(world: World, status: JobStatus, fault: Fault) -> Plan:
    notice = fault.to_notice("The job is not restarted because the watchdog is disabled.")
    general = Reason.WATCHDOG_OFF.entry.remedy
    if notice.remedy is not None and general is not None:  # The fault's own remedy must not hide this one.
        notice = notice._replace(remedy=f"{notice.remedy} {general.en}")
    return fail_job(world, status, Reason.WATCHDOG_OFF, notice)


def _describe_repeat(world: World, status: JobStatus, fault: Fault) -> str:
    """Describe how the newest failure repeats earlier ones so exactly that a restart cannot help, or return ""."""
    is_deadlock = fault.reason is Reason.HANG
    if fault.is_environmental or not fault.counts_toward_limit or not (fault.is_exception or is_deadlock):
        return ""
    failures, last = list_failures_without_progress(status), status.failure_history[-1]
    # A program that shows neither steps nor checkpoints may get further each time.
    is_located = last.step > 0 or fault.signature in CODE_SIGNATURES or world.job.capabilities.has_managed_loop
    if not is_located or not world.job.watchdog_config.restarts.fail_on_repeat:
        return ""
    count = sum(
        (entry.fingerprint, entry.step, entry.start_step) == (last.fingerprint, last.step, last.start_step)
        for entry in failures
        if entry.counts_toward_limit
    )
    required_count = DEADLOCK_REPEATS if is_deadlock else 2
    if count < required_count:
        return ""
    summary = f"The job failed {count} times in the same way"
    if last.step:
        summary += f" at step {last.step}, each time after starting from step {last.start_step}"
    return f"{summary}."


def enforce_restart_limits(world: World, status: JobStatus, fault: Fault) -> Plan | None:
    """Fail a job that is over a restart limit. `status` must have `fault` recorded, but not yet its restart."""
    limits, failures = world.job.watchdog_config.restarts, status.failures_without_progress
    if not fault.counts_toward_limit:
        return None
    if failures > limits.max:
        note = f"No newer checkpoint was seen in {format_count(limits.max, 'restart')}, which is the limit (watchdog.restarts.max)."
    elif limits.max_total is not None and has_used_all_restarts(world, status):
        had = format_count(limits.max_total, "restart")
        note = f"The job has had {had}, which is the limit (--max-restarts, or watchdog.restarts.maxTotal)."
    else:
        return None
    return fail_job(world, status, Reason.RESTART_LIMIT_EXCEEDED, fault.to_notice(note))


def _begin_restart(world: World, status: JobStatus, fault: Fault) -> Plan:
    """Count the restart and move to the next attempt. Its number in the directives makes the agents kill their ranks."""
    counts = status.restarts
    if not fault.counts_toward_limit:
        kind = "disruption"
    elif fault.reason in HARDWARE_REASONS:
        kind = "hardware"
    else:
        kind = "software"
    updates = {"total": counts.total + 1, kind: getattr(counts, kind) + 1}
    status = update_status(next_attempt(world, status), restarts=counts.model_copy(update=updates))
    plan = make_plan(world, status, State.RESTARTING, fault.reason, fault.to_notice(), urgent=True)
    return replace(plan, status=update_status(plan.status, announces_restart=True))


# The failure history


def _record_failure(world: World, status: JobStatus, fault: Fault) -> JobStatus:
    """Add a fault to the failure history and, unless it is exempt, count it toward the restart limit."""
    now = timestamp(world.now)
    decide_milliseconds = round(1000 * min(fault.reported_seconds_ago, fault.seconds_ago))
    detect_milliseconds = round(1000 * fault.seconds_ago) - decide_milliseconds
    problem = build_problem(world, fault.reason, fault.to_notice())
    # Node exclusion reads the node, so it is recorded only if the fault blames it.
    problem = problem.model_copy(update={"node": fault.node, "diagnostics_uri": fault.diagnostics_uri})
    progress = measure_progress(world, status)
    entry = Failure(
        **dict(problem),
        at=now,
        fingerprint=fault.fingerprint[:FINGERPRINT_MAX],  # It is compared with persisted fingerprints.
        signature=fault.signature.name if fault.signature is not None else None,
        is_verified=fault.is_verified,
        counts_toward_limit=fault.counts_toward_limit,
        step=world.current_step,
        made_progress=progress.is_made,
        start_step=progress.start_step,
        incarnation=fault.incarnation,
        attempt=status.attempt,
        failed_at=format_timestamp(world.now - timedelta(seconds=fault.seconds_ago)),
        stages=Stages(detect=detect_milliseconds, decide=decide_milliseconds),
    )
    status = update_status(status, failure_history=append_failure(status.failure_history, entry))
    if progress.is_made:
        status = update_status(status, failures_without_progress=0, repairs=())
    counted = status.failures_without_progress + fault.counts_toward_limit
    status = update_status(status, failures_without_progress=counted, saved_step=progress.saved_step)
    if fault.checkpoint is not None:
        quarantined = Quarantined(step=fault.checkpoint.step, attempt=fault.checkpoint.attempt, message=fault.cause)
        status = update_status(status, quarantined=(*status.quarantined, quarantined))
    return status


def append_failure(history: Sequence[Failure], failure: Failure) -> tuple[Failure, ...]:
    """Add a failure. Older causes are shortened, because the whole status is written every few seconds."""
    older = [entry.model_copy(update={"cause": entry.cause[:OLD_CAUSE_CHARACTERS]}) for entry in history]
    return prune_history((*older, failure))


def prune_history(history: Sequence[Failure]) -> tuple[Failure, ...]:
    """Keep the newest entries of each class, so that frequent preemptions cannot push out what a limit counts."""
    indexes = range(len(history))
    keep = set(indexes[-RECENT_FAILURES:])
    keep.update([i for i in indexes if history[i].counts_toward_limit][-RECENT_FAILURES:])
    keep.update([i for i in indexes if history[i].reason == Reason.ROLLED_BACK][-ROLLBACKS_ALLOWED:])
    keep.update([i for i in indexes if history[i].made_progress][-1:])
    return tuple(history[i] for i in sorted(keep))


# Backoff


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


def _is_excused_by_outage(world: World, status: JobStatus, fault: Fault) -> bool:
    """Return whether the newest failure repeats a recent symptom of an outage that has already been counted.

    A job that has never worked is not excused, because its address of the service may simply be wrong.
    """
    counted = [entry for entry in _list_outage_failures(status) if entry.counts_toward_limit]
    if len(counted) < 2 or not fault.is_environmental or not has_ever_worked(status):
        return False
    backoff = world.job.status.backoff
    detected_at = world.now if backoff is None else parse_time(backoff.since)
    return seconds_since(counted[0].at, detected_at) <= OUTAGE_SECONDS


def _choose_backoff_seconds(world: World, status: JobStatus, fault: Fault, *, is_repaired: bool) -> float:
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


def _begin_backoff(world: World, fault: Fault, seconds: float) -> Plan | None:
    """Return a plan that delays the restart, or None if this failure has already had its backoff or gets none."""
    if world.job.status.backoff is not None:
        return None
    backoff = RestartBackoff(since=timestamp(world.now), until=timestamp(world.now + timedelta(seconds=seconds)))
    return _wait_for_backoff(world, fault, backoff)


def _continue_backoff(world: World, fault: Fault) -> Plan | None:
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
