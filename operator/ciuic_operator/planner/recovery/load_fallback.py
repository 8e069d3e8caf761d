"""Passes over the checkpoints that `failure_policy` has blamed, and returns to them when the user has made a
correction.

A checkpoint that is passed over is listed in `status.internal.quarantined`. Selection skips it, and slot 0 pins it. If
the loads that an adapter injects keep failing, the job abandons all checkpoints up to that attempt, and the script
starts as it would by itself. Neither affects the checkpoints that the job saves later.
"""

from ciuic.protocol.records import CheckpointId
from ciuic_api.reasons import Reason
from ciuic_api.status.job import JobStatus, ObservedCheckpoint, Quarantined
from ciuic_api.status.resume import ResumeOutcome
from ciuic_api.wire.messages import PinOrders
from ciuic_operator.model.plan import KEEP, Detection, Notice
from ciuic_operator.model.status import find_warning, join_sentences, update_status
from ciuic_operator.model.world import World
from ciuic_operator.planner.checkpoints.selection import (
    CheckpointSelection,
    StartDecision,
    find_automatic_saves,
    get_quarantined,
    get_rejected_automatic_saves,
    select_checkpoint,
)
from ciuic_operator.watchdog.faults import Fault


def pass_over(world: World, status: JobStatus, fault: Fault) -> JobStatus:
    """Stop using the checkpoint of a fault."""
    assert fault.checkpoint is not None
    is_automatic = status.resume is not None and bool(status.resume.is_automatic)
    checkpoints = {fault.checkpoint}
    if is_automatic and fault.reason is Reason.LOAD_FAILED:
        # All automatic saves are written alike. The script's own checkpoint must get its turn before the job gives up.
        checkpoints |= find_automatic_saves(world.reports)
    entries = [
        Quarantined(
            step=checkpoint.step,
            attempt=checkpoint.attempt,
            message=fault.cause,
            is_automatic=is_automatic or None,
            is_injected=fault.is_injected_load or None,
        )
        for checkpoint in sorted(checkpoints - get_quarantined(status))
    ]
    status = update_status(status, quarantined=(*status.quarantined, *entries))
    # A job that has lost its own checkpoints fails. One that has lost only automatic saves is where a plain Job would
    # be.
    rejected = get_rejected_automatic_saves(status)

    def unless_rejected(known: ObservedCheckpoint | None) -> ObservedCheckpoint | None:
        if known is None or CheckpointId(known.step, known.attempt) in rejected:
            return None
        return known

    return update_status(
        status,
        last_checkpoint=unless_rejected(status.last_checkpoint),
        last_committed=unless_rejected(status.last_committed),
    )


def abandon_checkpoints(status: JobStatus, attempt: int) -> JobStatus:
    """Stop using all checkpoints of the attempts up to this one."""
    return update_status(status, abandoned_attempt=attempt)


def select_with_fallback(world: World, status: JobStatus) -> tuple[JobStatus, CheckpointSelection]:
    """Select the checkpoint to restore. A failed injection never fails the job, even if it has left no checkpoint."""
    job = world.job
    selection = select_checkpoint(status, dict(world.reports), job.nodes, job.has_store, job.local_tier)
    if selection.verdict is StartDecision.WAIT or not status.quarantined:
        return status, selection
    passed_over = status.quarantined[-1]
    committed = status.last_committed
    has_just_failed = bool(status.lineage) and status.lineage[-1].restored in get_quarantined(status)
    if selection.checkpoint is None and passed_over.is_injected and has_just_failed:
        status = abandon_checkpoints(status, status.attempt - 1)
    newest = selection.checkpoint or committed
    if not status.abandoned_attempt or (newest is not None and newest.attempt > status.abandoned_attempt):
        return status, selection
    start = CheckpointSelection(verdict=StartDecision.START, reason=Reason.RESUME_ABANDONED, message=_describe(status))
    return update_status(status, last_committed=None), start


def _describe(status: JobStatus) -> str:
    return join_sentences(status.quarantined[-1].message, "The script starts as it would by itself, without a resume.")


def check_abandoned_resumes(_world: World, status: JobStatus) -> Detection:
    """Warn that the job has started over. The warning stays, and its alert is repeated if that happens again."""
    if not status.abandoned_attempt or not status.quarantined:
        return None
    findings = (str(status.abandoned_attempt),)
    warning = find_warning(status, Reason.RESUME_ABANDONED)
    if warning is not None and warning.findings == findings:
        return KEEP
    return Notice(_describe(status), findings=findings)


def reconsider_checkpoints(status: JobStatus) -> JobStatus:
    """Return to what was passed over when a job is retried or updated, unless it has saved since.

    The cause may be fixed.
    """
    newest = status.last_checkpoint or status.last_committed
    writer = max((entry.attempt for entry in status.quarantined), default=None)
    if writer is None or (newest is not None and newest.attempt > writer):
        return status
    return update_status(status, quarantined=(), abandoned_attempt=0, parent=writer, ranks_started=False)


def order_pins(status: JobStatus, *, is_resume_judged: bool) -> PinOrders:
    """Name the checkpoints that retention must keep, because training may not have continued from them."""
    resume = status.resume
    abandoned = tuple(sorted(get_quarantined(status), reverse=True))
    if resume is None or not is_resume_judged:
        return PinOrders(abandoned=abandoned)
    restored = resume.base if resume.is_automatic else resume.checkpoint
    if resume.outcome is ResumeOutcome.PENDING:
        return PinOrders(pending=restored, abandoned=abandoned)
    if resume.outcome is ResumeOutcome.VERIFIED:
        return PinOrders(verified=restored, abandoned=abandoned)
    return PinOrders(unverified=restored, abandoned=abandoned)
