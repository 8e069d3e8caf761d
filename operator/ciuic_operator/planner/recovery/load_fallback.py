"""Decides what follows when a run cannot start from its checkpoint: a retry, an older checkpoint, or a start without one.

There are two kinds of evidence. A *load failure* was seen in a load that an adapter has injected. A *crash* before the first
step only makes the checkpoint a suspect, because any other bug at the start looks the same.

1. After the first failure, the same checkpoint is tried once more, in new processes.
2. After the second, it is quarantined and pinned, and the next older one is tried. An older checkpoint that fails with the same
   error gets no retry.
3. If none is left and all have failed with the same error, the script starts as it would have by itself. No later attempt
   resumes for it, so this happens once per job. After crashes, that also requires that a plain Job would have found no files.
4. Otherwise load failures fail the job. After crashes, it returns to the newest checkpoint, and the usual limits apply.

No restart limit counts the restarts that give up a checkpoint. They are bounded because each uses one up, and only a newer
checkpoint begins another series.

Automatic saves
---------------
The job has not asked for automatic saves, so they must never be the reason why it fails. They are given up in three cases:

- The script has provably not loaded one. It would not load the others either.
- One is damaged.
- Two attempts in a row have failed before they continued from the same one. A single failure during the start may have another
  cause, and is no reason to give up saved progress. Neither is an error of the environment, until it would fail the job.

`failure_policy` carries out the restart, which no limit counts. See docs/design/scripts.md.
"""

from collections.abc import Set
from dataclasses import replace
from typing import NamedTuple

from ciuic_api.reasons import Reason
from ciuic_api.signatures import PROGRAM_ERROR
from ciuic_api.spec.resume_args import build_resume_args
from ciuic_api.status.job import FINGERPRINT_MAX, JobStatus, ObservedCheckpoint, Quarantined
from ciuic_api.status.resume import CAUSE_MAX, MAX_QUARANTINED, LoadFallback, ResumeOutcome
from ciuic_api.wire.lineage import CheckpointId
from ciuic_api.wire.messages import PinOrders
from ciuic_operator.diagnosis.faults import Fault
from ciuic_operator.model.plan import Notice
from ciuic_operator.model.status import get_restored_step, join_sentences, update_status
from ciuic_operator.model.world import World
from ciuic_operator.planner.checkpoints.resume import list_evidence
from ciuic_operator.planner.checkpoints.saved_progress import measure_progress
from ciuic_operator.planner.checkpoints.selection import (
    CheckpointSelection,
    StartDecision,
    find_automatic_saves,
    get_quarantined,
    select_checkpoint,
)

from .warm_restart import is_warm


class Fallback(NamedTuple):
    status: JobStatus
    """The status that records which checkpoints are given up."""
    fault: Fault


# The job's own checkpoints


def find_load_failure(world: World) -> Fault | None:
    """Return the evidence that the script cannot load the restored checkpoint, for a cause other than its environment."""
    for use in world.checkpoint_uses:
        evidence = use.resume
        if evidence is None or evidence.load_failure is None or evidence.checkpoint != world.job.status.restored:
            continue
        cause = join_sentences(
            f"DeepSeekJob made the script load checkpoint {evidence.checkpoint.step}, which failed:"
            f" {evidence.load_failure.error}"
        )
        remedy = "Make the script save all that its framework loads, or set checkpoint.automaticResume to false."
        fingerprint = evidence.load_failure.fingerprint
        return Fault(reason=Reason.LOAD_FAILED, slot=None, cause=cause, remedy=remedy, fingerprint=fingerprint)
    return None


def check_load_failure(world: World) -> Fallback | None:
    """Decide between a retry and an older checkpoint. An automatic save has its own fallback, which comes before this one."""
    status, fault = world.job.status, find_load_failure(world)
    if fault is None:
        return None
    series = _extend_series(world, fault, is_crash=False)
    if series is None:
        return None
    status = update_status(status, load_fallback=series)
    if series.checkpoint in series.abandoned:
        return _abandon(status, fault, series, "It is kept, but not used again.")
    return Fallback(status, replace(fault, cause=join_sentences(fault.cause, "It is tried once more.")))


def check_crash(world: World, status: JobStatus, fault: Fault) -> Fallback | JobStatus:
    """Give up the checkpoint if a crash before the first step has repeated. Otherwise return the status that remembers it."""
    if fault.is_environmental or fault.exit_action is not None or _has_continued(world):
        return status
    series, restored = status.load_fallback, status.restored
    has_started_again = series is not None and series.is_final and restored is None and status.last_checkpoint is None
    if series is not None and has_started_again and series.is_crash and series.fingerprint == _identify(fault):
        cause = join_sentences(fault.cause, "The script also fails without a checkpoint, so it gets the newest again.")
        return Fallback(_return_to_newest(status, series), replace(fault, reason=Reason.LOAD_FAILED, cause=cause))
    if restored is None or not _may_be_caused_by_checkpoint(world, fault, restored):
        return status
    series = _extend_series(world, fault, is_crash=True)
    if series is None:
        return status
    status = update_status(status, load_fallback=series)
    if restored not in series.abandoned:
        return status
    note = f"This error has repeated before the first step. Checkpoint {restored.step} is kept, and the job looks for an older one."
    return _abandon(status, replace(fault, reason=Reason.LOAD_FAILED, node=None), series, note)


def _has_continued(world: World) -> bool:
    status = world.job.status
    if world.job.capabilities.has_managed_loop:
        return (world.completed_step or 0) > get_restored_step(status)
    has_saved = status.last_checkpoint is not None and status.last_checkpoint.attempt == status.attempt
    return has_saved or world.has_script_stepped or any(pod.has_continued for pod in list_evidence(world))


def _may_be_caused_by_checkpoint(world: World, fault: Fault, restored: CheckpointId) -> bool:
    job, series = world.job, world.job.status.load_fallback
    if not fault.is_exception:
        return False  # A broken container or node also ends a rank with an exit code.
    if fault.signature not in (None, PROGRAM_ERROR):
        return False  # The cause is known, such as a missing package.
    if not job.has_store:
        return False  # The job could not return to the newer checkpoint if the guess is wrong.
    endings = {(entry.attempt, entry.fingerprint) for entry in job.status.failure_history}
    if (restored.attempt, _identify(fault)) in endings:
        return False  # The attempt that wrote the checkpoint has ended with this error without loading it.
    if series is not None and series.abandoned:
        is_rewritten = restored.attempt >= series.attempt and restored.step <= series.abandoned[0].step
        if restored in series.abandoned or is_rewritten:
            return False  # An older checkpoint has not helped the job to get past this step.
    if job.capabilities.has_managed_loop or build_resume_args(job.spec):
        return True
    # The files of a program that was not seen to train may be results, which must not be rolled back.
    return any(use.newest is not None and use.newest.is_training_state for use in world.checkpoint_uses)


def _identify(fault: Fault) -> str:
    return fault.fingerprint[:FINGERPRINT_MAX]


def _extend_series(world: World, fault: Fault, *, is_crash: bool) -> LoadFallback | None:
    """Add a failure to the series, which abandons the restored checkpoint if it has had its retry."""
    status = world.job.status
    checkpoint, series = status.restored, status.load_fallback
    if checkpoint is None or status.resume is None or status.resume.is_automatic:
        return None
    if not world.job.watchdog or has_abandoned_resumes(status):
        return None
    if series is not None and (checkpoint.attempt >= series.attempt or checkpoint in series.abandoned):
        series = None  # The job has trained and saved since, or has returned to this checkpoint.
    abandoned = series.abandoned if series is not None else ()
    if len(abandoned) >= MAX_QUARANTINED:
        return None
    is_same_error = series is not None and series.fingerprint == _identify(fault)
    if is_crash:  # Other failures in between may have had the checkpoint loaded.
        last = status.last_failure
        is_given_up = is_same_error and last is not None and last.fingerprint == _identify(fault)
    else:
        is_given_up = is_same_error or (series is not None and series.checkpoint == checkpoint)
    has_differed = series is not None and (series.have_errors_differed or not is_same_error)
    uses = world.checkpoint_uses
    have_errors_differed = has_differed and (bool(abandoned) or not is_crash)
    if is_given_up:
        abandoned += (checkpoint,)
    return LoadFallback(
        attempt=status.attempt,
        checkpoint=checkpoint,
        cause=fault.cause[:CAUSE_MAX],
        fingerprint=_identify(fault),
        have_errors_differed=have_errors_differed,
        abandoned=abandoned,
        is_crash=is_crash,
        are_disks_new=len(uses) == world.job.nodes and all(use.is_directory_new for use in uses),
    )


def _abandon(status: JobStatus, fault: Fault, series: LoadFallback, note: str) -> Fallback:
    return Fallback(status, replace(fault, checkpoint=series.checkpoint, cause=join_sentences(fault.cause, note)))


def _return_to_newest(status: JobStatus, series: LoadFallback) -> JobStatus:
    """Use the abandoned checkpoints again. The series stays, so that they are not given up a second time."""
    kept = (entry for entry in status.quarantined if CheckpointId(entry.step, entry.attempt) not in series.abandoned)
    series = series.model_copy(update={"is_final": False})
    return update_status(status, load_fallback=series, quarantined=tuple(kept), parent=series.abandoned[0].attempt)


def select_with_fallback(world: World, status: JobStatus) -> tuple[JobStatus, CheckpointSelection]:
    """Select the checkpoint to restore, and decide what follows if the fallback has left none."""
    job, series = world.job, status.load_fallback

    def select(status: JobStatus) -> CheckpointSelection:
        return select_checkpoint(status, dict(world.reports), job.nodes, job.has_store, job.local_tier)

    selection = select(status)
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
    if series.is_crash and (series.have_errors_differed or not series.are_disks_new):
        status = _return_to_newest(status, series)
        selection = select(status)
        return status, replace(selection, message=join_sentences(selection.message, "No older checkpoint has helped."))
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
        f"Each checkpoint ({steps}) failed with the same error, so the script starts as it would by itself.",
        series.cause,
    )


def has_abandoned_resumes(status: JobStatus) -> bool:
    return status.load_fallback is not None and status.load_fallback.is_final


def check_abandoned_resumes(world: World, status: JobStatus) -> Notice | None:
    if status.load_fallback is None or not status.load_fallback.is_final:
        return None
    return Notice(_describe(status.load_fallback))


def reconsider_checkpoints(status: JobStatus) -> JobStatus:
    """Return to the abandoned checkpoints when a job is retried or updated, unless it has saved since. The cause may be fixed."""
    series, newest = status.load_fallback, status.last_committed or status.last_checkpoint
    if series is None or not series.abandoned or (newest is not None and newest.attempt > series.attempt):
        return status
    parent = series.abandoned[0].attempt
    return update_status(status, load_fallback=None, quarantined=(), parent=parent, ranks_started=False)


def order_pins(status: JobStatus, *, is_resume_judged: bool) -> PinOrders:
    """Name the checkpoints that retention must keep, because training may not have continued from them."""
    resume, series = status.resume, status.load_fallback
    abandoned = series.abandoned if series is not None else ()
    if resume is None or not is_resume_judged:
        return PinOrders(abandoned=abandoned)
    restored = resume.base if resume.is_automatic else resume.checkpoint
    if resume.outcome is ResumeOutcome.PENDING:
        return PinOrders(pending=restored, abandoned=abandoned)
    if resume.outcome is ResumeOutcome.VERIFIED:
        return PinOrders(verified=restored, abandoned=abandoned)
    return PinOrders(unverified=restored, abandoned=abandoned)


# Automatic saves


def check_restored_automatic_save(world: World) -> Fallback | None:
    """Give up the automatic save that this attempt has restored if it is damaged or the script has not loaded it."""
    status = world.job.status
    checkpoint = _get_restored_automatic_save(status)
    if checkpoint is None or status.resume is None:
        return None
    is_repeated_cold = is_warm(status) and world.job.watchdog
    if status.resume.outcome is ResumeOutcome.FAILED and not is_repeated_cold:
        return _reject_automatic_saves(
            status, {checkpoint, *find_automatic_saves(world.reports)}, status.resume.cause or ""
        )
    for report in world.attempt_reports:
        if report.restore_failed is not None:
            cause = f"The automatic save {checkpoint.step} could not be restored: {report.restore_failed.message}"
            return _reject_automatic_saves(status, {checkpoint}, join_sentences(cause))
    return None


def check_repeated_failure(world: World, status: JobStatus, fault: Fault) -> Fallback | None:
    """Give up automatic saves if `fault` is the second failure before the script has continued from the same one."""
    checkpoint = _get_restored_automatic_save(status)
    if checkpoint is None or not fault.counts_toward_limit or len(status.failure_history) < 2:
        return None
    has_restarts_left = status.failures_without_progress < world.job.watchdog_config.restarts.max
    if fault.is_environmental and has_restarts_left:
        return None
    earlier, last = status.failure_history[-2:]
    has_continued = max(last.step, world.current_step) > checkpoint.step or measure_progress(world, status).is_made
    was_disrupted = not last.counts_toward_limit and last.reason != Reason.WARM_RESTART_FAILED
    if earlier.restored != checkpoint or has_continued or was_disrupted:
        return None
    cause = join_sentences(
        f"The script failed repeatedly before it continued from the automatic save {checkpoint.step}.", fault.cause
    )
    return _reject_automatic_saves(status, {checkpoint, *find_automatic_saves(world.reports)}, cause)


def _get_restored_automatic_save(status: JobStatus) -> CheckpointId | None:
    resume = status.resume
    if resume is None or not resume.is_automatic or resume.attempt != status.attempt:
        return None
    return resume.checkpoint


def _reject_automatic_saves(status: JobStatus, automatic_saves: Set[CheckpointId], cause: str) -> Fallback:
    entries = [
        Quarantined(step=checkpoint.step, attempt=checkpoint.attempt, message=cause, is_automatic=True)
        for checkpoint in sorted(automatic_saves - get_quarantined(status))
    ]

    def unless_rejected(known: ObservedCheckpoint | None) -> ObservedCheckpoint | None:
        if known is None or CheckpointId(known.step, known.attempt) in automatic_saves:
            return None
        return known

    status = update_status(
        status,
        quarantined=(*status.quarantined, *entries),
        last_checkpoint=unless_rejected(status.last_checkpoint),
        last_committed=unless_rejected(status.last_committed),
    )
    return Fallback(
        status, Fault(reason=Reason.AUTOMATIC_SAVE_UNUSABLE, slot=None, cause=cause, fingerprint="automatic")
    )
