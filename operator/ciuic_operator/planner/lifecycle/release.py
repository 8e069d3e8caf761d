"""Takes the pods and the quota from a job that cannot start, so that others can use its GPUs, and retries it later.

Two rules release pods after `releaseAfterSeconds`, with one backoff that `status.internal.release` records:

- `capacity` does so for a job that has only some of its pods.
- `release_blocked_job` does so for a job whose scheduled pods wait for a person, as with a wrong key or image. The
  record keeps that problem, so the job reports it, and its alert stays open, until the ranks start.

A release is no failure and counts toward no limit. An edit or a restart request ends the backoff at once. The
schedulers' groups follow in `admission`. See docs/design/recovery.md.
"""

from dataclasses import replace
from datetime import timedelta

from ciuic_api.backoff import add_jitter, backoff_seconds
from ciuic_api.plurals import format_count
from ciuic_api.reasons import Reason
from ciuic_api.status.job import TERMINAL, CapacityWait, Release
from ciuic_api.status.problems import Problem
from ciuic_api.status.waits import StopCause, WaitKind
from ciuic_api.wire.messages import AgentState
from ciuic_operator.model.plan import EmitEvent, Plan, delete_pods, make_plan, make_wait_plan, starting_state
from ciuic_operator.model.status import join_sentences, parse_time, seconds_since, timestamp, update_status
from ciuic_operator.model.world import Pod, World
from ciuic_operator.planner.placement.quota import list_quota_holders
from ciuic_operator.planner.recovery.failure_policy import may_release_pods
from ciuic_operator.planner.stop import StopResult, assess_checkpoint
from ciuic_operator.watchdog.faults import CONFIG_REASONS, IMAGE_REASONS

MAX_BACKOFF_SECONDS = 600.0
CAPACITY_BACKOFF_SECONDS = 30.0
"""The first backoff of a job that lacks capacity. A person needs longer, so a blocked job begins with its timeout."""
RETRY_TIMEOUT_SECONDS = 30.0
"""A retry that meets the same problem again holds its pods only this long."""
SCHEDULING_REASONS = (Reason.UNSCHEDULABLE, Reason.SCHEDULER_UNAVAILABLE, Reason.PODS_RELEASED, Reason.INVALID_SPEC)


# Releasing


def release_blocked_job(world: World, plan: Plan) -> Plan:
    """Replace a plan that waits for a person with a release, once the job has held its pods for long enough."""
    problem = plan.status.problem
    if problem is None or not _is_release_due(world, plan) or not _holds_all_capacity(world) or not is_idle(world):
        return plan
    if _may_have_only_copy(world):
        message = join_sentences(plan.message, "The job keeps its pods, because they may have the only copy of a save.")
        return replace(plan, message=message, status=update_status(plan.status, message=message))
    # New pods count the failures of their containers from zero.
    world = world.with_status(update_status(plan.status, failed_starts=0))
    released = begin_backoff(world, blocker=problem)
    event = EmitEvent(reason=Reason.PODS_RELEASED, message=released.message)
    return replace(released, actions=(*released.actions, event))


def _is_release_due(world: World, plan: Plan) -> bool:
    status = world.job.status
    timeout_seconds: float = world.job.spec.scheduling.release_after_seconds
    waits_for_person = plan.is_waiting_for(WaitKind.INTERVENTION) and plan.reason not in SCHEDULING_REASONS
    if not timeout_seconds or not waits_for_person or status.ranks_started or status.retry_time or world.is_attended:
        return False
    if status.wait is None or status.wait.kind is not WaitKind.INTERVENTION or status.reason in SCHEDULING_REASONS:
        return False
    blocker = status.release.blocker if status.release else None
    if blocker is not None and blocker.reason == plan.reason:
        timeout_seconds = min(timeout_seconds, RETRY_TIMEOUT_SECONDS)
    return seconds_since(status.wait.since, world.now) >= timeout_seconds


def _holds_all_capacity(world: World) -> bool:
    """Return whether the job no longer waits for nodes or quota. An admitted job holds quota even without pods."""
    pods = world.current_pods.values()
    if any(pod.node is None for pod in pods):
        return False
    has_invalid_pods = bool(world.pod_rejection) and not world.exceeds_quota
    return len(pods) == world.job.nodes or (has_invalid_pods and bool(world.job.schedulers))


def is_idle(world: World) -> bool:
    """Return whether it is known that no rank is running and that no image, code or data is being downloaded."""
    if world.reconnecting or world.is_pulling_again or any(_may_be_pulling(world, pod) for pod in world.active_pods):
        return False
    return all(agent.report.state is AgentState.QUIESCED for agent in world.slot_agents.values() if agent.fresh)


def _may_be_pulling(world: World, pod: Pod) -> bool:
    """Return whether a pod is starting on its node without a known error. The pod status does not show pulls as such.

    Only the events of one pod are read, and the others usually share its warning.
    """
    if pod.node is None or pod.phase != "Pending":
        return False
    has_error = pod.waiting_reason in (*IMAGE_REASONS, *CONFIG_REASONS) or bool(world.startup_warnings)
    return not has_error and not pod.init_error


def _may_have_only_copy(world: World) -> bool:
    """Return whether a save could end with the pods. While the job is blocked, its agents upload what they can."""
    status = world.job.status
    last_start_at = parse_time(status.last_start_time) if status.last_start_time else None
    may_have_run_ranks = last_start_at is not None and any(
        pod.created_at is None or pod.created_at <= last_start_at for pod in world.active_pods
    )
    # The exception for a job's last restart does not apply, because a release is no restart.
    if may_have_run_ranks and not may_release_pods(world, update_status(status, failures_without_progress=0)):
        return True
    return assess_checkpoint(world, StopCause.SHORTAGE).outcome is not StopResult.SAVED


def begin_backoff(world: World, blocker: Problem | None = None) -> Plan:
    """Delete the job's pods, and choose when it asks for new ones. Without a `blocker`, the job lacks capacity."""
    job = world.job
    count = (job.status.release.count if job.status.release else 0) + 1
    initial_seconds = CAPACITY_BACKOFF_SECONDS if blocker is None else MAX_BACKOFF_SECONDS
    seconds = backoff_seconds(
        count, min(initial_seconds, job.spec.scheduling.release_after_seconds), MAX_BACKOFF_SECONDS
    )
    seconds = add_jitter(seconds, f"{job.namespace}/{job.name}/{count}")
    retry_time = timestamp(world.now + timedelta(seconds=seconds))
    release = Release(
        count=count,
        generation=job.generation,
        restart_request=job.restart_request,
        retry_time=retry_time,
        blocker=blocker,
    )
    return replace(_keep_released(world, release), urgent=True)


# Retrying


def wait_for_retry(world: World) -> Plan | None:
    """Keep a job without pods until its backoff has ended, and its old pods no longer hold GPUs or quota."""
    job = world.job
    release = job.status.release
    if release is None or release.retry_time is None:
        return None
    remaining_seconds = -seconds_since(release.retry_time, world.now)
    is_waiting = 0 < remaining_seconds <= MAX_BACKOFF_SECONDS  # A longer wait means that the clock was set back.
    is_requested = job.generation != release.generation or job.restart_request != release.restart_request
    has_old_pods = world.active_pods or (job.schedulers and list_quota_holders(world))
    if (is_waiting and not is_requested) or has_old_pods:
        return _keep_released(world, release)
    capacity_wait = CapacityWait(since=timestamp(world.now)) if release.blocker is None else None
    status = update_status(
        job.status, release=release.model_copy(update={"retry_time": None}), capacity_wait=capacity_wait
    )
    message = f"Requesting {format_count(job.nodes, 'pod')} again."
    return make_plan(world, status, starting_state(status), Reason.CREATING_PODS, message, urgent=True)


def _keep_released(world: World, release: Release) -> Plan:
    job = world.job
    status = update_status(job.status, release=release)
    actions = delete_pods(world.active_pods, "the job cannot start")
    if (blocker := release.blocker) is None:
        wait = status.capacity_wait or CapacityWait(since="")
        message = (
            f"Waiting until {release.retry_time} to request {format_count(job.nodes, 'pod')} again, because the"
            f" {'quota' if wait.refused else 'cluster'} had room for only {min(wait.held_pods, job.nodes - 1)}."
        )
        return make_wait_plan(
            world, WaitKind.INTERVENTION, Reason.PODS_RELEASED, message, status=status, actions=actions
        )
    message = join_sentences(
        blocker.describe(),
        f"The job has released its pods, and tries again at {release.retry_time}. To try now, run"
        f" `kubectl deepseek restart {job.name} -n {job.namespace}`.",
    )
    reason = Reason.parse(blocker.reason)
    plan = make_wait_plan(world, WaitKind.INTERVENTION, reason, message, status=status, actions=actions)
    return replace(plan, status=update_status(plan.status, problem=blocker))


def track_release(world: World, plan: Plan) -> Plan:
    """Keep showing the blocker during a retry. Remove the record once the job starts, finishes or is suspended."""
    status = plan.status
    if status.release is None:
        return plan
    if status.ranks_started or status.state in TERMINAL or world.job.spec.run_policy.suspend:
        return replace(plan, status=update_status(status, release=None))
    return replace(plan, status=update_status(status, problem=status.problem or status.release.blocker))
