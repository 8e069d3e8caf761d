"""Holds a job back until its next start, and releases its pods and its quota meanwhile.

See docs/design/recovery.md.
"""

from ciuic_api.reasons import Reason
from ciuic_api.status.job import RecoveryAction
from ciuic_api.status.waits import StopCause, WaitKind
from ciuic_operator.model.plan import Notice, Plan, delete_pods, make_plan, make_wait_plan
from ciuic_operator.model.status import join_sentences, seconds_since, update_status
from ciuic_operator.model.world import Pod, World
from ciuic_operator.planner.placement.pods import get_termination_deadline
from ciuic_operator.planner.placement.quota import is_admitted, list_quota_holders
from ciuic_operator.planner.recovery.failure_policy import SPACING_SECONDS, describe_restart, may_release_pods
from ciuic_operator.planner.stop import StopResult, assess_checkpoint, is_stopping_for, wait_for_checkpoint

from .startup import is_quiesced

MAX_IDLE_SECONDS = 60
"""A shorter wait is not worth the start of new pods."""


def release_idle_pods(world: World) -> Plan | None:
    """Delete all pods, including spares, for a long wait or as a remedy. Allow no new ones until the start is due."""
    status = world.job.status
    if status.next_start_time is None or status.last_failure is None:
        return None
    world = world.with_status(update_status(status, capacity_wait=None))
    is_stopping = is_stopping_for(status, StopCause.BACKOFF)
    if not world.active_pods and not is_stopping:
        return wait_for_next_start(world)

    if world.active_pods:
        is_remedy = is_stopping and status.last_failure.action is RecoveryAction.RELEASE_PODS
        is_due = is_remedy or _get_remaining_seconds(world) > MAX_IDLE_SECONDS
        if not is_due or not may_release_pods(world, status):
            return None
        if not all(_has_reported_all_saves(world, pod) for pod in world.current_pods.values()):
            return None  # Later rules wait for such a pod, or replace it.
        assessment = assess_checkpoint(world, StopCause.BACKOFF)
        if assessment.outcome is StopResult.PENDING:
            return wait_for_checkpoint(world, assessment, _describe_wait(world).cause)
        if assessment.outcome is StopResult.IMPOSSIBLE:
            return None
        world = world.with_status(update_status(world.job.status, stop=assessment.stop))
    return _delete_all_pods(world)


def waits_without_quota(world: World) -> bool:
    """Return whether the job gives up its groups in the schedulers, or has done so, until its next start is due.

    An admitted job without pods would keep others from its GPUs, and with `blockAdmission` from all queues.
    """
    if world.job.status.retry_time:
        return not list_quota_holders(world)
    remaining_seconds = _get_remaining_seconds(world)
    if not remaining_seconds or world.job.status.last_failure is None or list_quota_holders(world):
        return False
    has_all_groups = all(is_admitted(world, scheduler) for scheduler in world.job.schedulers)
    return remaining_seconds > MAX_IDLE_SECONDS or not has_all_groups


def _has_reported_all_saves(world: World, pod: Pod) -> bool:
    """Return whether a pod's old ranks have exited, and its agent has looked at what they have left."""
    agent = world.agents.get(pod.uid)
    if agent is None:
        return pod.phase == "Pending"
    return agent.fresh and is_quiesced(agent.report, pod.slot, world.job.status.attempt)


def _delete_all_pods(world: World) -> Plan:
    """End the stop once the pods are gone. Until then, new ones would find their GPUs and their mounts in use."""
    pods = list_quota_holders(world)
    notice = _describe_wait(world)
    if not pods:
        status = update_status(world.job.status, stop=None)
        return make_plan(world, status, status.state, Reason.BACK_OFF, notice, urgent=True)
    actions = delete_pods((pod for pod in pods if not pod.deleting), "the job waits for its next start")
    deadline = get_termination_deadline(pods)
    return make_wait_plan(world, WaitKind.TERMINATION, Reason.BACK_OFF, notice, deadline=deadline, actions=actions)


def wait_for_next_start(world: World) -> Plan | None:
    """Hold back an attempt until its time has come, and keep showing the failure."""
    remaining_seconds = _get_remaining_seconds(world)
    if not remaining_seconds or world.job.status.last_failure is None:
        return None
    note = ""
    if world.active_pods and remaining_seconds > MAX_IDLE_SECONDS and not world.is_attended:
        note = "The job keeps its pods, because they may have the only copy of a file. Stop it to release them."
    notice = _describe_wait(world, note)
    return make_wait_plan(world, WaitKind.BACKOFF, Reason.BACK_OFF, notice, recheck_after=min(remaining_seconds, 5.0))


def _get_remaining_seconds(world: World) -> float:
    seconds = -seconds_since(world.job.status.next_start_time, world.now)
    return seconds if 0 < seconds <= SPACING_SECONDS[-1] else 0.0  # A longer wait means that the clock was set back.


def _describe_wait(world: World, note: str = "") -> Notice:
    failure = world.job.status.failure_history[-1]
    cause = join_sentences(failure.cause, describe_restart(world, world.job.status), note)
    return Notice(cause, failure.slot, failure.rank, failure.remedy, pod=failure.pod, node=failure.node)
