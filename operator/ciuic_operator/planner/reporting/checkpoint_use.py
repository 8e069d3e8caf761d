"""Warns when a custom script does not save or does not load the checkpoints that the job manages."""

from dataclasses import replace

from ciuic_api.conditions import NOT_DETECTED_YET, ConditionKind
from ciuic_api.status.job import JobStatus, State
from ciuic_api.wire.messages import CheckpointUse, Report
from ciuic_operator.core.model import Plan, World
from ciuic_operator.core.plan_builders import Notice, with_warning
from ciuic_operator.core.status import transition_condition

EARLY_NOTICE_SECONDS = 10.0
"""After this time, the status shows that nothing is saved yet. The script may still be starting, so there is no alert."""
UNUSED_SECONDS = 1800.0
"""After this time, a script that shows no sign of saving checkpoints causes an alert."""


def update_checkpoint_warnings(world: World, plan: Plan) -> Plan:
    """Set or clear CheckpointIgnored and CheckpointUnused. Both keep their value while no script is running."""
    status, leader = plan.status, world.reports.get(0)
    if leader is None or leader.checkpoint_use is None or leader.attempt != status.attempt:
        return plan
    use, kind = leader.checkpoint_use, ConditionKind.CHECKPOINT_UNUSED
    plan = with_warning(world, plan, ConditionKind.CHECKPOINT_IGNORED, Notice(_describe_ignored(world, status, use)))
    for slot, report in world.reports.items():
        if report.checkpoint_use is not None and report.checkpoint_use.problem:
            return with_warning(world, plan, kind, Notice(report.checkpoint_use.problem, slot))
    if use.detected or status.last_checkpoint is not None or status.restored is not None:
        return with_warning(world, plan, kind, Notice())
    if status.state is State.COMPLETE or use.running_seconds >= UNUSED_SECONDS or _trains_unprotected(world, leader):
        message = f"The script has saved nothing to checkpoint.path. {_describe_remedy(world)}"
        return with_warning(world, plan, kind, Notice(message))
    if status.state is State.FAILED:
        return with_warning(world, plan, kind, Notice())
    if use.running_seconds < EARLY_NOTICE_SECONDS:
        return plan
    message = f"No checkpoints are being saved yet, which is normal while the script starts. {_describe_remedy(world)}"
    return replace(plan, status=transition_condition(plan.status, kind, True, NOT_DETECTED_YET, message, world.now))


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


def _describe_ignored(world: World, status: JobStatus, use: CheckpointUse) -> str:
    if not use.ignored or status.restored is None:
        return ""
    remedy = "Continue from the step that checkpoint.load returns."
    if world.job.capabilities.has_checkpoint_directory:
        remedy = "Make the script load the path in the environment variable CIUIC_RESUME_FROM."
    remedy = use.problem or remedy  # A later training stage must not load the checkpoint.
    return f"The checkpoint of step {status.restored.step} was restored, but the script started from step 0. {remedy}"
