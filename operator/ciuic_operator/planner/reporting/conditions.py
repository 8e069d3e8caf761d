"""Derives the conditions that do not follow from the job's state. No decision reads them.

A change of a condition is written at once, so their messages contain no counters.
"""

from dataclasses import replace

from ciuic_api.reasons import Reason
from ciuic_api.status.job import TERMINAL, ConditionType, JobStatus
from ciuic_api.status.resume import ResumeOutcome
from ciuic_operator.model.plan import Plan
from ciuic_operator.model.status import Observation, find_warning, set_condition
from ciuic_operator.model.world import World
from ciuic_operator.planner.lifecycle.admission import needs_admission
from ciuic_operator.planner.lifecycle.validation import find_spec_error
from ciuic_operator.planner.placement.quota import find_api_error

CHECKPOINT_PROBLEMS = (
    Reason.STORE_REFUSED,
    Reason.RESTORE_FAILED,
    Reason.LOAD_FAILED,
    Reason.CHECKPOINTS_LOST,
    Reason.CHECKPOINT_INCOMPLETE,
    Reason.CHECKPOINT_INCOMPATIBLE,
    Reason.CHECKPOINT_NOT_KEPT,
    Reason.CHECKPOINT_STALE,
    Reason.CHECKPOINT_UNUSED,
    Reason.CHECKPOINT_AT_RISK,
    Reason.VOLUME_BLOCKED,
    Reason.SNAPSHOTS_FAILING,
)
RESUME_VERDICTS = {ResumeOutcome.VERIFIED: "True", ResumeOutcome.MISMATCH: "False", ResumeOutcome.FAILED: "False"}


def update_conditions(world: World, plan: Plan) -> Plan:
    status = plan.status
    if world.job.status.state not in TERMINAL:  # A finished job returns its quota, but was admitted.
        status = set_condition(status, ConditionType.ADMITTED, _observe_admission(world, status), world.now)
    status = set_condition(status, ConditionType.CHECKPOINT_HEALTHY, _observe_checkpoints(world, status), world.now)
    status = set_condition(status, ConditionType.RESUME_VERIFIED, _observe_resume(status), world.now)
    return replace(plan, status=status)


def _observe_admission(world: World, status: JobStatus) -> Observation:
    if error := find_spec_error(world):
        return Observation("False", error[0])
    if not needs_admission(world):
        return Observation("True", "Admitted")
    return Observation("Unknown" if find_api_error(world) else "False", status.reason)


def _observe_checkpoints(world: World, status: JobStatus) -> Observation:
    for reason in CHECKPOINT_PROBLEMS:
        if status.reason == reason or find_warning(status, reason):
            return Observation("False", reason)
    if find_warning(status, Reason.AGENT_UNREACHABLE):
        return Observation("Unknown", Reason.AGENT_UNREACHABLE)
    checkpoint = status.last_committed if world.job.has_store else status.last_checkpoint
    if checkpoint is None:
        return Observation("Unknown", "NoCheckpoint")
    return Observation("True", "Saved", status.store_limitation or "")


def _observe_resume(status: JobStatus) -> Observation:
    resume = status.resume
    if resume is None or resume.attempt != status.attempt:
        return Observation("Unknown", "NotResumed")
    return Observation(RESUME_VERDICTS.get(resume.outcome, "Unknown"), resume.outcome, resume.cause or "")
