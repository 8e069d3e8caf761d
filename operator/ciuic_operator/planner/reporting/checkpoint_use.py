"""Warns when a custom script does not save or does not load the checkpoints that the job manages."""

from ciuic_api.reasons import Reason
from ciuic_api.status.job import JobStatus, State
from ciuic_api.wire.messages import CheckpointUse, Report
from ciuic_operator.core.model import World
from ciuic_operator.core.plan_builders import KEEP, Detection, Notice
from ciuic_operator.core.status import find_warning

EARLY_NOTICE_SECONDS = 10.0
"""After this time, the status shows that nothing is saved yet. The script may still be starting, so there is no alert."""
UNUSED_SECONDS = 1800.0
"""After this time, a script that shows no sign of saving checkpoints causes an alert."""


def check_checkpoint_unused(world: World, status: JobStatus) -> Detection:
    """Report a script that saves nothing that the job could restore. The result is kept while no script is running."""
    use = _get_checkpoint_use(world, status)
    if use is None:
        return KEEP
    for slot, report in world.reports.items():
        if report.checkpoint_use is not None and report.checkpoint_use.problem:
            return Notice(report.checkpoint_use.problem, slot)
    if _saves_checkpoints(status, use):
        return None
    is_overdue = status.state is State.COMPLETE or use.running_seconds >= UNUSED_SECONDS
    if is_overdue or _trains_unprotected(world, world.reports[0]):
        return Notice("The script has saved nothing to checkpoint.path.", remedy=_describe_remedy(world))
    return None if status.state is State.FAILED else KEEP


def check_checkpoint_not_detected(world: World, status: JobStatus) -> Detection:
    """Show that nothing is saved yet, until a checkpoint appears or CheckpointUnused takes over."""
    if find_warning(status, Reason.CHECKPOINT_UNUSED) is not None or status.state is State.FAILED:
        return None
    use = _get_checkpoint_use(world, status)
    if use is None:
        return KEEP
    if _saves_checkpoints(status, use):
        return None
    if use.running_seconds < EARLY_NOTICE_SECONDS:
        return KEEP
    cause = "No checkpoints are being saved yet, which is normal while the script starts."
    return Notice(cause, remedy=_describe_remedy(world))


def check_checkpoint_ignored(world: World, status: JobStatus) -> Detection:
    """Report a script that started from step 0 although a checkpoint was restored."""
    use = _get_checkpoint_use(world, status)
    if use is None:
        return KEEP
    if not use.ignored or status.restored is None:
        return None
    remedy = "Continue from the step that checkpoint.load returns."
    if world.job.capabilities.has_checkpoint_directory:
        remedy = "Make the script load the path in the environment variable CIUIC_RESUME_FROM."
    cause = f"The checkpoint of step {status.restored.step} was restored, but the script started from step 0."
    return Notice(cause, remedy=use.problem or remedy)  # A later training stage must not load the checkpoint.


def _get_checkpoint_use(world: World, status: JobStatus) -> CheckpointUse | None:
    leader = world.reports.get(0)
    return leader.checkpoint_use if leader is not None and leader.attempt == status.attempt else None


def _saves_checkpoints(status: JobStatus, use: CheckpointUse) -> bool:
    return use.detected or status.last_checkpoint is not None or status.restored is not None


def _trains_unprotected(world: World, leader: Report) -> bool:
    """Return whether training has begun although there is no directory to watch. A Trainer is detected before step 1."""
    checkpoint = world.job.spec.checkpoint
    return checkpoint is not None and checkpoint.directory is None and any(rank.step > 0 for rank in leader.ranks)


def _describe_remedy(world: World) -> str:
    checkpoint = world.job.spec.checkpoint
    if checkpoint is None or not world.job.capabilities.has_checkpoint_directory:
        return (
            "Unless the script calls ciuic.checkpoint, replace checkpoint.memory and checkpoint.everySteps with"
            " checkpoint.directory."
        )
    if checkpoint.directory is None:
        return "Set checkpoint.directory, unless the script uses the Hugging Face Trainer and startupHook is enabled."
    return (
        f"Checkpoints must be saved directly in {checkpoint.directory}, with the step in their name. A custom format"
        " also needs a marker file, such as step-100/.complete."
    )
