"""Decides what follows when a restored checkpoint cannot be loaded: a retry, an older checkpoint, or a start without one.

1. After the first failure, the same checkpoint is tried once more, in new processes.
2. After the second, it is quarantined and pinned, and the next older one is tried. An older checkpoint that fails with the same
   error gets no retry.
3. If none is left and all have failed with the same error, the script starts as it would have by itself. No later attempt
   resumes for it, so this happens once per job. With different errors, nothing shows that resuming cannot work, and the job fails.

`find_load_failure` collects the evidence, and the rest does not depend on its kind. No restart limit counts these restarts. They
are bounded because each uses up a retry or a checkpoint, and only a newer checkpoint begins another series.
"""

from dataclasses import replace

from ciuic_api.reasons import Reason
from ciuic_api.status.job import JobStatus
from ciuic_api.status.resume import CAUSE_MAX, ERROR_MAX, MAX_QUARANTINED, LoadFallback, ResumeOutcome
from ciuic_api.wire.messages import PinOrders
from ciuic_operator.diagnosis.faults import Fault
from ciuic_operator.model.messages import join_sentences
from ciuic_operator.model.plan_builders import Notice
from ciuic_operator.model.status import update_status
from ciuic_operator.model.world import World
from ciuic_operator.planner.checkpoints.selection import CheckpointSelection, StartDecision

from .automatic_save_fallback import Fallback


def find_load_failure(world: World) -> Fault | None:
    """Return the evidence that the script cannot load the restored checkpoint, for a cause other than its environment."""
    for report in world.attempt_reports:
        evidence = report.checkpoint_use.resume if report.checkpoint_use is not None else None
        if evidence is None or evidence.load_failure is None or evidence.checkpoint != world.job.status.restored:
            continue
        cause = join_sentences(
            f"DeepSeekJob made the script load checkpoint {evidence.checkpoint.step}, which failed:"
            f" {evidence.load_failure.error}"
        )
        return Fault(reason=Reason.LOAD_FAILED, slot=None, cause=cause, fingerprint=evidence.load_failure.fingerprint)
    return None


def check_load_failure(world: World) -> Fallback | None:
    """Decide between a retry and an older checkpoint. An automatic save has its own fallback, which comes before this one."""
    status, fault = world.job.status, find_load_failure(world)
    checkpoint, series = status.restored, status.load_fallback
    if fault is None or checkpoint is None or status.resume is None or status.resume.is_automatic:
        return None
    if not world.job.watchdog or has_abandoned_resumes(status):
        return None
    if series is not None and checkpoint.attempt >= series.attempt:
        series = None  # The job has trained and saved since.
    abandoned = series.abandoned if series is not None else ()
    if len(abandoned) >= MAX_QUARANTINED:
        return None
    fingerprint = fault.fingerprint[:ERROR_MAX]
    is_same_error = series is not None and series.fingerprint == fingerprint
    was_retried = series is not None and series.checkpoint == checkpoint
    if was_retried or is_same_error:
        abandoned, fault = (*abandoned, checkpoint), replace(fault, checkpoint=checkpoint)
    series = LoadFallback(
        attempt=status.attempt,
        checkpoint=checkpoint,
        cause=fault.cause[:CAUSE_MAX],
        fingerprint=fingerprint,
        have_errors_differed=series is not None and (series.have_errors_differed or not is_same_error),
        abandoned=abandoned,
    )
    note = "It is kept, but not used again." if fault.checkpoint else "It is tried once more."
    return Fallback(
        update_status(status, load_fallback=series), replace(fault, cause=join_sentences(fault.cause, note))
    )


def conclude_fallback(status: JobStatus, selection: CheckpointSelection) -> tuple[JobStatus, CheckpointSelection]:
    """Replace the selection of a checkpoint if load failures have left none."""
    series = status.load_fallback
    if series is None or not series.abandoned or selection.verdict is StartDecision.WAIT:
        return status, selection
    if series.is_final:
        if selection.verdict is StartDecision.FAIL and status.last_committed is None:
            return status, _start_without_checkpoint(series)  # The store has only the abandoned ones.
        return status, selection
    follows_load_failure = bool(status.lineage) and status.lineage[-1].attempt == series.attempt
    has_candidate = selection.checkpoint is not None and len(series.abandoned) < MAX_QUARANTINED
    if has_candidate or not follows_load_failure:
        return status, selection
    if series.have_errors_differed:
        message = join_sentences("No checkpoint can be loaded, and the errors differ.", series.cause)
        return status, CheckpointSelection(verdict=StartDecision.FAIL, reason=Reason.CHECKPOINTS_LOST, message=message)
    series = series.model_copy(update={"is_final": True})
    status = update_status(status, load_fallback=series, last_committed=None)
    return status, _start_without_checkpoint(series)


def _start_without_checkpoint(series: LoadFallback) -> CheckpointSelection:
    return CheckpointSelection(verdict=StartDecision.START, reason=Reason.RESUME_ABANDONED, message=_describe(series))


def _describe(series: LoadFallback) -> str:
    steps = ", ".join(str(checkpoint.step) for checkpoint in series.abandoned)
    return join_sentences(
        f"Each checkpoint ({steps}) failed to load with the same error, so the script starts as it would by itself.",
        series.cause,
    )


def has_abandoned_resumes(status: JobStatus) -> bool:
    return status.load_fallback is not None and status.load_fallback.is_final


def check_abandoned_resumes(world: World, status: JobStatus) -> Notice | None:
    series = status.load_fallback
    return Notice(_describe(series)) if series is not None and series.is_final else None


def reconsider_checkpoints(status: JobStatus) -> JobStatus:
    """Return to the abandoned checkpoints when a failed job is retried, unless it has saved since. The cause may be fixed."""
    series, newest = status.load_fallback, status.last_committed or status.last_checkpoint
    if series is None or not series.abandoned or (newest is not None and newest.attempt > series.attempt):
        return status
    parent = series.abandoned[0].attempt
    return update_status(status, load_fallback=None, quarantined=(), parent=parent, ranks_started=False)


def order_pins(status: JobStatus) -> PinOrders:
    """Name the checkpoints of a script that retention must keep, because training may not have continued from them."""
    resume, series = status.resume, status.load_fallback
    abandoned = series.abandoned if series is not None else ()
    if resume is None:
        return PinOrders(abandoned=abandoned)
    restored = resume.base if resume.is_automatic else resume.checkpoint
    return PinOrders(
        pending=restored if resume.outcome is ResumeOutcome.PENDING else None,
        unverified=restored if resume.outcome not in (ResumeOutcome.PENDING, ResumeOutcome.VERIFIED) else None,
        verified=restored if resume.outcome is ResumeOutcome.VERIFIED else None,
        abandoned=abandoned,
    )
