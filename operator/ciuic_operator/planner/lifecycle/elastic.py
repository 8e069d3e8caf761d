"""Changes the number of rank pods of an elastic job. See decision 0049.

Every size has its own attempt number. Snapshots fit only the size that wrote them, so the next attempt restores from the store.
"""

from ciuic_api.reasons import Reason
from ciuic_api.status.job import JobStatus, State
from ciuic_api.status.waits import StopCause
from ciuic_operator.core.model import RECONNECT_SECONDS, Job, Plan, Pod, PromoteSpare, World
from ciuic_operator.core.plan_builders import keep_state, make_plan, next_attempt, starting_state
from ciuic_operator.core.status import seconds_since, update_status
from ciuic_operator.diagnosis.faults import describe_unusable_pod, find_faults
from ciuic_operator.planner.placement.spares import count_warm_spares
from ciuic_operator.planner.recovery.drain import can_save_checkpoint
from ciuic_operator.planner.stop import Outcome, assess_checkpoint, is_stopping_for, wait_for_checkpoint


def _select_size(job: Job, available: int) -> int | None:
    """Return the largest number of pods, up to `available`, on which an elastic job can train, or None if there is none."""
    spec = job.spec
    if spec.elastic is None or spec.training is None:
        return None
    sizes = range(min(available, spec.nodes), spec.elastic.min_nodes - 1, -1)
    return next((nodes for nodes in sizes if spec.training.supports_world_size(nodes * spec.ranks_per_node)), None)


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
    return update_status(status, nodes=nodes if nodes < world.job.spec.nodes else None, capacity_wait=None)


# Shrinking


def find_smaller_size(world: World) -> int | None:
    """Return the number of pods on which a waiting job could start now, or None if it has too few or lacks none."""
    usable = sum(_is_usable(world, pod) for pod in world.current_pods.values())
    return _select_size(world.job, usable) if usable < world.job.nodes else None


def shrink_job(world: World, nodes: int) -> Plan:
    """Continue a job whose ranks are not running on fewer pods."""
    status = _resize(world, nodes)
    message = f"Shrinking from {world.job.nodes} to {nodes} nodes because no other node is available."
    return make_plan(world, status, starting_state(status), Reason.SHRINKING, message, urgent=True)


def reassign_surplus_pods(world: World) -> Plan | None:
    """After shrinking, move the pods of slots that no longer exist to the slots that have no usable pod."""
    if not world.surplus_pods:
        return None
    status, current = world.job.status, world.current_pods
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
    message = f"Moving pod {actions[0].name} to slot {actions[0].slot} to continue on {world.job.nodes} nodes."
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
    nodes = _select_size(world.job, world.job.nodes + count_warm_spares(world))
    return nodes if nodes is not None and nodes > world.job.nodes else None


def begin_growth(world: World) -> Plan | None:
    """Ask the ranks of a shrunk job for a final checkpoint once more pods are ready."""
    elastic, status = world.job.spec.elastic, world.job.status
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
    assessment, nodes = assess_checkpoint(world, StopCause.GROWTH), _find_larger_size(world) or job.nodes
    message = f"Growing from {job.nodes} to {nodes} nodes."
    if nodes == job.nodes:
        message = f"Continuing on {nodes} nodes because the new pods are no longer ready."
    if assessment.outcome is Outcome.PENDING:
        return wait_for_checkpoint(world, assessment, message)
    if assessment.outcome is Outcome.IMPOSSIBLE:
        nodes, message = job.nodes, f"{assessment.message} Continuing on {job.nodes} nodes."
    return make_plan(world, _resize(world, nodes), State.RESTARTING, Reason.GROWING, message, urgent=True)
