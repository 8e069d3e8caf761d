"""Rolls a diverged model back to an older checkpoint and skips the samples that caused the divergence.

The trainer requests the rollback, and the planner limits how often it happens. The samples to skip stay in the status until the
next attempt starts, and then become part of that attempt's lineage record.
"""

from dataclasses import replace

from ciuic_api.reasons import Reason
from ciuic_api.status.job import JobStatus, PendingRollback
from ciuic_api.wire.messages import Rollback
from ciuic_operator.core.model import Plan, World
from ciuic_operator.core.status import update_status
from ciuic_operator.diagnosis.faults import Fault
from ciuic_operator.planner.checkpoints.selection import to_skipped_samples
from ciuic_operator.planner.failure_history import ROLLBACKS_ALLOWED

from .failure_policy import fail_without_retry, restart_or_fail

PROGRESS_STEPS = 1000
"""A job that has used up its rollbacks gets another only if it has advanced this many steps since the first of them."""


def handle_divergence(world: World) -> Plan | None:
    """Roll back when the trainer reports divergence, or fail the job if a rollback is impossible or has not helped."""
    status = world.job.status
    request = find_rollback_request(world)
    if request is None:
        return None
    if request.to_step is None:
        return fail_without_retry(world, _make_fault(Reason.DIVERGED, request))
    if _is_rollback_limit_reached(world):
        note = f"Rolling back {ROLLBACKS_ALLOWED} times did not help."
        return fail_without_retry(world, _make_fault(Reason.DIVERGED, request), note)
    plan = restart_or_fail(world, status, _make_fault(Reason.ROLLED_BACK, request))
    if plan.status.attempt == status.attempt:
        return plan  # The job has failed or is in backoff.
    return replace(plan, status=record_rollback(plan.status, request))


def find_rollback_request(world: World) -> Rollback | None:
    return next((report.rollback for report in world.attempt_reports if report.rollback is not None), None)


def record_rollback(status: JobStatus, request: Rollback) -> JobStatus:
    """Record the rollback target and the samples that the next attempt must skip."""
    if request.to_step is None:
        return status
    pending = PendingRollback(
        to_step=request.to_step, skip=to_skipped_samples(request.skip) if request.skip is not None else None
    )
    return update_status(status, rollback=pending, rollbacks=status.rollbacks + 1)


def _make_fault(reason: Reason, request: Rollback) -> Fault:
    return Fault(reason=reason, slot=None, cause=request.message, fingerprint=str(reason))


def _is_rollback_limit_reached(world: World) -> bool:
    """Return whether the job has used up its rollbacks. Resuming resets the count, because the spec may have been fixed."""
    status = world.job.status
    history = [entry for entry in status.failure_history if entry.at >= (status.start_time or "")]
    rollback_steps = [entry.step for entry in history if entry.reason == Reason.ROLLED_BACK][-ROLLBACKS_ALLOWED:]
    return len(rollback_steps) == ROLLBACKS_ALLOWED and world.current_step - rollback_steps[0] < PROGRESS_STEPS
