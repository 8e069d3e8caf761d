"""Decides what follows when training diverges. `watchdog.onDivergence` applies to both sources of evidence.

- The built-in trainer exits with a request for a rollback. The samples to skip stay in the status until the next
  attempt starts, and then become part of its lineage record.
- A script keeps running while its startup hook reports a `Divergence`. Slot 0 pins the last finite checkpoint
  meanwhile. If its NaN weights would fail the job, a rollback is kept pending, so that no restart can hide them.
"""

from dataclasses import replace

from ciuic.protocol.records import CheckpointId, Divergence, Rollback, merge_divergences
from ciuic_api.plurals import format_count
from ciuic_api.reasons import Reason
from ciuic_api.spec.watchdog import Detector, DivergenceAction
from ciuic_api.status.job import JobStatus, PendingRollback, State
from ciuic_api.wire.lineage import filter_by_lineage
from ciuic_operator.model.plan import KEEP, Detection, Notice, Plan, fail_job
from ciuic_operator.model.status import find_warning, list_failures_since_start, update_status
from ciuic_operator.model.world import World, get_counting_origin, get_run
from ciuic_operator.planner.checkpoints.selection import find_automatic_saves, find_usable_snapshots, merge_attempts
from ciuic_operator.watchdog.faults import Fault

from .failure_history import ROLLBACKS_ALLOWED
from .failure_policy import fail_without_retry, restart_or_fail

PROGRESS_STEPS = 1000
"""A job that has used up its rollbacks gets another only if it has advanced this many steps since the first of them."""
SCRIPT_REMEDY = (
    "Lower the learning rate or correct the data, and submit or restart the job without deleting it. It then continues"
    " from the last finite checkpoint. To let the script run on, set watchdog.onDivergence to Warn."
)


def handle_divergence(world: World) -> Plan | None:
    """Roll back, or fail the job if that is not wanted, is impossible or has not helped."""
    status = world.job.status
    action = world.job.watchdog_config.on_divergence
    request = find_rollback_request(world)
    if request is None:
        return None
    fault = Fault(reason=Reason.DIVERGED, slot=None, cause=request.message)
    allowed = 0 if action is DivergenceAction.FAIL else ROLLBACKS_ALLOWED
    if (observed := observe_divergence(world)).cause:
        # A script repeats the same data at the same rate, so a second try would not help.
        allowed = int(action is DivergenceAction.ROLL_BACK and _find_finite_checkpoint(world, observed) is not None)
        fault = replace(fault, remedy=SCRIPT_REMEDY)
    may_roll_back = request.to_step is not None and allowed > 0
    if may_roll_back and not _is_rollback_limit_reached(world, allowed):
        fault = replace(fault, reason=Reason.ROLLED_BACK, remedy=None)
        plan = restart_or_fail(world, status, fault)
        if plan.status.attempt == status.attempt:
            return plan  # The job has failed.
        return replace(plan, status=record_rollback(plan.status, request))
    note = ""
    if may_roll_back:
        note = f"Rolling back {format_count(allowed, 'time')} did not help."
    plan = fail_without_retry(world, fault, note)
    if observed.cause:  # A retry must not restore what the script has saved since.
        plan = replace(plan, status=update_status(record_rollback(plan.status, request), rollbacks=status.rollbacks))
    return plan


def find_rollback_request(world: World) -> Rollback | None:
    """Return the trainer's request, or the equivalent for a script that must be stopped."""
    observed = observe_divergence(world)
    action = world.job.watchdog_config.on_divergence
    if action is None:
        must_stop = observed.is_fatal and _fails_on_nan_weights(world)
    else:
        must_stop = bool(observed.cause) and action is not DivergenceAction.WARN
    if must_stop:
        return Rollback(_describe(world, observed), observed.finite_step)
    for report in world.attempt_reports:
        if report.rollback is not None:
            return report.rollback
    return None


def record_rollback(status: JobStatus, request: Rollback) -> JobStatus:
    """Record the rollback target and the samples that the next attempt must skip."""
    if request.to_step is None:
        return status
    pending = PendingRollback(to_step=request.to_step, skip=request.skip)
    return update_status(status, rollback=pending, rollbacks=status.rollbacks + 1)


def _is_rollback_limit_reached(world: World, allowed: int) -> bool:
    """Return whether the job has used up its rollbacks.

    Resuming resets the count, because the spec may have been fixed.
    """
    history = list_failures_since_start(world.job.status)
    rollback_steps = [entry.step for entry in history if entry.reason == Reason.ROLLED_BACK][-allowed:]
    return len(rollback_steps) == allowed and world.current_step - rollback_steps[0] < PROGRESS_STEPS


# Scripts


def observe_divergence(world: World) -> Divergence:
    """Return a script's evidence from the current attempt, in the job's steps.

    Its cause is empty if training is healthy.
    """
    records = []
    for report in world.attempt_reports:
        record = report.divergence
        if record is None:
            continue
        if any(rank.relative_step for rank in report.ranks):
            origin = get_counting_origin(world.job.status)
            if record.step is not None:
                record = replace(record, step=record.step + origin)
            if record.finite_step is not None:
                record = replace(record, finite_step=record.finite_step + origin)
        records.append(record)
    return merge_divergences(records) or Divergence()


def _fails_on_nan_weights(world: World) -> bool:
    """Return whether the default policy applies, which waits until NaN weights are fatal."""
    job = world.job
    return job.watchdog_config.on_divergence is None and job.restarts_on(Detector.ALL) and world.local_command is None


def track_nan_weights(world: World) -> JobStatus:
    """Keep a rollback pending while a script has NaN weights that would fail its job.

    It is recorded before the attempt ends, because the evidence is lost with a pod.
    """
    status = world.job.status
    if status.rollback is not None and not status.rollback.has_nan_weights:
        return status
    observed = observe_divergence(world)
    applies = _fails_on_nan_weights(world) and status.success is None and status.state is not State.COMPLETE
    if applies and observed.would_be_fatal and not observed.is_fatal:
        to_step = -1 if observed.finite_step is None else observed.finite_step
        return update_status(status, rollback=PendingRollback(to_step=to_step, has_nan_weights=True))
    reports = world.attempt_reports
    is_decided = observed.is_fatal or (len(reports) >= world.job.nodes and observed != Divergence())
    if status.rollback is not None and (is_decided or not applies):
        return update_status(status, rollback=None)
    return status


def refuse_start_after_nan_weights(world: World, selected: CheckpointId | None) -> Plan | None:
    """Fail a job whose last attempt has ended with NaN weights, unless the selected checkpoint is from before them."""
    status = world.job.status
    rollback = status.rollback
    if rollback is None or not rollback.has_nan_weights or (selected and selected.step <= rollback.to_step):
        return None
    cause = "The script had NaN weights when its last attempt ended, and no checkpoint is known to be finite."
    # A retry is the user's decision, and takes the oldest checkpoint or none.
    status = update_status(status, rollback=PendingRollback(to_step=max(0, rollback.to_step)))
    return fail_job(world, status, Reason.DIVERGED, Notice(cause, remedy=SCRIPT_REMEDY))


def find_step_to_pin(world: World) -> int | None:
    observed = observe_divergence(world)
    return observed.finite_step if observed.cause else None


def check_script(world: World, status: JobStatus) -> Detection:
    """Warn about a script's divergence. The warning stays across restarts until an attempt is seen to be healthy."""
    observed = observe_divergence(world)
    warning = find_warning(status, Reason.DIVERGED)
    if not observed.cause:
        is_healthy = observed.finite_step is not None and len(world.attempt_reports) >= world.job.nodes
        return None if is_healthy else KEEP
    if warning is not None and _find_finite_checkpoint(world, observed) is None:
        return KEEP  # It may name one from an earlier attempt, or one that the reports no longer list.
    return Notice(_describe(world, observed))


def _find_finite_checkpoint(world: World, observed: Divergence) -> CheckpointId | None:
    """Return the script's newest own checkpoint that is known to be finite. Its upload may still be running."""
    status = world.job.status
    reports = world.reports
    if observed.finite_step is None:
        return None
    run = get_run(reports)
    known = find_usable_snapshots(status, reports, world.job.nodes)
    if run is not None:
        known.update(run.manifests)
    own = filter_by_lineage(known - find_automatic_saves(reports), status.attempt, merge_attempts(status, run))
    return next((checkpoint for checkpoint in own if checkpoint.step <= observed.finite_step), None)


def _describe(world: World, observed: Divergence) -> str:
    cause = observed.cause
    if observed.step is not None:
        cause += f" (first seen at step {observed.step})"
    checkpoint = _find_finite_checkpoint(world, observed)
    if checkpoint is None:
        return f"{cause}. No checkpoint is known to be finite."
    return f"{cause}. The last finite checkpoint is at step {checkpoint.step}."
