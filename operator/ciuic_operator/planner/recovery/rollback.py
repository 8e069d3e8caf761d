"""Rolls a diverged model back to an older checkpoint and skips the samples that caused the divergence.

The trainer requests the rollback, and the planner limits how often it happens. The samples to skip stay in the status until the
next attempt starts, and then become part of that attempt's lineage record.
"""

from dataclasses import replace

from ciuic_api.reasons import Reason
from ciuic_api.status.job import JobStatus, PendingRollback
from ciuic_api.wire.messages import Rollback
from ciuic_operator.core.model import Plan, World
from ciuic_operator.core.status import changed
from ciuic_operator.diagnosis.faults import Fault
from ciuic_operator.planner.checkpoints.selection import as_skipped
from ciuic_operator.planner.failure_history import ROLLBACKS_ALLOWED
from ciuic_operator.planner.messages import join_sentences

from .failure_policy import given_up, restart

PROGRESS_STEPS = 1000
"""A job that has used up its rollbacks gets another only if it has advanced this many steps since the first of them."""


def diverged(world: World) -> Plan | None:
    """Roll back when the trainer reports divergence, or fail the job if a rollback is impossible or has not helped."""
    status = world.job.status
    asked = rollback_asked(world)
    if asked is None:
        return None
    if asked.to_step is None:
        return given_up(world, _fault(Reason.DIVERGED, asked), asked.message)
    if _is_spent(world):
        advice = f"Rolling back {ROLLBACKS_ALLOWED} times did not help. Lower training.learningRate.peak."
        message = join_sentences(asked.message, advice)
        return given_up(world, _fault(Reason.DIVERGED, asked), message)
    plan = restart(world, status, _fault(Reason.ROLLED_BACK, asked))
    if plan.status.attempt == status.attempt:
        return plan  # The job has failed or is in backoff.
    return replace(plan, status=goes_back(plan.status, asked))


def rollback_asked(world: World) -> Rollback | None:
    return next((report.rollback for report in world.running if report.rollback is not None), None)


def goes_back(status: JobStatus, asked: Rollback) -> JobStatus:
    """Record the rollback target and the samples that the next attempt must skip."""
    if asked.to_step is None:
        return status
    wanted = PendingRollback(to_step=asked.to_step, skip=as_skipped(asked.skip) if asked.skip is not None else None)
    return changed(status, rollback=wanted, rollbacks=status.rollbacks + 1)


def _fault(reason: Reason, asked: Rollback) -> Fault:
    return Fault(reason=reason, slot=None, message=asked.message, fingerprint=str(reason))


def _is_spent(world: World) -> bool:
    """Return whether the job has used up its rollbacks. Resuming resets the count, because the spec may have been fixed."""
    status = world.job.status
    since = [entry for entry in status.failure_history if entry.at >= (status.start_time or "")]
    before = [entry.step for entry in since if entry.reason == Reason.ROLLED_BACK][-ROLLBACKS_ALLOWED:]
    return len(before) == ROLLBACKS_ALLOWED and world.reached - before[0] < PROGRESS_STEPS
