"""Decides whether a failure restarts the job or fails it, based on the restart limit and crash-loop detection."""

from collections.abc import Set
from dataclasses import replace
from datetime import timedelta

from ciuic_api.reasons import HARDWARE_REASONS, Reason
from ciuic_api.status.goodput import Stages
from ciuic_api.status.job import (
    FINGERPRINT_MAX,
    RECENT_FAILURES,
    Failure,
    FailureRecord,
    JobStatus,
    Quarantined,
    RestartBudget,
    State,
)
from ciuic_api.wire.messages import STOPPED_EXIT_CODE, FailureKind
from ciuic_operator.core.goodput import moment
from ciuic_operator.core.model import RECONNECT_SECONDS, Plan, World
from ciuic_operator.core.plan_builders import fail, keep_state, next_attempt, say
from ciuic_operator.core.status import changed, has_made_progress, seconds_since, timestamp
from ciuic_operator.diagnosis.faults import Fault, faults
from ciuic_operator.diagnosis.heartbeats import LOST_SECONDS, SILENT_SECONDS, Lost, lost_pods
from ciuic_operator.planner.failure_history import list_crash_loop_candidates, prune_history
from ciuic_operator.planner.messages import join_sentences
from ciuic_operator.planner.placement.node_exclusion import leaves_node

from .backoff import before_last_try, is_correlated, paused, record_correlated_failure
from .drain import last_checkpoint

CRASH_LOOP_FAILURES = 3
LASTS = frozenset({Reason.HANG, Reason.GPU_FAULT, Reason.ROLLED_BACK})
"""These failures get no crash-loop backoff, because waiting does not fix a hang, a broken GPU or a diverged model."""
PROVEN_SECONDS = 600
"""A job that runs continuously for this long is assumed to have made progress, even if it reports no steps."""
SETTLE_SECONDS = 5.0
"""After a rank fails, the operator waits up to this long for reports from other pods that may reveal the root cause."""
MISSED_SECONDS = 1.0
"""A pod may be lost if both the operator and a peer have missed its heartbeats for this long."""
OF_A_POD = frozenset({Reason.NODE_LOST, Reason.POD_LOST, Reason.POD_FAILED, Reason.AGENT_RESTARTED})


def failed(world: World) -> Plan | None:
    """Restart all ranks when any rank or pod fails. With ZeRO-3, every rank holds a shard of the training state."""
    status = world.job.status
    found = faults(world)
    if not found:
        return None
    of_ranks = all(fault.rank is not None for fault in found)
    if of_ranks and (silent := lost_pods(world, SILENT_SECONDS)):
        return restart(world, status, lost_at_once(silent))
    if of_ranks and _is_unclear(world, found):
        return keep_state(world)
    if message := last_checkpoint(world):
        return say(world, status, status.state, Reason.DRAINING, message, recheck_after=1.0)
    return restart(world, status, _dated(world, found))


def _is_unclear(world: World, found: list[Fault]) -> bool:
    """Return whether to wait briefly for the root cause of a rank failure.

    Ranks also fail when a peer is lost or evicted. A missed heartbeat or an unexplained stop signal suggests such a cause.
    """
    if lost_pods(world, MISSED_SECONDS):
        return True
    failed_ago = max(fault.seconds_ago for fault in found)
    unheard = any(agent.heard_seconds_ago > failed_ago for agent in world.heard.values())
    if unheard and failed_ago < SETTLE_SECONDS and found[0].kind is FailureKind.PEER_FAILED:
        return True
    for slot in world.current:
        agent = world.heard.get(slot)
        if agent is None and world.hub_started_seconds_ago < RECONNECT_SECONDS:
            return True
        if agent is not None and not agent.connected and agent.heard_seconds_ago < SETTLE_SECONDS:
            return True
    stopped = [
        rank.stalled_seconds
        for report in world.reports.values()
        for rank in report.ranks
        if rank.exit_code == STOPPED_EXIT_CODE
    ]
    return (
        all(fault.reason is Reason.RANK_STOPPED for fault in found) and 0 < min(stopped, default=0.0) < SETTLE_SECONDS
    )


def asked(world: World) -> Plan | None:
    """Restart the ranks when the user requests it, even if the watchdog is disabled."""
    status, wanted = world.job.status, world.job.restart_asked
    if not wanted or wanted == status.handled_restart_request:
        return None
    message = f"A manual restart was requested ({wanted})."
    fault = Fault(reason=Reason.RESTART_REQUESTED, slot=None, message=message, fingerprint="requested")
    return _anew(world, _noted(world, status, fault), fault)


def given_up(world: World, fault: Fault, message: str) -> Plan:
    """Record a non-retryable fault and fail the job."""
    return fail(world, _noted(world, world.job.status, fault), fault.reason, join_sentences(message))


def _dated(world: World, found: list[Fault]) -> Fault:
    """Return the most likely root cause among the faults, dated to the earliest of them, when training stopped."""
    cause = replace(found[0], seconds_ago=max(fault.seconds_ago for fault in found))
    if cause.reason is Reason.RESTORE_FAILED and len({one.node for one in found if one.reason is cause.reason}) > 1:
        cause = replace(cause, node=None)  # Several nodes failed to restore it, so the checkpoint itself is corrupt.
    return at_once(cause, {fault.node for fault in found if fault.reason in OF_A_POD})


def at_once(cause: Fault, nodes: Set[str | None]) -> Fault:
    """Attribute a fault to no single node if pods on several nodes failed at the same time."""
    if len(nodes) < 2:
        return cause
    message = join_sentences(cause.message, f"{len(nodes)} nodes failed at the same time.")
    return replace(cause, node=None, nodes=len(nodes), message=message)


def lost_at_once(silent: tuple[Lost, ...]) -> Fault:
    """Build the fault for pods whose heartbeats reach neither the operator nor their peers."""
    pod, seconds = silent[0].pod, silent[0].seconds
    where = f"Pod {pod.name} (slot {pod.slot}, node {pod.node or 'none'})"
    cause = Fault(
        reason=Reason.POD_LOST,
        slot=pod.slot,
        node=pod.node,
        message=f"{where} has sent no heartbeat to the operator or to its peers for {int(seconds)} s.",
        fingerprint=str(Reason.POD_LOST),
        seconds_ago=seconds,
        known_seconds_ago=max(0.0, seconds - LOST_SECONDS),
    )
    return at_once(cause, {one.pod.node for one in silent})


def restart(world: World, status: JobStatus, fault: Fault) -> Plan:
    """Record a fault and restart the job, after a backoff if one applies.

    The job fails instead if the watchdog is disabled, the job is in a crash loop or it has exceeded its restart limit.
    """
    job = world.job
    if (waits := paused(world, fault)) is not None:
        return waits
    if job.status.backoff is not None:  # Backoff must not count as detection time.
        waited = seconds_since(job.status.backoff.since, world.now)
        since = fault.seconds_ago or waited  # Faults derived from the pod status have no timestamp.
        fault = replace(fault, seconds_ago=since, known_seconds_ago=max(fault.known_seconds_ago, waited))
    fault, status = replace(fault, free=is_correlated(world, fault)), changed(status, backoff=None)
    if fault.free:
        status = record_correlated_failure(world, status)
    status = _noted(world, status, fault)
    if not job.watchdog:
        message = join_sentences(
            fault.message,
            "The job is not restarted because the watchdog is disabled. To enable automatic restarts, delete the job and"
            ' apply it again with the label ciuic.io/watchdog: "true".',
        )
        return fail(world, status, Reason.WATCHDOG_OFF, message)
    if (end := hopeless(world, status, fault)) is not None:
        return end
    if _is_last_try(world, status, fault) and (waits := before_last_try(world, fault)) is not None:
        return waits
    status, excluded, note = leaves_node(world, status, fault)
    if excluded and status.last_failure is not None:
        fault = replace(fault, message=join_sentences(fault.message, note))
        status = changed(status, last_failure=status.last_failure.model_copy(update={"message": fault.message}))
    return _anew(world, status, fault)


def hopeless(world: World, status: JobStatus, fault: Fault) -> Plan | None:
    """Fail a job that is in a crash loop or over its restart limit. `status` must already have `fault` recorded."""
    if loop := _crash_loop(world, status):
        return fail(world, status, Reason.CRASH_LOOP, join_sentences(f"The job failed {loop}.", fault.message))
    restarts = world.job.watching.restarts
    if fault.counted and status.budget is not None and status.budget.used > restarts.max:
        message = join_sentences(
            f"The job needed more than watchdog.restarts.max ({restarts.max}) restarts within {restarts.window_seconds} s.",
            fault.message,
        )
        return fail(world, status, Reason.RESTART_LIMIT_EXCEEDED, message)
    return None


def _anew(world: World, status: JobStatus, fault: Fault) -> Plan:
    counts = status.restarts
    if not fault.counted:
        kind = "disruption"
    elif fault.reason in HARDWARE_REASONS:
        kind = "hardware"
    else:
        kind = "software"
    updates = {"total": counts.total + 1, kind: getattr(counts, kind) + 1}
    status = changed(next_attempt(world, status), restarts=counts.model_copy(update=updates))
    plan = say(
        world,
        status,
        State.RESTARTING,
        fault.reason,
        join_sentences(fault.message),
        urgent=True,
        warning=True,
        recheck_after=0.0,
    )
    return replace(plan, status=changed(plan.status, announces_restart=True))


def _noted(world: World, status: JobStatus, fault: Fault) -> JobStatus:
    """Add a fault to the failure history and, unless it is exempt, count it toward the restart limit."""
    now = timestamp(world.now)
    known = round(1000 * min(fault.known_seconds_ago, fault.seconds_ago))
    detected = round(1000 * fault.seconds_ago) - known
    entry = FailureRecord(
        at=now,
        reason=str(fault.reason),
        fingerprint=fault.fingerprint[:FINGERPRINT_MAX],  # It is compared with persisted fingerprints.
        kind=fault.kind,
        counts_toward_limit=fault.counted,
        correlated=fault.free or fault.nodes > 1,
        step=world.reached,
        slot=fault.slot,
        rank=fault.rank,
        node=fault.node,
        incarnation=fault.incarnation,
        attempt=status.attempt,
        failed_at=moment(world.now - timedelta(seconds=fault.seconds_ago)),
        stages=Stages(detect=detected, decide=known),
    )
    failure = Failure(
        reason=str(fault.reason),
        message=join_sentences(fault.message),
        slot=fault.slot,
        rank=fault.rank,
        node=fault.node,
        at=now,
        attempt=status.attempt,
        diagnostics_uri=fault.evidence,
        detected_seconds=detected // 1000,
    )
    ledger, before = status.failure_history, status.last_failure
    if ledger and before is not None and before.diagnostics_uri is not None:
        ledger = (*ledger[:-1], ledger[-1].model_copy(update={"diagnostics_uri": before.diagnostics_uri}))
    status = changed(status, last_failure=failure, failure_history=prune_history((*ledger, entry)))
    if fault.checkpoint is not None:
        bad = Quarantined(step=fault.checkpoint.step, attempt=fault.checkpoint.attempt, message=fault.message)
        status = changed(status, quarantined=(*status.quarantined, bad))
    return charged(world, status) if fault.counted else status


def charged(world: World, status: JobStatus) -> JobStatus:
    """Count one more restart and forget those that have left the sliding window."""
    window_seconds = world.job.watching.restarts.window_seconds
    times = status.budget.times if status.budget is not None else ()
    # A time in the future means that the clock was set back. Its real age is unknown, so it does not count.
    recent = [time for time in times if 0 <= seconds_since(time, world.now) <= window_seconds]
    return changed(status, budget=RestartBudget(times=(*recent, timestamp(world.now))))


def _crash_loop(world: World, status: JobStatus) -> str:
    """Describe the job's crash loop, or return an empty string if there is none.

    A few identical failures without progress are a crash loop. So is a longer series of different failures, because the rank
    that reports an error first varies in a large job.
    """
    return _got_nowhere(world, status, CRASH_LOOP_FAILURES) or _got_nowhere(world, status, RECENT_FAILURES, alike=False)


def _is_last_try(world: World, status: JobStatus, fault: Fault) -> bool:
    """Return whether to back off because one more identical failure would be a crash loop.

    A job that has never made progress gets no backoff, so that its user sees the error quickly.
    """
    may_pass = fault.counted and fault.reason not in LASTS
    return may_pass and has_made_progress(status) and bool(_got_nowhere(world, status, CRASH_LOOP_FAILURES - 1))


def _got_nowhere(world: World, status: JobStatus, count: int, alike: bool = True) -> str:
    """Describe the last `count` failures if the job made no progress between them. Otherwise return an empty string."""
    recent = list_crash_loop_candidates(status)[-count:]
    if len(recent) < count or (alike and len({entry.fingerprint for entry in recent}) > 1):
        return ""
    if any(entry.step > recent[0].step for entry in recent):
        return ""
    if world.job.spec.training is not None:
        return f"{count} times without progress past step {recent[0].step}"
    # A custom script may not report progress, so only failures in quick succession count as a crash loop.
    window_seconds = world.job.watching.restarts.window_seconds
    is_close = alike and seconds_since(recent[0].at, world.now) <= window_seconds
    return f"{count} times in {window_seconds} s" if is_close else ""
