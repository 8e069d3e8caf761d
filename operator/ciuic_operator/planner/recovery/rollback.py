"""The rule about a model whose numbers went wrong: on from an older checkpoint, without the samples that did it. Pure.

The trainer sees it and asks (`Report.rollback`); here it is decided whether that may help once more. What the next attempt
is to leave out stays in the status until it is released, then in its link of the lineage.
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

from .failure_policy import given_up, restart

PROGRESS_STEPS = 1000
"""A model that got no further since the first of the rollbacks is not helped by another one."""


def diverged(world: World) -> Plan | None:
    status = world.job.status
    asked = rollback_asked(world)
    if asked is None:
        return None
    if asked.to_step is None:
        return given_up(world, _fault(Reason.DIVERGED, asked), asked.message)
    if _is_spent(world):
        message = (
            f"{asked.message}; going back {ROLLBACKS_ALLOWED} times did not help: lower training.learningRate.peak"
        )
        return given_up(world, _fault(Reason.DIVERGED, asked), message)
    plan = restart(world, status, _fault(Reason.ROLLED_BACK, asked))
    if plan.status.attempt == status.attempt:
        return plan  # it is the end of the job, or not yet time for another attempt
    return replace(plan, status=goes_back(plan.status, asked))


def rollback_asked(world: World) -> Rollback | None:
    return next((report.rollback for report in world.running if report.rollback is not None), None)


def goes_back(status: JobStatus, asked: Rollback) -> JobStatus:
    """The next attempt does."""
    if asked.to_step is None:
        return status
    wanted = PendingRollback(to_step=asked.to_step, skip=as_skipped(asked.skip) if asked.skip is not None else None)
    return changed(status, rollback=wanted, rollbacks=status.rollbacks + 1)


def _fault(reason: Reason, asked: Rollback) -> Fault:
    return Fault(reason=reason, slot=None, message=asked.message, fingerprint=str(reason))


def _is_spent(world: World) -> bool:
    """Since the job was resumed: what was corrected meanwhile has its own chances."""
    status = world.job.status
    since = [entry for entry in status.failure_history if entry.at >= (status.start_time or "")]
    before = [entry.step for entry in since if entry.reason == Reason.ROLLED_BACK][-ROLLBACKS_ALLOWED:]
    return len(before) == ROLLBACKS_ALLOWED and world.reached - before[0] < PROGRESS_STEPS
