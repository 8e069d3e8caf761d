"""The one definition of progress between failures. See docs/design/recovery.md.

A job has made progress if it is seen to have saved a later step than ever before. Uptime is no progress, and neither
are steps that a restart repeats. Each failure records the answer, and the restart policy reads those records.
"""

from typing import NamedTuple

from ciuic_api.status.job import Failure, JobStatus, RecoveryAction
from ciuic_api.status.resume import ResumeOutcome
from ciuic_api.wire.messages import ScriptCheckpoint
from ciuic_operator.model.status import get_restored_step, update_status
from ciuic_operator.model.world import World
from ciuic_operator.watchdog.faults import DISRUPTIONS

from .resume import list_evidence


class Progress(NamedTuple):
    is_made: bool
    """Whether the job has saved a later step since its last failure."""
    start_step: int
    """The step from which the current attempt is known to have started."""
    saved_step: int
    """The step that the next save must exceed."""


def measure_progress(world: World, status: JobStatus) -> Progress:
    """Compare what the current attempt has started from and has saved with what was saved before the last failure."""
    # A script's first step also reveals checkpoints that it keeps by itself.
    first_steps = [rank.first_step for rank in world.ranks if rank.first_step is not None]
    if _lacks_steps(world, status):  # The numbers of such checkpoints rise even if the script starts over.
        start_step = saved_step = min(first_steps, default=0)
    else:
        start_step = min(first_steps, default=get_restored_step(status))
        # A save in the pods counts too, because a store that is full or unreachable commits nothing.
        known = (status.last_checkpoint, status.last_committed)
        saved_step = max([start_step, *(save.step for save in known if save and save.attempt == status.attempt)])
        if excess_steps := max((use.excess_steps for use in world.checkpoint_uses), default=0):
            saved_step = max(saved_step - excess_steps, min(first_steps, default=0))
    target_step = status.saved_step
    if status.ranks_started and _was_set_back(status):
        target_step = min(target_step, start_step)
    is_made = saved_step > target_step and not (world.counts_steps and _may_have_started_over(world, status))
    if any(use.other_training for use in world.checkpoint_uses):  # Its steps are numbered after the restored ones.
        is_made = False
    has_resume_args = world.job.spec.checkpoint is not None and world.job.spec.checkpoint.resume_args
    if has_resume_args and world.local_command is not None and world.local_command.has_saved_after_resume:
        is_made = True
    return Progress(is_made, start_step, max(saved_step, target_step))


def _list_newest(world: World) -> list[ScriptCheckpoint]:
    return [use.newest for use in world.checkpoint_uses if use.newest is not None]


def _lacks_steps(world: World, status: JobStatus) -> bool:
    """Return whether the number of the newest checkpoint is no step."""
    return bool(status.counts_saves) or any(newest.step is None for newest in _list_newest(world))


def _may_have_started_over(world: World, status: JobStatus) -> bool:
    """Return whether nothing shows that a script has resumed. Its counted steps are added to the restored step."""
    resume = status.resume
    if resume is None or resume.outcome is ResumeOutcome.VERIFIED:
        return False
    if resume.outcome is ResumeOutcome.FAILED or resume.remedy is not None:
        return True
    if resume.checkpoint is None:
        return False
    if any(newest.is_mirrored for newest in _list_newest(world)):
        return True  # What it has loaded may be a cache.
    return not any(pod.was_read or pod.saved_step is not None for pod in list_evidence(world))


def _was_set_back(status: JobStatus) -> bool:
    """Return whether the job gets credit for saving steps again, because it has lost them through no fault of its
    own."""
    failure = status.last_failure
    if failure is None:
        return False
    lost = failure.checkpoint
    if lost is None or failure.action is not RecoveryAction.PASS_OVER_CHECKPOINT:
        return failure.reason in DISRUPTIONS
    # A job that writes the same unusable checkpoint again and again must end.
    return not any(entry.step >= lost.step and entry.attempt < lost.attempt for entry in status.quarantined)


def list_failures_without_progress(status: JobStatus) -> list[Failure]:
    """Return the failures since the job last made progress or was resumed, oldest first."""
    failures: list[Failure] = []
    for entry in reversed(status.failure_history):
        if entry.at < (status.start_time or ""):
            break
        failures.insert(0, entry)
        if entry.made_progress:
            break
    return failures


def record_restored_step(status: JobStatus) -> JobStatus:
    """Keep a save that was seen only after the first failure from counting as the progress of the next attempt."""
    if status.failures_without_progress != 1:
        return status  # After more failures, it must still reset the count.
    return update_status(status, saved_step=max(status.saved_step, get_restored_step(status)))


def record_training(world: World, status: JobStatus) -> JobStatus:
    """Remember that the job has completed a step or a save.

    The checkpoints of an earlier job do not count, and neither do mirrored files, such as the log of a failed start.
    """
    if status.has_trained:
        return status
    own_attempts = {status.attempt, *(entry.attempt for entry in status.failure_history)}
    has_saved = status.last_checkpoint is not None and status.last_checkpoint.attempt in own_attempts
    if world.job.capabilities.has_checkpoint_directory:
        has_saved = has_saved and any(not newest.is_mirrored for newest in _list_newest(world))
    is_believed = world.local_command is not None and world.local_command.trained_attempt is not None
    return update_status(status, has_trained=has_saved or world.has_attempt_stepped or is_believed)
