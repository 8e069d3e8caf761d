"""Takes the pods and the quota from a job that cannot start, so that others can use its GPUs, and retries it later.

Two rules release pods after `releaseAfterSeconds`, with one backoff that `status.internal.release` records:

- `capacity` does so for a job that has only some of its pods.
- `release_blocked_job` does so for a job whose scheduled pods wait for a person, as with a wrong key or image. The
  record keeps that problem, so the job reports it, and its alert stays open, until the ranks start.

Both need evidence: an error that is still current, and no pull, download or init container that would be thrown away.

A release is no failure and counts toward no limit. An edit or a restart request ends the backoff at once. The
schedulers' groups follow in `admission`. See docs/design/recovery.md.
"""

from dataclasses import replace
from datetime import timedelta

from ciuic_api.backoff import add_jitter, backoff_seconds
from ciuic_api.plurals import format_count
from ciuic_api.reasons import Reason
from ciuic_api.status.job import TERMINAL, CapacityWait, JobStatus, Release
from ciuic_api.status.problems import Problem
from ciuic_api.status.waits import StopCause, WaitKind
from ciuic_api.wire.messages import AgentState, Preparation
from ciuic_operator.model.plan import (
    EmitEvent,
    Plan,
    delete_pods,
    make_plan,
    make_wait_plan,
    next_attempt,
    starting_state,
)
from ciuic_operator.model.status import join_sentences, parse_time, seconds_since, timestamp, update_status
from ciuic_operator.model.world import Pod, World
from ciuic_operator.planner.checkpoints.selection import find_usable_snapshots
from ciuic_operator.planner.placement.quota import list_quota_holders
from ciuic_operator.planner.recovery.failure_policy import may_release_pods
from ciuic_operator.planner.stop import StopResult, assess_checkpoint
from ciuic_operator.watchdog.faults import CONFIG_REASONS, IMAGE_REASONS
from ciuic_operator.watchdog.hang_detection import LAUNCHED_STATES

MAX_BACKOFF_SECONDS = 600.0
CAPACITY_BACKOFF_SECONDS = 30.0
"""The first backoff of a job that lacks capacity. A person needs longer, so a blocked job begins with its timeout."""
RETRY_TIMEOUT_SECONDS = 30.0
"""A retry that meets the same problem at the same point holds its pods only this long."""
RESTORE = "restore"
"""The value of `Release.reached` after a denied restore."""
SCHEDULING_REASONS = (Reason.UNSCHEDULABLE, Reason.SCHEDULER_UNAVAILABLE, Reason.PODS_RELEASED, Reason.INVALID_SPEC)


# Releasing


def release_blocked_job(world: World, plan: Plan) -> Plan:
    """Replace a plan that waits for a person with a release, once the job has held its pods for long enough."""
    problem = plan.status.problem
    if problem is None or not _waits_for_person(world, plan) or not _holds_all_capacity(world):
        return plan
    reached = _describe_progress(world, problem)
    if _measure_blocked_seconds(world) < _get_timeout_seconds(world, problem, reached):
        return plan
    # New pods count the failures of their containers from zero.
    status = update_status(plan.status, failed_starts=0)
    world = world.with_status(next_attempt(world, status) if status.ranks_started else status)
    if _may_have_only_copy(world):
        message = join_sentences(plan.message, "The job keeps its pods, because they may have the only copy of a save.")
        return replace(plan, message=message, status=update_status(plan.status, message=message))
    released = begin_backoff(world, problem, reached)
    event = EmitEvent(reason=Reason.PODS_RELEASED, message=released.message)
    return replace(released, actions=(*released.actions, event))


def _waits_for_person(world: World, plan: Plan) -> bool:
    status = world.job.status
    if not world.job.spec.scheduling.release_after_seconds or status.retry_time or world.is_attended:
        return False
    is_scheduled = plan.reason not in SCHEDULING_REASONS and status.reason not in SCHEDULING_REASONS
    return is_scheduled and plan.is_waiting_for(WaitKind.INTERVENTION)


def _describe_progress(world: World, problem: Problem) -> str:
    """Name the point of its start at which the blocked pod stands. Causes differ too much between pods to compare."""
    if world.job.status.ranks_started:
        return RESTORE
    slot = problem.slot or 0
    if (report := world.reports.get(slot)) is not None and report.preparation is not None:
        return f"preparation: {report.preparation.detail}"
    pod = world.current_pods.get(slot)
    return "" if pod is None else f"pod: {pod.init_container or pod.phase}"


def _get_timeout_seconds(world: World, problem: Problem, reached: str) -> float:
    timeout_seconds = world.job.spec.scheduling.release_after_seconds
    last = world.job.status.release
    if (
        last is not None
        and last.blocker is not None
        and (last.blocker.reason, last.reached) == (problem.reason, reached)
    ):
        return min(timeout_seconds, RETRY_TIMEOUT_SECONDS)
    return timeout_seconds


def _measure_blocked_seconds(world: World) -> float:
    """Return how long the job has been blocked, or 0 without evidence that it still is."""
    status = world.job.status
    if status.wait is None or status.wait.kind is not WaitKind.INTERVENTION:
        return 0.0
    if not status.ranks_started:
        return seconds_since(status.wait.since, world.now) if is_idle(world) else 0.0
    # The ranks of other pods cannot train without this one. A restore that is only slow is no evidence.
    reports = [agent.report for agent in world.slot_agents.values() if agent.fresh]
    restoring = [
        report for report in reports if (report.attempt, report.state) == (status.attempt, AgentState.RESTORING)
    ]
    return max((report.restore_wait.denied_seconds for report in restoring if report.restore_wait), default=0.0)


def _holds_all_capacity(world: World) -> bool:
    """Return whether the job no longer waits for nodes or quota. An admitted job holds quota even without pods."""
    pods = world.current_pods.values()
    if any(pod.node is None for pod in pods):
        return False
    has_invalid_pods = bool(world.pod_rejection) and not world.exceeds_quota
    return len(pods) == world.job.nodes or (has_invalid_pods and bool(world.job.schedulers))


def is_idle(world: World) -> bool:
    """Return whether it is known that no rank is running and that no image, code or data is being downloaded."""
    if world.reconnecting or world.is_pulling_again:
        return False
    if any(pod.is_initializing or _may_be_pulling(world, pod) for pod in world.active_pods):
        return False
    reports = [agent.report for agent in world.slot_agents.values() if agent.fresh]
    preparations = [report.preparation for report in reports if report.preparation is not None]
    return not _may_be_downloading(preparations) and all(report.state is AgentState.QUIESCED for report in reports)


def _may_be_downloading(preparations: list[Preparation]) -> bool:
    """Return whether a preparation advances, or the problem may be over because all pods are trying again."""
    if any(preparation.problem is None for preparation in preparations):
        return True
    return bool(preparations) and all(preparation.message for preparation in preparations)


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
    used_pods = [
        pod
        for pod in world.active_pods
        if last_start_at is not None and (pod.created_at is None or pod.created_at <= last_start_at)
    ]
    # The exception for a job's last restart does not apply, because a release is no restart.
    if used_pods and not may_release_pods(world, update_status(status, failures_without_progress=0)):
        return True
    outcome = assess_checkpoint(world, StopCause.SHORTAGE).outcome
    if outcome is StopResult.IMPOSSIBLE:
        return _may_have_complete_save(world, used_pods)
    return outcome is StopResult.PENDING


def _may_have_complete_save(world: World, used_pods: list[Pod]) -> bool:
    """Return whether the pods may hold all parts of a save that is newer than the store's."""
    status = world.job.status
    heard = {uid for uid, agent in world.agents.items() if agent.fresh}
    if any(pod.phase != "Pending" and pod.uid not in heard for pod in used_pods):
        return True
    reports = {**world.handoff_reports, **world.terminating_reports, **world.reports}
    if world.job.capabilities.has_checkpoint_directory and any(report.upload.pending for report in reports.values()):
        return True  # Many scripts write the whole save in one pod.
    stored_step = status.last_committed.step if status.last_committed else -1
    return any(snapshot.step > stored_step for snapshot in find_usable_snapshots(status, reports, world.job.nodes))


def begin_backoff(world: World, blocker: Problem | None = None, reached: str = "") -> Plan:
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
        reached=reached,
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
    if _has_passed_blocker(world, status) or status.state in TERMINAL or world.job.spec.run_policy.suspend:
        return replace(plan, status=update_status(status, release=None))
    return replace(plan, status=update_status(status, problem=status.problem or status.release.blocker))


def _has_passed_blocker(world: World, status: JobStatus) -> bool:
    """Return whether the ranks may start, and every pod has restored its checkpoint if that was denied before."""
    if not status.ranks_started or status.release is None or status.release.reached != RESTORE:
        return status.ranks_started
    launched = [report for report in world.attempt_reports if report.state in LAUNCHED_STATES]
    return len(launched) == world.job.nodes
