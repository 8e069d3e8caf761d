"""Decides whether a failure restarts the job or fails it.

Every rule that detects a fault ends in `restart_or_fail`. It records the failure, fails the job if the watchdog is off or a
limit is exceeded, lets `escalation` replace more than the ranks, waits for a backoff if one is due, and then begins the next
attempt. Disruptions such as evictions are recorded but not counted, because the job did not cause them.

The limits read `status.failureHistory`. It is bounded, so it keeps the newest entries of each class that a limit counts.
"""

from collections.abc import Sequence, Set
from dataclasses import replace
from datetime import timedelta

from ciuic_api.reasons import HARDWARE_REASONS, Reason
from ciuic_api.signatures import MEGATRON_RERUN_REQUESTED, RESTART_REQUESTED_BY_RANK
from ciuic_api.spec.watchdog import ExitAction
from ciuic_api.status.goodput import Stages
from ciuic_api.status.job import (
    FINGERPRINT_MAX,
    RECENT_FAILURES,
    Failure,
    JobStatus,
    Quarantined,
    RestartBudget,
    State,
)
from ciuic_api.status.resume import ResumeOutcome
from ciuic_api.wire.messages import STOPPED_EXIT_CODE, Tier
from ciuic_operator.diagnosis.faults import Fault, find_faults
from ciuic_operator.diagnosis.heartbeats import (
    HEARTBEAT_TIMEOUT_SECONDS,
    SUSPECT_AFTER_SECONDS,
    PodOutage,
    find_lost_pods,
)
from ciuic_operator.diagnosis.peers import blame_peer
from ciuic_operator.diagnosis.ray_actors import attribute_failure
from ciuic_operator.model.goodput import format_timestamp
from ciuic_operator.model.messages import join_sentences
from ciuic_operator.model.plan import Plan
from ciuic_operator.model.plan_builders import build_problem, fail_job, keep_state, make_plan, next_attempt
from ciuic_operator.model.status import has_made_progress, seconds_since, timestamp, update_last_failure, update_status
from ciuic_operator.model.world import RECONNECT_SECONDS, World
from ciuic_operator.planner.checkpoints.resume import find_disagreement, list_evidence

from .automatic_save_fallback import Fallback, check_repeated_failure, check_restored_automatic_save
from .backoff import (
    INITIAL_BACKOFF_SECONDS,
    begin_backoff,
    compute_outage_backoff_seconds,
    continue_backoff,
    is_excused_by_outage,
)
from .escalation import Escalation, escalate, lacks_other_node
from .load_fallback import check_load_failure
from .warm_restart import blame_warm_restart, is_warm, may_be_caused_by_warm_restart

CRASH_LOOP_FAILURES = 3
NO_BACKOFF_REASONS = frozenset({Reason.HANG, Reason.GPU_FAULT, Reason.ROLLED_BACK})
"""These failures get no crash-loop backoff. A hang has already waited, and waiting fixes neither a GPU nor a diverged model."""
MIN_UPTIME_SECONDS = 600
"""A job that runs continuously for this long is assumed to have made progress, even if it reports no steps."""
ROOT_CAUSE_WAIT_SECONDS = 5.0
"""After a rank fails, the operator waits up to this long for reports from other pods that may reveal the root cause."""
RERUN_WAIT_SECONDS = 30.0
"""When Megatron asks for a rerun, all of its ranks exit. The operator waits up to this long for the one with the suspect GPU."""
MAX_UNCOUNTED_RESTARTS = 3
"""An exit-code rule exempts this many restarts without progress. Later ones count, so that the job cannot restart forever."""
MISSED_HEARTBEAT_SECONDS = 1.0
"""A pod may be lost if both the operator and a peer have missed its heartbeats for this long."""
POD_FAULT_REASONS = frozenset({Reason.NODE_LOST, Reason.POD_LOST, Reason.POD_FAILED, Reason.AGENT_RESTARTED})
FALLBACK_REASONS = frozenset({Reason.AUTOMATIC_SAVE_UNUSABLE, Reason.LOAD_FAILED})
ROLLBACKS_ALLOWED = 2
OLD_CAUSE_CHARACTERS = 300


def handle_failure(world: World) -> Plan | None:
    """Restart all ranks, or fail the job, when any rank or pod fails. Every rank holds a shard of the training state."""
    status = world.job.status
    detected = find_faults(world)
    if not detected:
        return None
    only_ranks_failed = all(fault.rank is not None for fault in detected)
    if only_ranks_failed and world.has_driver_succeeded:
        return None  # The other Ray nodes have merely lost their head.
    if only_ranks_failed and (lost := find_lost_pods(world, SUSPECT_AFTER_SECONDS)):
        return restart_or_fail(world, status, make_lost_pod_fault(lost))
    if only_ranks_failed and _is_root_cause_pending(world, detected):
        return keep_state(world)
    fault = blame_peer(world, attribute_failure(world, _select_root_cause(world, detected)), detected)
    if fault.exit_action is ExitAction.FAIL and not may_be_caused_by_warm_restart(world, fault):
        note = "The job is not restarted because the action for this exit code is Fail (watchdog.exitCodeRules)."
        return fail_without_retry(world, fault, note)
    if fault.exit_action is ExitAction.RESTART_WITHOUT_COUNTING and _has_used_uncounted_restarts(world, fault):
        note = f"This failure counts, because {MAX_UNCOUNTED_RESTARTS} uncounted restarts have brought no progress."
        fault = replace(fault, exit_action=None, cause=join_sentences(fault.cause, note))
    return restart_or_fail(world, status, fault)


def _has_used_uncounted_restarts(world: World, fault: Fault) -> bool:
    """Return whether the ranks have already asked for the allowed number of restarts since the job last got further."""
    status = world.job.status
    count, highest_step = 0, -1
    for entry in status.failure_history:
        if entry.signature == RESTART_REQUESTED_BY_RANK.name and entry.at >= (status.start_time or ""):
            count = 1 if entry.step > highest_step or entry.made_progress else count + 1
            highest_step = max(highest_step, entry.step)
    has_progressed = world.current_step > highest_step or _has_unnumbered_progress(world, status, fault)
    return count >= MAX_UNCOUNTED_RESTARTS and not has_progressed


def _is_root_cause_pending(world: World, detected: list[Fault]) -> bool:
    """Return whether to wait briefly for the root cause of a rank failure.

    Ranks also fail when a peer is lost or evicted. A missed heartbeat or an unexplained stop signal suggests such a cause.
    """
    if find_lost_pods(world, MISSED_HEARTBEAT_SECONDS):
        return True
    failure_age_seconds = max(fault.seconds_ago for fault in detected)
    has_older_report = any(agent.heartbeat_age_seconds > failure_age_seconds for agent in world.slot_agents.values())
    signature = detected[0].signature
    is_remote = signature is not None and signature.is_remote
    if is_remote and has_older_report and failure_age_seconds < ROOT_CAUSE_WAIT_SECONDS:
        return True
    if signature is MEGATRON_RERUN_REQUESTED and len({fault.slot for fault in detected}) < world.job.nodes:
        return failure_age_seconds < RERUN_WAIT_SECONDS
    for slot in world.current_pods:
        agent = world.slot_agents.get(slot)
        if agent is None and world.server_uptime_seconds < RECONNECT_SECONDS:
            return True
        if agent is not None and not agent.connected and agent.heartbeat_age_seconds < ROOT_CAUSE_WAIT_SECONDS:
            return True
    stopped = [
        rank.stalled_seconds
        for report in world.reports.values()
        for rank in report.ranks
        if rank.exit_code == STOPPED_EXIT_CODE
    ]
    return (
        all(fault.reason is Reason.RANK_STOPPED for fault in detected)
        and 0 < min(stopped, default=0.0) < ROOT_CAUSE_WAIT_SECONDS
    )


def handle_restart_request(world: World) -> Plan | None:
    """Restart the ranks when the user requests it, even if the watchdog is disabled."""
    if not world.job.is_restart_requested:
        return None
    message = f"A manual restart was requested ({world.job.restart_request})."
    fault = Fault(reason=Reason.RESTART_REQUESTED, slot=None, cause=message, fingerprint="requested")
    return _begin_restart(world, _record_failure(world, world.job.status, fault), fault)


def fail_without_retry(world: World, fault: Fault, note: str = "") -> Plan:
    """Record a non-retryable fault and fail the job. `note` explains why it is not retried."""
    return fail_job(world, _record_failure(world, world.job.status, fault), fault.reason, fault.to_notice(note))


def fall_back_from_checkpoint(world: World) -> Plan | None:
    """Restart if the restored checkpoint is a damaged automatic save, or the script cannot load it."""
    fallback = check_restored_automatic_save(world) or check_load_failure(world)
    return _fall_back(world, fallback) if fallback is not None else None


def _fall_back(world: World, fallback: Fallback) -> Plan:
    status, fault = update_status(fallback.status, backoff=None), fallback.fault
    plan = _begin_restart(world, _record_failure(world, status, fault), fault)
    # Whatever this attempt has saved does not continue the run.
    return replace(plan, status=update_status(plan.status, parent=status.parent))


def fail_unresumed_job(world: World) -> Plan | None:
    """Fail a job whose ranks have resumed at different steps. After a warm start, any failed resume is repeated cold."""
    status = world.job.status
    resume = status.resume
    if resume is None or (resume.attempt, resume.outcome) != (status.attempt, ResumeOutcome.FAILED):
        return None
    fault = Fault(reason=Reason.RESUME_FAILED, slot=None, cause=resume.cause or "", fingerprint="resume")
    if is_warm(status) and world.job.watchdog:
        plan = _repeat_cold(world, status, fault)
        # Whatever this attempt has saved does not continue the run.
        return replace(plan, status=update_status(plan.status, parent=status.parent))
    if find_disagreement(list_evidence(world)) is None:
        return None
    return fail_without_retry(world, replace(fault, remedy=resume.remedy))


def _repeat_cold(world: World, status: JobStatus, fault: Fault) -> Plan:
    fault = blame_warm_restart(fault)
    return _begin_restart(world, _record_failure(world, update_status(status, backoff=None), fault), fault)


def _select_root_cause(world: World, detected: list[Fault]) -> Fault:
    """Return the most likely root cause among the faults, dated to the earliest of them, when training stopped."""
    cause = replace(detected[0], seconds_ago=max(fault.seconds_ago for fault in detected))
    if (
        cause.reason is Reason.RESTORE_FAILED
        and len({other.node for other in detected if other.reason is cause.reason}) > 1
    ):
        cause = replace(cause, node=None)  # Several nodes failed to restore it, so the checkpoint itself is corrupt.
    return _mark_simultaneous(cause, {fault.node for fault in detected if fault.reason in POD_FAULT_REASONS})


def _mark_simultaneous(cause: Fault, nodes: Set[str | None]) -> Fault:
    """Attribute a fault to no single node if pods on several nodes failed at the same time."""
    if len(nodes) < 2:
        return cause
    message = join_sentences(cause.cause, f"{len(nodes)} nodes failed at the same time.")
    return replace(cause, node=None, nodes=len(nodes), cause=message)


def make_lost_pod_fault(lost: tuple[PodOutage, ...]) -> Fault:
    """Build the fault for pods whose heartbeats reach neither the operator nor their peers."""
    pod, seconds = lost[0].pod, lost[0].seconds
    cause = Fault(
        reason=Reason.POD_LOST,
        slot=pod.slot,
        node=pod.node,
        cause=f"The pod has sent no heartbeat to the operator or to its peers for {int(seconds)} s.",
        fingerprint=str(Reason.POD_LOST),
        seconds_ago=seconds,
        reported_seconds_ago=max(0.0, seconds - HEARTBEAT_TIMEOUT_SECONDS),
    )
    return _mark_simultaneous(cause, {entry.pod.node for entry in lost})


def restart_or_fail(world: World, status: JobStatus, fault: Fault) -> Plan:
    """Record a fault and restart the job, after a backoff if one applies.

    The job fails instead if the watchdog is disabled, the job is in a crash loop or it has exceeded its restart limit.
    """
    job = world.job
    if may_be_caused_by_warm_restart(world, fault):
        return _repeat_cold(world, status, fault)
    if (fallback := check_repeated_failure(world, status, fault)) is not None:
        return _fall_back(world, fallback)
    if (backoff_plan := continue_backoff(world, fault)) is not None:
        return backoff_plan
    if job.status.backoff is not None:  # Backoff must not count as detection time.
        waited = seconds_since(job.status.backoff.since, world.now)
        since = fault.seconds_ago or waited  # Faults derived from the pod status have no timestamp.
        fault = replace(fault, seconds_ago=since, reported_seconds_ago=max(fault.reported_seconds_ago, waited))
    status = update_status(status, backoff=None)
    fault = replace(fault, is_excused=is_excused_by_outage(world, _record_failure(world, status, fault)))
    status = _record_failure(world, status, fault)
    if not job.watchdog:
        notice = fault.to_notice("The job is not restarted because the watchdog is disabled.")
        general = Reason.WATCHDOG_OFF.entry.remedy
        if notice.remedy is not None and general is not None:  # The fault's own remedy must not hide this one.
            notice = notice._replace(remedy=f"{notice.remedy} {general.en}")
        return fail_job(world, status, Reason.WATCHDOG_OFF, notice)
    escalation = escalate(world, status, fault)
    if escalation.note is None and lacks_other_node(world, status, fault):
        fault = replace(fault, cause=join_sentences(fault.cause, "No other node is free."))
        status = update_last_failure(status, cause=fault.cause)
        escalation = escalation._replace(status=update_last_failure(escalation.status, cause=fault.cause))
    if (failure_plan := enforce_restart_limits(world, status, fault, may_loop=escalation.is_untried)) is not None:
        return failure_plan
    delay_seconds = _choose_backoff_seconds(world, status, fault, escalation)
    if (backoff_plan := begin_backoff(world, fault, delay_seconds)) is not None:
        return backoff_plan
    status = escalation.status
    if escalation.note is not None:
        fault = replace(fault, cause=join_sentences(fault.cause, escalation.note))
        status = update_last_failure(status, cause=fault.cause)
    return _begin_restart(world, status, fault)


def enforce_restart_limits(world: World, status: JobStatus, fault: Fault, *, may_loop: bool = False) -> Plan | None:
    """Fail a job that is in a crash loop or over its restart limit. `status` must already have `fault` recorded."""
    if not may_loop and (loop := _describe_crash_loop(world, status)):
        return fail_job(world, status, Reason.CRASH_LOOP, fault.to_notice(f"The job failed {loop}."))
    restarts = world.job.watchdog_config.restarts
    if fault.counts_toward_limit and status.budget is not None and status.budget.used > restarts.max:
        note = f"The job needed more than watchdog.restarts.max ({restarts.max}) restarts within {restarts.window_seconds} s."
        return fail_job(world, status, Reason.RESTART_LIMIT_EXCEEDED, fault.to_notice(note))
    return None


def _begin_restart(world: World, status: JobStatus, fault: Fault) -> Plan:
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


def _record_failure(world: World, status: JobStatus, fault: Fault) -> JobStatus:
    """Add a fault to the failure history and, unless it is exempt, count it toward the restart limit."""
    now = timestamp(world.now)
    decide_milliseconds = round(1000 * min(fault.reported_seconds_ago, fault.seconds_ago))
    detect_milliseconds = round(1000 * fault.seconds_ago) - decide_milliseconds
    problem = build_problem(world, fault.reason, fault.to_notice())
    # Node exclusion reads the node, so it is recorded only if the fault blames it.
    problem = problem.model_copy(update={"node": fault.node, "diagnostics_uri": fault.diagnostics_uri})
    entry = Failure(
        **dict(problem),
        at=now,
        fingerprint=fault.fingerprint[:FINGERPRINT_MAX],  # It is compared with persisted fingerprints.
        signature=fault.signature.name if fault.signature is not None else None,
        is_verified=fault.is_verified,
        counts_toward_limit=fault.counts_toward_limit,
        step=world.current_step,
        made_progress=_has_unnumbered_progress(world, status, fault),
        incarnation=fault.incarnation,
        attempt=status.attempt,
        failed_at=format_timestamp(world.now - timedelta(seconds=fault.seconds_ago)),
        stages=Stages(detect=detect_milliseconds, decide=decide_milliseconds),
    )
    status = update_status(status, failure_history=append_failure(status.failure_history, entry))
    if fault.checkpoint is not None:
        quarantined = Quarantined(step=fault.checkpoint.step, attempt=fault.checkpoint.attempt, message=fault.cause)
        status = update_status(status, quarantined=(*status.quarantined, quarantined))
    return count_restart(world, status) if fault.counts_toward_limit else status


def _has_unnumbered_progress(world: World, status: JobStatus, fault: Fault) -> bool:
    """Return whether a custom script made progress in this attempt that its step numbers cannot show."""
    if world.job.capabilities.has_steps or any(rank.step and not rank.relative_step for rank in world.ranks):
        return False
    # A save in the pods counts too, because a store that is full or unreachable commits nothing.
    if any(saved and saved.attempt == status.attempt for saved in (status.last_checkpoint, status.last_committed)):
        return True
    uptime_seconds = seconds_since(status.state_since, world.now) - max(fault.seconds_ago, _get_stall_seconds(world))
    return status.state is State.RUNNING and uptime_seconds >= MIN_UPTIME_SECONDS


def _get_stall_seconds(world: World) -> float:
    """Return the duration of the job's current stall, which can end in a crash such as a collective timeout."""
    return min((rank.stalled_seconds for rank in world.ranks if rank.exit_code is None), default=0.0)


def count_restart(world: World, status: JobStatus) -> JobStatus:
    """Count one more restart and forget those that have left the sliding window."""
    window_seconds = world.job.watchdog_config.restarts.window_seconds
    times = status.budget.times if status.budget is not None else ()
    # A time in the future means that the clock was set back. Its real age is unknown, so it does not count.
    recent = [time for time in times if 0 <= seconds_since(time, world.now) <= window_seconds]
    return update_status(status, budget=RestartBudget(times=(*recent, timestamp(world.now))))


def _describe_crash_loop(world: World, status: JobStatus) -> str:
    """Describe the job's crash loop, or return an empty string if there is none.

    A few identical failures without progress are a crash loop. So is a longer series of different failures, because the rank
    that reports an error first varies in a large job.
    """
    return _describe_repeated_failures(world, status, CRASH_LOOP_FAILURES) or _describe_repeated_failures(
        world, status, RECENT_FAILURES, identical=False
    )


def _choose_backoff_seconds(world: World, status: JobStatus, fault: Fault, escalation: Escalation) -> float:
    """Return how long to delay the restart after a recorded fault.

    A job that has never made progress gets no backoff before a crash loop, so that its user sees the error quickly.
    """
    if not fault.counts_toward_limit:
        return compute_outage_backoff_seconds(world, status)
    if fault.reason in NO_BACKOFF_REASONS or not escalation.is_last or not has_made_progress(status):
        return 0
    is_last_attempt = bool(_describe_repeated_failures(world, status, CRASH_LOOP_FAILURES - 1))
    return INITIAL_BACKOFF_SECONDS if is_last_attempt else 0


def _describe_repeated_failures(world: World, status: JobStatus, count: int, identical: bool = True) -> str:
    """Describe the last `count` failures if the job made no progress between them. Otherwise return an empty string."""
    recent = list_crash_loop_candidates(status)[-count:]
    if len(recent) < count or (identical and len({entry.fingerprint for entry in recent}) > 1):
        return ""
    if any(entry.step > recent[0].step or entry.made_progress for entry in recent[1:]):
        return ""
    if world.job.capabilities.has_steps:
        return f"{count} times without progress past step {recent[0].step}"
    # A custom script may not report progress, so only failures in quick succession count as a crash loop.
    window_seconds = world.job.watchdog_config.restarts.window_seconds
    is_close = identical and seconds_since(recent[0].at, world.now) <= window_seconds
    return f"{count} times in a row with the same error" if is_close else ""


# The failure history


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
    keep.update(_find_last_setback(history))
    return tuple(history[i] for i in sorted(keep))


def list_crash_loop_candidates(status: JobStatus) -> list[Failure]:
    """Return the failures that count toward crash-loop detection, oldest first.

    Counting starts over when the job is resumed, because the user may have fixed the cause. It also starts over when a
    disruption forces the job back to an older step, because it has to repeat steps before it can show progress.
    """
    start = max(_find_last_setback(status.failure_history), default=0)
    return [
        entry
        for entry in status.failure_history[start:]
        if entry.counts_toward_limit and entry.at >= (status.start_time or "")
    ]


def _find_last_setback(history: Sequence[Failure]) -> tuple[int, ...]:
    """Find the last disruption that restored an older step than the recovery before it, as the loss of a node can.

    Returns the indexes of both entries, or an empty tuple.
    """
    setback: tuple[int, ...] = ()
    previous_index = previous_step = 0
    for index, entry in enumerate(history):
        if entry.restored is None and entry.tier != Tier.NONE:
            continue  # The ranks were not started again after this failure.
        step = entry.restored.step if entry.restored is not None else 0
        # A script that always fails in the step after an automatic save must not start over forever.
        is_disruption = not entry.counts_toward_limit and entry.reason not in FALLBACK_REASONS
        if is_disruption and step < previous_step:
            setback = (previous_index, index)
        previous_index, previous_step = index, step
    return setback
