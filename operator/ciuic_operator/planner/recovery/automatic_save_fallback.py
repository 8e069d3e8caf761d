"""Decides when to give up an automatic save and restart from an older checkpoint. See docs/design/scripts.md.

The job has not asked for automatic saves, so they must never be the reason why it fails. They are given up in three cases:

- The script has provably not loaded one. It would not load the others either.
- One is damaged.
- Two attempts in a row have failed before they continued from the same one. A single failure during the start may have another
  cause, and is no reason to give up saved progress. Neither is an error of the environment, until it would fail the job.

`failure_policy` carries out the restart, which no limit counts.
"""

from collections.abc import Set
from typing import NamedTuple

from ciuic_api.reasons import Reason
from ciuic_api.status.job import JobStatus, ObservedCheckpoint, Quarantined
from ciuic_api.status.resume import ResumeOutcome
from ciuic_api.wire.lineage import CheckpointId
from ciuic_operator.diagnosis.faults import Fault
from ciuic_operator.model.status import join_sentences, update_status
from ciuic_operator.model.world import World
from ciuic_operator.planner.checkpoints.saved_progress import measure_progress
from ciuic_operator.planner.checkpoints.selection import find_automatic_saves, get_quarantined

from .warm_restart import is_warm


class Fallback(NamedTuple):
    status: JobStatus
    """The status that records which checkpoints are given up."""
    fault: Fault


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
