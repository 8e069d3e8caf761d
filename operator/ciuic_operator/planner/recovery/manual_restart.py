"""Carries out a user's request to restart the ranks, even if the watchdog is disabled. See docs/design/recovery.md."""

from ciuic_api.reasons import Reason
from ciuic_api.status.job import JobStatus, PendingRollback
from ciuic_api.status.waits import StopCause
from ciuic_operator.model.plan import Plan
from ciuic_operator.model.status import find_warning, join_sentences, update_status
from ciuic_operator.model.world import Job, World
from ciuic_operator.planner.stop import StopResult, assess_checkpoint, is_stopping_for, wait_for_checkpoint
from ciuic_operator.watchdog.faults import Fault, find_faults
from ciuic_operator.watchdog.hang_detection import find_stall

from .failure_policy import restart_or_fail

EXIT_REASONS = frozenset({Reason.RANK_STOPPED, Reason.RANK_FAILED, Reason.RANK_KILLED})
"""A script may exit in any way once it has been asked to stop."""


def handle_restart_request(world: World) -> Plan | None:
    """Let the ranks save and exit, and begin the next attempt.

    A request never hides a failure from the restart limit.
    """
    job = world.job
    is_stopping = is_stopping_for(job.status, StopCause.RESTART)
    if not is_stopping and not job.is_restart_requested:
        return None
    if any(not is_stopping or fault.reason not in EXIT_REASONS for fault in find_faults(world)):
        return None
    options = job.restart_options
    cause = "A manual restart was requested."
    if options.step is not None:  # A save would be useless, and could make retention delete the chosen checkpoint.
        cause = f"A manual restart from step {options.step} was requested."
    elif options.is_forced:
        cause = "A manual restart without a save was requested."
    elif not is_stopping and _is_stalled(world):
        cause = join_sentences(cause, "The ranks were not asked to save, because they make no progress.")
    else:
        assessment = assess_checkpoint(world, StopCause.RESTART)
        if assessment.outcome is StopResult.PENDING:
            return wait_for_checkpoint(world, assessment, cause)
        if assessment.outcome is StopResult.IMPOSSIBLE:
            cause = join_sentences(cause, "The ranks could not save first.", assessment.message)
    fault = Fault(reason=Reason.RESTART_REQUESTED, slot=None, cause=cause)
    return restart_or_fail(world, job.status, fault)


def _is_stalled(world: World) -> bool:
    status = world.job.status
    is_reported = find_warning(status, Reason.NO_PROGRESS) is not None
    return is_reported or find_stall(world) is not None


def accept_restart_request(job: Job, status: JobStatus) -> JobStatus:
    """Let the coming start satisfy a request, whatever has ended the previous attempt."""
    if not job.is_restart_requested:
        return status
    options = job.restart_options
    status = update_status(status, handled_restart_request=job.restart_request, next_start_time=None)
    if status.attempt == 0:  # A new job may have the annotation from a copied manifest.
        return status
    if options.is_same_run:
        status = update_status(status, accepts_changes=True)
    if options.step is None:
        return status
    if options.attempt is not None and (status.run_start or 0) <= options.attempt < status.attempt:
        status = update_status(status, parent=options.attempt)
    # The user's choice overrides what the job has concluded about its checkpoints.
    return update_status(status, rollback=PendingRollback(to_step=options.step), quarantined=(), abandoned_attempt=0)
