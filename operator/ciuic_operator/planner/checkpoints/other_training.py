"""Gives the user the choice when a script's training is not the one that saved its checkpoint.

The hook compares the two trainings. It ends a script whose edit the checkpoint would override, and the job then fails
with RunHasOtherSettings. A script that has changed by itself starts over, and its alert names the way back.
`restart --same-run` sets `status.internal.acceptsChanges`, with which the hook resumes in both cases.
"""

from ciuic_api.reasons import Reason, suggest_run_choices
from ciuic_api.status.resume import ResumeStatus
from ciuic_operator.model.plan import Notice, Plan, fail_job
from ciuic_operator.model.world import World

SEED_ADVICE = "If the script draws its data with a generator of its own, such as default_rng(), give that a seed."
"""The hook repeats only the global generators."""


def refuse_overridden_edit(world: World) -> Plan | None:
    """Fail a job whose script was ended before it trained, because the checkpoint would override an edit."""
    job = world.job
    change = next((use.overridden_edit for use in world.checkpoint_uses if use.overridden_edit), None)
    if change is None:
        return None
    cause = f"The script now trains with {change}, but its checkpoint is of the earlier training."
    if world.is_attended:
        remedy = (
            "To start from step 0 with the change, use --name NEW_NAME and another output directory. To continue with"
            f" the checkpoint's weights and optimizer settings, undo the change or add --resume {job.name}."
        )
    else:
        new_run, same_run = suggest_run_choices(job.namespace, job.name)
        remedy = (
            f"To start from step 0 with the change, run `{new_run}`. To continue with the checkpoint's weights and"
            f" optimizer settings, run `{same_run}`, or undo the edit if you have edited the job."
        )
    return fail_job(world, job.status, Reason.RUN_HAS_OTHER_SETTINGS, Notice(cause, remedy=remedy))


def advise_continuation(world: World, resume: ResumeStatus) -> str | None:
    """Return the remedy for a script that has started over with another model or other data, or else None."""
    if not any(use.has_other_facts for use in world.checkpoint_uses):
        return None
    pinned = resume.base if resume.is_automatic else resume.checkpoint
    if pinned is None:
        return SEED_ADVICE
    step = pinned.step
    _, same_run = suggest_run_choices(world.job.namespace, world.job.name)
    return f"{SEED_ADVICE} To continue from checkpoint {step} all the same, run `{same_run} --from-step {step}`."
