"""Handles a job that cannot get all of its pods: it shrinks and later grows, or releases its pods.

`status.internal.capacityWait` records since when the job has lacked pods. An elastic job continues on fewer pods after
`shrinkAfterSeconds`, and grows again once warm spares are ready. Any other job deletes its pods after
`releaseAfterSeconds`, so that two jobs cannot each hold half of the nodes forever. Both save the newest snapshot
through the stop protocol first.

Every size has its own attempt number. Snapshots fit only the size that wrote them, so the next attempt restores from
the store.

Jobs do not coordinate: jitter separates their retries, and fair order is left to Kueue. See docs/design/recovery.md.
"""

from dataclasses import replace

from ciuic_api.reasons import Reason
from ciuic_api.status.job import CapacityWait, JobStatus, State
from ciuic_api.status.waits import StopCause
from ciuic_operator.model.plan import (
    Plan,
    PromoteSpare,
    keep_state,
    make_blocked_plan,
    make_plan,
    next_attempt,
    starting_state,
)
from ciuic_operator.model.status import (
    have_ranks_run,
    join_sentences,
    seconds_since,
    timestamp,
    update_status,
)
from ciuic_operator.model.world import RECONNECT_SECONDS, Job, Pod, World
from ciuic_operator.planner.placement.spares import list_warm_spares
from ciuic_operator.planner.recovery.drain import can_save_checkpoint
from ciuic_operator.planner.stop import Obstacle, StopResult, assess_checkpoint, is_stopping_for, wait_for_checkpoint
from ciuic_operator.watchdog.faults import describe_unusable_pod, find_faults

from .release import begin_backoff, is_idle

QUOTA_TIMEOUT_SECONDS = 30.0
"""A job that has never run releases its share of a quota after this time, because no autoscaler will add to a quota."""


def track_capacity_wait(world: World, plan: Plan) -> Plan:
    """Record in a plan's status since when the job has lacked pods. The timer restarts whenever it gains one."""
    status = plan.status
    wait = plan.status.capacity_wait
    is_preparing = not status.ranks_started and status.state in (State.PENDING, State.RESTARTING)
    if not is_preparing or status.nodes != world.job.status.nodes:
        if wait is None:
            return plan
        return replace(plan, status=update_status(status, capacity_wait=None))
    if status.retry_time:
        return plan
    pods = world.current_pods
    is_unhealthy = _has_unhealthy_pod(world)
    if wait is None and not (pods and _lacks_capacity(world)) and not is_unhealthy:
        return plan
    scheduled = sum(pod.node is not None for pod in pods.values())
    if scheduled == world.job.nodes and not is_unhealthy and not world.reconnecting:
        return replace(plan, status=update_status(status, capacity_wait=None))
    wait = wait or CapacityWait(since=timestamp(world.now))
    # A refusal is forgotten after a minute and on an operator restart, until the next pod creation fails.
    refused = len(pods) < world.job.nodes and (bool(world.pod_rejection) or wait.refused)
    held = len(pods) if refused else scheduled
    if held > wait.held_pods:
        wait = wait.model_copy(update={"since": timestamp(world.now), "held_pods": held})
    wait = wait.model_copy(update={"refused": refused})
    return replace(plan, status=update_status(status, capacity_wait=wait))


def _lacks_capacity(world: World) -> bool:
    """Return whether the scheduler has no node for a rank pod, or the API server refuses to create one."""
    is_refused = bool(world.pod_rejection) and len(world.current_pods) < world.job.nodes
    return is_refused or any(pod.node is None and pod.unschedulable for pod in world.current_pods.values())


def _has_unhealthy_pod(world: World) -> bool:
    """Return whether an elastic job that has run before waits for a pod with a broken GPU or a failed preflight
    check."""
    if world.job.spec.elastic is None or not have_ranks_run(world.job.status):
        return False
    return any(map(describe_unusable_pod, world.reports.values()))


# Shrinking or releasing


def end_capacity_wait(world: World) -> Plan | None:
    """Shrink the job, or else release its pods, once it has waited long enough and its newest snapshot is in the
    store."""
    wait = world.job.status.capacity_wait
    elastic = world.job.spec.elastic
    if wait is None or not (_lacks_capacity(world) or _has_unhealthy_pod(world)) or not is_idle(world):
        return None
    nodes = _find_smaller_size(world)
    waited_seconds = seconds_since(wait.since, world.now)
    is_shrink_due = nodes is not None and elastic is not None and waited_seconds >= elastic.shrink_after_seconds
    if not is_shrink_due and not _is_release_due(world, wait):
        return None
    assessment = assess_checkpoint(world, StopCause.SHORTAGE)
    if assessment.outcome is StopResult.SAVED:
        if nodes is None:
            return begin_backoff(world)
        return _shrink_job(world, nodes)
    if world.stale_agents or assessment.obstacle is Obstacle.SHARDS_MISSING:
        return None  # Other rules replace an unreachable pod, after which its shards no longer count.
    if assessment.outcome is StopResult.PENDING:
        return wait_for_checkpoint(
            world, assessment, "The job lacks capacity and is about to shrink or release its pods."
        )
    message = join_sentences(
        assessment.message,
        "The job keeps its pods although it lacks capacity."
        " Check the store, or suspend the job to give up that checkpoint.",
    )
    return make_blocked_plan(world, Reason.WAITING_FOR_STORE, message)


def _get_timeout_seconds(job: Job) -> float:
    """Return how long a job may hold only some of its pods, or 0 if it never releases them."""
    return 0 if job.schedulers else job.spec.scheduling.release_after_seconds


def _is_release_due(world: World, wait: CapacityWait) -> bool:
    job = world.job
    timeout_seconds = _get_timeout_seconds(world.job)
    holds_capacity = any(wait.refused or pod.node is not None for pod in world.active_pods)
    if not timeout_seconds or not holds_capacity or not _lacks_capacity(world):
        return False
    if wait.refused and not have_ranks_run(job.status):
        timeout_seconds = min(timeout_seconds, QUOTA_TIMEOUT_SECONDS)
    return seconds_since(wait.since, world.now) >= timeout_seconds


# Elastic sizes


def _select_size(job: Job, available: int) -> int | None:
    """Return the largest number of pods, up to `available`, on which an elastic job can train, or None if there is
    none."""
    spec = job.spec
    if spec.elastic is None or spec.training is None:
        return None
    for nodes in range(min(available, spec.nodes), spec.elastic.min_nodes - 1, -1):
        if spec.training.supports_world_size(nodes * spec.ranks_per_node):
            return nodes
    return None


def _is_usable(world: World, pod: Pod) -> bool:
    agent = world.agents.get(pod.uid)
    if agent is None or not agent.fresh:
        return False
    return not agent.report.terminating and not describe_unusable_pod(agent.report)


def _resize(world: World, nodes: int) -> JobStatus:
    """Return the status of a new attempt with this many pods."""
    before = status = world.job.status
    if before.attempt > 0:
        status = next_attempt(world, before)
        if not before.ranks_started:
            status = update_status(status, unused_attempts=before.unused_attempts + 1)
    reduced_nodes = nodes if nodes < world.job.spec.nodes else None
    return update_status(status, nodes=reduced_nodes, capacity_wait=None)


# Shrinking


def _find_smaller_size(world: World) -> int | None:
    """Return the number of pods on which a waiting job could start now, or None if it has too few or lacks none."""
    usable = sum(_is_usable(world, pod) for pod in world.current_pods.values())
    if usable >= world.job.nodes:
        return None
    return _select_size(world.job, usable)


def _shrink_job(world: World, nodes: int) -> Plan:
    """Continue a job whose ranks are not running on fewer pods."""
    status = _resize(world, nodes)
    message = f"Shrinking from {world.job.nodes} to {nodes} nodes because no other node is available."
    return make_plan(world, status, starting_state(status), Reason.SHRINKING, message, urgent=True)


def reassign_surplus_pods(world: World) -> Plan | None:
    """After shrinking, move the pods of slots that no longer exist to the slots that have no usable pod."""
    if not world.surplus_pods:
        return None
    status = world.job.status
    current = world.current_pods
    is_reconnecting = any(pod.phase == "Running" and pod.uid not in world.agents for pod in world.active_pods)
    if is_reconnecting and world.server_uptime_seconds < RECONNECT_SECONDS:
        return keep_state(world)
    vacant = [slot for slot in range(world.job.nodes) if slot not in current or not _is_usable(world, current[slot])]
    usable = [pod for pod in world.surplus_pods if _is_usable(world, pod)]
    actions = tuple(
        PromoteSpare(name=pod.name, uid=pod.uid, slot=slot, incarnation=status.next_incarnation + index)
        for index, (slot, pod) in enumerate(zip(vacant, usable, strict=False))
    )
    if not actions:
        return None
    status = update_status(status, next_incarnation=status.next_incarnation + len(actions))
    message = f"Pod {actions[0].name} takes the place of pod {actions[0].slot} to continue on {world.job.nodes} nodes."
    return make_plan(world, status, starting_state(status), Reason.SHRINKING, message, actions=actions, urgent=True)


# Growing


def restore_full_size(world: World) -> Plan | None:
    """Request all pods again if a shrunk job has none left, for example after a suspension."""
    if world.job.status.nodes is None or world.active_pods:
        return None
    status = _resize(world, world.job.spec.nodes)
    message = f"Requesting all {world.job.spec.nodes} nodes again."
    return make_plan(world, status, starting_state(status), Reason.GROWING, message, urgent=True)


def _find_larger_size(world: World) -> int | None:
    nodes = _select_size(world.job, world.job.nodes + len(list_warm_spares(world)))
    if nodes is None or nodes <= world.job.nodes:
        return None
    return nodes


def begin_growth(world: World) -> Plan | None:
    """Ask the ranks of a shrunk job for a final checkpoint once more pods are ready."""
    elastic = world.job.spec.elastic
    status = world.job.status
    if elastic is None or status.nodes is None or status.stop is not None:
        return None
    if seconds_since(status.state_since, world.now) < elastic.grow_after_seconds or not can_save_checkpoint(world):
        return None
    nodes = _find_larger_size(world)
    if nodes is None:
        return None
    assessment = assess_checkpoint(world, StopCause.GROWTH)
    return wait_for_checkpoint(world, assessment, f"Growing from {world.job.nodes} to {nodes} nodes.")


def finish_growth(world: World) -> Plan | None:
    """Start a larger attempt once the final checkpoint is in the store. Without it, keep the size and lose no steps."""
    job = world.job
    if not is_stopping_for(job.status, StopCause.GROWTH):
        return None
    if any(fault.reason is not Reason.RANK_STOPPED for fault in find_faults(world)):
        return None
    assessment = assess_checkpoint(world, StopCause.GROWTH)
    nodes = _find_larger_size(world) or job.nodes
    message = f"Growing from {job.nodes} to {nodes} nodes."
    if nodes == job.nodes:
        message = f"Continuing on {nodes} nodes because the new pods are no longer ready."
    if assessment.outcome is StopResult.PENDING:
        return wait_for_checkpoint(world, assessment, message)
    if assessment.outcome is StopResult.IMPOSSIBLE:
        nodes = job.nodes
        message = f"{assessment.message} Continuing on {job.nodes} nodes."
    return make_plan(world, _resize(world, nodes), State.RESTARTING, Reason.GROWING, message, urgent=True)
