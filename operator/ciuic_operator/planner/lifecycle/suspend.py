"""Planner rules that suspend a job after a final checkpoint and resume it later."""

from ciuic_api.reasons import Reason
from ciuic_api.status.job import State
from ciuic_api.status.waits import StopCause, WaitKind
from ciuic_operator.core.messages import join_sentences
from ciuic_operator.core.model import Action, DeletePod, EmitEvent, Plan, World
from ciuic_operator.core.plan_builders import clear_stall, make_plan, make_wait_plan, next_attempt
from ciuic_operator.core.status import timestamp, update_status
from ciuic_operator.planner.placement.pods import get_termination_deadline
from ciuic_operator.planner.recovery.rollback import find_rollback_request, record_rollback
from ciuic_operator.planner.stop import (
    POLICIES,
    Outcome,
    assess_checkpoint,
    wait_for_checkpoint,
)


def suspend_job(world: World) -> Plan:
    """Suspend a job: stop its ranks, wait for the final checkpoint to be uploaded, then delete its pods."""
    if (plan := release_pods(world, StopCause.SUSPENSION, "Suspending the job.")) is not None:
        return plan
    message = "The job is suspended. Set runPolicy.suspend to false to resume it."
    return make_wait_plan(
        world, WaitKind.RESUMPTION, Reason.SUSPENDED, message, state=State.SUSPENDED, recheck_after=3600.0
    )


def release_pods(world: World, cause: StopCause, summary: str, reason: Reason | None = None) -> Plan | None:
    """Take the next step toward deleting all pods after a final checkpoint. Return None once the pods are gone.

    `summary` is a sentence that begins each status message. `reason` replaces the usual one of the cause.
    """
    status, reason = world.job.status, reason or POLICIES[cause].reason
    pods = [pod for pod in world.pods if not world.is_gone(pod)]
    if not pods or (status.state is State.SUSPENDED and all(pod.deleting for pod in pods)):
        return None
    rollback = find_rollback_request(world)
    if rollback is not None and status.rollback is None:
        status = record_rollback(status, rollback)
    world = world.with_status(clear_stall(world, status))
    assessment = assess_checkpoint(world, cause)
    remaining = [pod for pod in pods if not pod.deleting]
    if remaining and assessment.outcome is Outcome.PENDING:
        return wait_for_checkpoint(world, assessment, summary, state=State.SUSPENDING, reason=reason)
    message = join_sentences(summary, assessment.message, "Deleting the pods.")
    actions: tuple[Action, ...] = tuple(
        DeletePod(name=pod.name, uid=pod.uid, message="the job is suspended") for pod in remaining
    )
    if remaining and assessment.outcome is Outcome.IMPOSSIBLE:
        actions += (EmitEvent(reason=reason, message=message, is_problem=True),)
    if not remaining:
        message = join_sentences(summary, f"Waiting for pod {pods[0].name} to terminate.")
    return make_wait_plan(
        world,
        WaitKind.TERMINATION,
        reason,
        message,
        status=update_status(world.job.status, stop=assessment.stop),
        state=State.SUSPENDING,
        deadline=get_termination_deadline(pods),
        actions=actions,
    )


def resume_job(world: World, cause: str = "") -> Plan:
    """Resume a job with a new attempt, because a stopped attempt is never started again. `cause` begins the message."""
    status = world.job.status
    if status.state is State.SUSPENDING and status.ranks_started and len(world.current_pods) < world.job.nodes:
        # Some pods are already terminating, so what remains of the stop is a drain.
        assessment = assess_checkpoint(world, StopCause.DRAIN)
        if assessment.outcome is Outcome.PENDING:
            return wait_for_checkpoint(world, assessment, "A pod is terminating.", reason=Reason.SUSPENDING)
    if status.attempt > 0:
        status = next_attempt(world, status)
    status = update_status(
        status, start_time=timestamp(world.now), image=None, agent_image=None, budget=None, stop=None
    )
    message = f"Resuming the job as attempt {status.attempt}." if status.attempt else "Starting the job."
    return make_plan(world, status, State.PENDING, Reason.RESUMED, f"{cause} {message}".lstrip(), urgent=True)
