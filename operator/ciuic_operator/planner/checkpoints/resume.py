"""Decides whether an attempt has continued from the restored checkpoint.

Lifecycle
---------
1. `begin_resume` records a Pending resume when the ranks are started.
2. In every pass, `assess_resume` judges the evidence of all pods. The result may change as more of it arrives, for
   example when a script reaches the stage that the checkpoint belongs to. Only Failed is final.
3. `fault_rules` restarts a script whose ranks are at different steps. One that has merely started again runs on, as it
   would in a plain Job. After a warm restart, it first gets another attempt.
4. `conclude_resume` makes a resume Unverified if its attempt ends first, and copies the result to the failure history.

Invariants
----------
- For a script, only a match of the training state is Verified. A step number or a read shows no more than Loaded. The
  built-in trainer compares the same digest on all ranks and exits if it differs, so its first step proves a match.
- A resume from a save with a known defect, or with another first batch, is never Verified. Its warning outlasts later
  resumes.
- Mismatch and Failed need positive evidence too. Anything else is Unverified, which never stops a job.
- A conclusion from something that was not seen, such as a read, needs fresh reports from all pods.
- A resume has a remedy only if the user should act. The warning and its alert follow from that.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from ciuic.protocol.records import Finding, StateVerdict
from ciuic_api.reasons import RESUME_SETTING, Reason
from ciuic_api.status.job import TERMINAL, JobStatus, State
from ciuic_api.status.problems import REMEDY_MAX
from ciuic_api.status.resume import (
    CAUSE_MAX,
    CONTINUED,
    HISTORY_CAUSE_MAX,
    UNCOMPARED,
    ResumeOutcome,
    ResumeResult,
    ResumeStatus,
)
from ciuic_api.wire.messages import ResumeEvidence
from ciuic_operator.model.plan import KEEP, Detection, Notice, Plan, find_general_remedy
from ciuic_operator.model.status import (
    find_warning,
    follows_failure,
    join_sentences,
    seconds_since,
    timestamp,
    update_last_failure,
    update_status,
)
from ciuic_operator.model.world import World

from .other_training import advise_continuation
from .selection import CheckpointSelection

SETTLE_SECONDS = 10.0
"""Once the script has continued in one pod, the others get this long to report their evidence."""
SHOWN_PATH_CHARACTERS = 256
KNOWN_DEFECT = "KnownDefect"
OTHER_BATCH = "OtherBatch"
"""The findings of the warning ResumeInexact."""


class Judgment(NamedTuple):
    outcome: ResumeOutcome
    cause: str
    remedy: str | None = None
    step: int | None = None
    is_data_compared: bool | None = None


# Judging the evidence


def find_disagreement(evidence: Sequence[ResumeEvidence]) -> Judgment | None:
    """Return the proof that the ranks have resumed at different steps, if there is one."""
    first_steps = _merge_first_steps(evidence)
    if len(set(first_steps.values())) < 2:
        return None
    lowest = min(first_steps, key=first_steps.__getitem__)
    highest = max(first_steps, key=first_steps.__getitem__)
    cause = (
        f"Rank {lowest} resumed at step {first_steps[lowest]} and rank {highest} at step {first_steps[highest]} after"
        f" checkpoint {evidence[0].checkpoint.step} was restored."
    )
    return Judgment(ResumeOutcome.FAILED, cause, "Make every rank load the same checkpoint.")


def find_earlier_start(evidence: Sequence[ResumeEvidence], remedy: str) -> Judgment | None:
    """Return the proof that a script has started before the step of its checkpoint, if there is one."""
    step = min(_merge_first_steps(evidence).values(), default=None)
    saved_step = _get_saved_step(evidence)
    if step is None or saved_step is None or step >= saved_step:
        return None
    cause = f"The script started at step {step}, although the checkpoint of step {saved_step} was restored."
    return Judgment(ResumeOutcome.FAILED, cause, remedy, step)


def find_difference(evidence: Sequence[ResumeEvidence]) -> Notice | None:
    """Return how the resumed training differs from the one that saved, other than in its weights and optimizer."""
    for pod in evidence:
        if pod.defect is not None:
            cause = f"The resume from checkpoint {pod.checkpoint.step} was not exact. {pod.defect.cause}"
            return Notice(cause, remedy=pod.defect.remedy, findings=(KNOWN_DEFECT,))
    if any(pod.is_batch_equal is False for pod in evidence):
        cause = (
            "The first batch after the resume differs from the one that followed checkpoint"
            f" {evidence[0].checkpoint.step}. Either the script does not restore the state of its shuffle or random"
            " augmentation, or its data has changed. A new shuffle within an epoch repeats some samples and skips"
            " others."
        )
        remedy = (
            "Check that each start gives the same data and splits. New augmentation, or a new shuffle between epochs,"
            " is harmless. To resume within an epoch, derive the order from the epoch's number, as a sampler with"
            " set_epoch does."
        )
        return Notice(cause, remedy=remedy, findings=(OTHER_BATCH,))
    return None


def judge_continued(evidence: Sequence[ResumeEvidence], findings: Sequence[Finding], remedy: str) -> Judgment:
    """Judge a script that has continued and has not provably failed to resume. `evidence` is in slot order."""
    checkpoint = evidence[0].checkpoint
    saved_step = _get_saved_step(evidence)
    step = min(_merge_first_steps(evidence).values(), default=None)
    unloaded = [rank for pod in evidence for rank in pod.unloaded_ranks]
    unread = [slot for slot, pod in enumerate(evidence) if not pod.was_read]
    has_step_proof = step is not None and saved_step is not None

    def doubt(cause: str, advice: str | None) -> Judgment:
        return Judgment(ResumeOutcome.UNVERIFIED, cause, advice, step)

    if findings:
        cause = join_sentences(*dict.fromkeys(finding.cause for finding in findings))
        return doubt(cause, findings[0].remedy or "Check the script's log.")
    if any(pod.is_other_stage for pod in evidence):
        cause = f"The script is training in another stage than the one that saved checkpoint {checkpoint.step}."
        return doubt(cause, "If the script is repeating a finished stage, make it skip that stage.")
    if any(pod.is_stage_skipped for pod in evidence):
        return doubt(f"The script has skipped the finished stage that saved checkpoint {checkpoint.step}.", None)
    every_rank = "Make every rank load the checkpoint, unless the script sends the loaded state to the others."
    if unloaded:
        return doubt(f"Rank {min(unloaded)} was not seen to load checkpoint {checkpoint.step}.", every_rank)
    if not has_step_proof:
        # Only a pod that has saved can show that it has not read, and often that is only pod 0.
        if len(unread) == len(evidence) and any(pod.was_read is False for pod in evidence):
            return doubt(f"The script has continued without being seen to read checkpoint {checkpoint.step}.", remedy)
        if step == 0:
            return doubt(f"Checkpoint {checkpoint.step} was restored, but the script counts its steps from 0.", remedy)
        if unread and evidence[unread[0]].was_read is None:
            reader = f"pod {unread[0]}" if len(evidence) > 1 else "the script"
            cause = f"The hook cannot see whether {reader} has loaded checkpoint {checkpoint.step}."
            return doubt(cause, None)
        if unread:
            return doubt(f"No process in pod {unread[0]} was seen to read checkpoint {checkpoint.step}.", every_rank)
    return _judge_state(evidence, step, saved_step)


def _judge_state(evidence: Sequence[ResumeEvidence], step: int | None, saved_step: int | None) -> Judgment:
    """Judge a script that is known to have loaded its checkpoint, by comparing its training state with the saved
    one."""
    checkpoint = evidence[0].checkpoint
    worst = max(evidence, key=lambda pod: pod.state or 0)
    verdict = worst.state
    summary = f"{'Every pod' if len(evidence) > 1 else 'The script'} has read checkpoint {checkpoint.step}."
    if step is not None and saved_step is not None:
        summary = f"Training continued from step {step}."
        if step != saved_step:
            verdict = None  # It may have loaded a later save.
    if verdict in (StateVerdict.SUSPECT, StateVerdict.MISMATCH):
        cause = join_sentences(f"The state differs from that of checkpoint {checkpoint.step}.", worst.state_cause)
        outcome = ResumeOutcome.MISMATCH if verdict is StateVerdict.MISMATCH else ResumeOutcome.UNVERIFIED
        return Judgment(outcome, cause, "Unless this is intended, make the script save and load its whole state.", step)
    if verdict is not StateVerdict.MATCH and not all(pod.is_confirmed for pod in evidence):
        cause = (
            f"The script has read checkpoint {checkpoint.step}, but its save was not seen to finish. With"
            " checkpoint.completionMarker, it can be verified."
        )
        return Judgment(ResumeOutcome.UNVERIFIED, cause, step=step)
    if difference := find_difference(evidence):
        return Judgment(ResumeOutcome.LOADED, join_sentences(summary, difference.cause), step=step)
    if verdict is StateVerdict.MATCH:
        is_data_compared = any(pod.is_batch_equal for pod in evidence)
        last_parts = ", learning rate and next batch" if is_data_compared else " and learning rate"
        cause = f"{summary} The trainable weights, optimizer{last_parts} match. {UNCOMPARED}"
        return Judgment(ResumeOutcome.VERIFIED, cause, step=step, is_data_compared=is_data_compared)
    obstacle = worst.state_cause or "The training state could not be compared."
    return Judgment(ResumeOutcome.LOADED, join_sentences(summary, obstacle), step=step)


def _merge_first_steps(evidence: Sequence[ResumeEvidence]) -> Mapping[int, int]:
    """Return the first step of each rank, unless all of them may have begun a later stage of the script."""
    first_steps = {rank: step for pod in evidence for rank, step in pod.first_steps.items()}
    is_stage_known = any(pod.is_stage_known for pod in evidence if pod.first_steps)
    if is_stage_known or any(first_steps.values()):
        return first_steps
    return {}


def _get_saved_step(evidence: Sequence[ResumeEvidence]) -> int | None:
    return min((pod.saved_step for pod in evidence if pod.saved_step is not None), default=None)


def _describe_remedy(world: World) -> str:
    """Say how to make a script load its checkpoint, if it has started over."""
    settings = world.job.spec.checkpoint
    if settings is not None and settings.resume_args:
        return "Check that checkpoint.resumeArgs make the script load its newest checkpoint."
    if world.is_attended:
        return "Pass the script's option to resume in checkpoint.resumeArgs."
    remedy = f"Pass the script's option to resume, as in `{RESUME_SETTING}`."
    path = next((use.newest.path for use in world.checkpoint_uses if use.newest and use.newest.path), "")
    if path:
        shown = path if len(path) <= SHOWN_PATH_CHARACTERS else f"...{path[-SHOWN_PATH_CHARACTERS:]}"
        return f"{remedy} A restart then passes the newest save, such as {shown}."
    if settings is not None and settings.directory:
        return f"{remedy} For these saves, that variable also needs checkpoint.pattern."
    return (
        f"{remedy} For these saves, that variable also needs checkpoint.pattern and checkpoint.directory. Only a new"
        " job can set the directory."
    )


# The resume in the status


def begin_resume(world: World, status: JobStatus, selection: CheckpointSelection) -> JobStatus:
    """Record the resume of the attempt whose ranks are being started. A first start at step 0 has none."""
    job = world.job
    is_first_start = not status.failure_history and selection.reason is not Reason.CHECKPOINT_NOT_KEPT
    if selection.checkpoint is None and is_first_start:
        return update_status(status, resume=None)
    resume = ResumeStatus(
        attempt=status.attempt,
        checkpoint=selection.checkpoint,
        is_automatic=selection.is_automatic or None,
        base=selection.base,
    )
    if selection.checkpoint is None and not job.capabilities.has_managed_loop:
        judgment = Judgment(ResumeOutcome.UNVERIFIED, "No checkpoint was restored.")
        if job.spec.checkpoint is None:
            judgment = Judgment(ResumeOutcome.UNVERIFIED, "Without spec.checkpoint, resuming is left to the script.")
        if selection.reason is Reason.CHECKPOINT_NOT_KEPT:
            judgment = Judgment(
                ResumeOutcome.UNVERIFIED, selection.message, find_general_remedy(world, selection.reason)
            )
        resume = _apply(resume, judgment)
    if status.last_failure is not None and follows_failure(status, status.last_failure):
        status = update_last_failure(status, resume=ResumeResult(attempt=status.attempt))
    return update_status(status, resume=resume)


def assess_resume(world: World) -> ResumeStatus | None:
    """Return the job's resume, updated with what the pods of the current attempt report."""
    job = world.job
    resume = world.job.status.resume
    if resume is None or resume.attempt != job.status.attempt or job.status.state in TERMINAL:
        return resume
    if job.capabilities.has_managed_loop:
        step = resume.checkpoint.step if resume.checkpoint is not None else 0
        if resume.outcome is ResumeOutcome.PENDING and any(rank.step > step for rank in world.ranks):
            if resume.checkpoint is None:
                return _apply(resume, Judgment(ResumeOutcome.UNVERIFIED, "No checkpoint was restored.", step=step))
            cause = f"Training continued from step {step}. The weights and the optimizer's state equal the saved ones."
            return _apply(resume, Judgment(ResumeOutcome.VERIFIED, cause, step=step, is_data_compared=False))
        return resume
    return _assess_script(world, resume)


def list_evidence(world: World) -> list[ResumeEvidence]:
    """Return what the pods of the current attempt have observed about the restored checkpoint, in slot order."""
    resume = world.job.status.resume
    if resume is None:
        return []
    return [use.resume for use in world.checkpoint_uses if use.resume and use.resume.checkpoint == resume.checkpoint]


def _assess_script(world: World, resume: ResumeStatus) -> ResumeStatus:
    evidence = list_evidence(world)
    remedy = _describe_remedy(world)
    findings = [finding for use in world.checkpoint_uses for finding in use.findings if finding.affects_resume]
    failure = find_disagreement(evidence)
    # An earlier start that has a known cause is reported with that cause. Another attempt would not change it.
    if failure is None and not findings:
        failure = find_earlier_start(evidence, remedy)
    if failure is not None:
        return _apply(resume, _keep_remedy(resume, failure))
    if not evidence or resume.outcome is ResumeOutcome.FAILED:
        return resume
    is_complete = len(evidence) == world.job.nodes and not world.stale_agents
    continued = [pod.has_continued for pod in evidence]
    if not is_complete or not (any(continued) or world.has_attempt_stepped):
        return resume
    judgment = _keep_remedy(resume, judge_continued(evidence, findings, remedy))
    if advice := advise_continuation(world, resume):
        judgment = judgment._replace(remedy=advice)
    if any(continued) and resume.continued_time is None:
        resume = resume.model_copy(update={"continued_time": timestamp(world.now)})
    is_settled = all(continued) or seconds_since(resume.continued_time, world.now) >= SETTLE_SECONDS
    if not is_settled:
        return resume
    return _apply(resume, judgment)


def _keep_remedy(resume: ResumeStatus, judgment: Judgment) -> Judgment:
    """Keep the first remedy for a cause. It may name the newest save, and each change of a warning emits an event."""
    if resume.remedy and judgment.remedy and resume.cause == judgment.cause:
        return judgment._replace(remedy=resume.remedy)
    return judgment


def _apply(resume: ResumeStatus, judgment: Judgment) -> ResumeStatus:
    # The texts are compared with the persisted ones.
    remedy = judgment.remedy and judgment.remedy[:REMEDY_MAX]
    step = resume.step if judgment.step is None else judgment.step
    return resume.model_copy(
        update=judgment._replace(cause=judgment.cause[:CAUSE_MAX], remedy=remedy, step=step)._asdict()
    )


def conclude_resume(plan: Plan) -> Plan:
    """End a pending resume together with its attempt, and keep the entry in the failure history up to date."""
    status = plan.status
    resume = plan.status.resume
    if resume is None:
        return plan
    has_ended = resume.attempt != status.attempt or status.state in (*TERMINAL, State.SUSPENDED)
    if has_ended and resume.outcome is ResumeOutcome.PENDING:
        resume = _apply(resume, Judgment(ResumeOutcome.UNVERIFIED, "The attempt ended before it was seen to continue."))
    cause = None
    if resume.cause and resume.outcome not in CONTINUED:
        cause = resume.cause[:HISTORY_CAUSE_MAX]
    result = ResumeResult(
        attempt=resume.attempt,
        outcome=resume.outcome,
        cause=cause,
        step=resume.step,
        is_data_compared=resume.is_data_compared,
    )
    history = []
    for entry in status.failure_history:
        if entry.resume is not None and entry.resume.attempt == resume.attempt and entry.resume != result:
            entry = entry.model_copy(update={"resume": result})
        history.append(entry)
    return replace(plan, status=update_status(status, resume=resume, failure_history=tuple(history)))


def check_resume(outcome: ResumeOutcome, world: World, status: JobStatus) -> Detection:
    """Warn about a resume with the given outcome. The warning stays until a later resume has a different one."""
    resume = status.resume
    if resume is None or status.reason == Reason.RESUME_FAILED:
        return None
    if resume.outcome is ResumeOutcome.PENDING or (resume.attempt != status.attempt and not status.ranks_started):
        return KEEP
    if resume.outcome is not outcome or resume.cause is None or resume.remedy is None:
        return None
    return Notice(resume.cause, remedy=resume.remedy)


def check_inexact_resume(world: World, status: JobStatus) -> Detection:
    """Warn about an inexact resume until the training starts from the beginning, because all later steps build on
    it."""
    if status.ranks_started and status.restored is None:
        return None
    difference = find_difference(list_evidence(world))
    current = find_warning(status, Reason.RESUME_INEXACT)
    if difference is None or (current is not None and KNOWN_DEFECT in current.findings):
        return KEEP
    return difference


def describe_finished_run(world: World) -> str | None:
    """Say that the ranks have exited without being seen to train past the restored checkpoint, or return None."""
    status = world.job.status
    restored = status.restored
    if restored is None or not world.ranks or (world.completed_step or 0) > restored.step:
        return None
    if not world.job.capabilities.has_managed_loop:
        has_saved = status.last_checkpoint is not None and status.last_checkpoint.attempt == status.attempt
        has_real_steps = any(rank.first_step is not None for rank in world.ranks)
        if world.has_attempt_stepped or (has_saved and not has_real_steps):
            return None
    return f"No step or save was seen after checkpoint {restored.step} was restored."
