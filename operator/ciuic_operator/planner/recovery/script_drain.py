"""Stops all ranks of a custom script gracefully when one of its pods is evicted or deleted.

Unlike the built-in trainer, a script does not pass a stop request on to its other ranks, and its exit code does not show
whether it was interrupted. The operator therefore records the drain in the status and stops every pod. See decision 0021.
"""

from ciuic_api.reasons import Reason
from ciuic_api.status.job import Drain
from ciuic_api.wire.messages import AgentState
from ciuic_operator.core.model import Plan, Pod, World
from ciuic_operator.core.plan_builders import make_plan, starting_state
from ciuic_operator.core.status import seconds_since, timestamp, update_status
from ciuic_operator.diagnosis.faults import Fault, classify_pod_fault, received_sigterm
from ciuic_operator.planner.checkpoints.flush import startup_wait_seconds
from ciuic_operator.planner.checkpoints.handoff import is_handoff_complete
from ciuic_operator.planner.messages import join_sentences
from ciuic_operator.pods.builder import drain_timeout_seconds, grace_seconds

from .drain import is_upload_active
from .failure_policy import restart_or_fail

GRACEFUL_REASONS = frozenset({Reason.POD_DELETED, Reason.POD_EVICTED, Reason.STORAGE_EXCEEDED})
STATES_WITH_RANKS = (AgentState.RUNNING, AgentState.STOPPING, AgentState.KILLING)


def drain_script(world: World) -> Plan | None:
    """Stop all ranks when a pod terminates, and end the attempt once they have exited and their uploads have finished."""
    job, status = world.job, world.job.status
    if job.capabilities.stops_together:
        return None
    drain = status.drain or _detect_drain(world)
    if drain is None:
        return None
    is_new = status.drain is None
    elapsed_seconds = abs(seconds_since(drain.since, world.now))  # It is negative if the clock was set back.
    pods = _list_slot_pods(world)
    if any(_should_wait_for_ranks(world, pod, elapsed_seconds) for pod in pods):
        activity = f"All ranks get SIGTERM and {grace_seconds(job)} s to exit."
    elif _should_wait_for_uploads(world, pods, elapsed_seconds):
        activity = "Waiting for uploads to finish."
    else:
        return None if is_new else restart_or_fail(world, status, _build_fault(world, drain))
    message = join_sentences(drain.message, activity)
    status = update_status(status, drain=drain)
    return make_plan(world, status, status.state, Reason.DRAINING, message, urgent=is_new, recheck_after=1.0)


def wait_for_terminating_ranks(world: World) -> Plan | None:
    """Delay a new attempt while a replaced pod still reports running ranks, which may be writing to a shared volume."""
    job, status = world.job, world.job.status
    if job.capabilities.stops_together:
        return None
    for pod in world.pods:
        is_connected = pod.uid in world.agents and world.agents[pod.uid].fresh
        if pod.deleting and is_connected and _should_wait_for_ranks(world, pod, abs(startup_wait_seconds(world))):
            message = f"Waiting for the old ranks in terminating pod {pod.name} to exit."
            return make_plan(world, status, starting_state(status), Reason.QUIESCING, message, recheck_after=1.0)
    return None


def _list_slot_pods(world: World) -> list[Pod]:
    """Return the pods of the current attempt, including those that are terminating or have just terminated."""
    replaced = {entry.incarnation for entry in world.job.status.failure_history}
    return [
        pod
        for slot, pod in world.newest_pods.items()
        if slot in range(world.job.nodes) and (pod.active or pod.incarnation not in replaced)
    ]


def _detect_drain(world: World) -> Drain | None:
    """Return a new drain if a pod is terminating gracefully. Lost and force-deleted pods are replaced without one."""
    for pod in _list_slot_pods(world):
        if pod.deletion_grace_seconds == 0 or (pod.active and not received_sigterm(world, pod)):
            continue
        fault = classify_pod_fault(world, pod.slot, pod)
        if fault.reason in GRACEFUL_REASONS:
            return Drain(
                since=timestamp(world.now),
                reason=str(fault.reason),
                message=fault.message,
                slot=pod.slot,
                node=pod.node,
                incarnation=pod.incarnation,
            )
    return None


def _build_fault(world: World, drain: Drain) -> Fault:
    """Return the cause of a drain. The kubelet explains an eviction only after the pod has failed."""
    pod = world.newest_pods.get(drain.slot)
    if pod is not None and pod.incarnation == drain.incarnation and pod.status_reason:
        return classify_pod_fault(world, drain.slot, pod)
    return Fault(
        reason=Reason.parse(drain.reason),
        message=drain.message,
        slot=drain.slot,
        node=drain.node,
        incarnation=drain.incarnation,
        fingerprint=drain.reason,
    )


def _should_wait_for_ranks(world: World, pod: Pod, elapsed_seconds: float) -> bool:
    agent = world.agents.get(pod.uid)
    if pod.phase != "Running" or pod.exit_code is not None:
        return False
    if agent is not None and agent.report.state not in STATES_WITH_RANKS:
        return False
    if agent is not None and agent.fresh:
        return elapsed_seconds <= 2 * grace_seconds(world.job)  # The agent itself enforces the grace period.
    return elapsed_seconds <= grace_seconds(world.job)


def _should_wait_for_uploads(world: World, pods: list[Pod], elapsed_seconds: float) -> bool:
    job, agents = world.job, (world.agents[pod.uid] for pod in pods if pod.uid in world.agents)
    if not job.has_store or is_handoff_complete(world) or elapsed_seconds > drain_timeout_seconds(job):
        return False
    if all(agent.report.uploads_done or not agent.fresh for agent in agents):
        return False
    return elapsed_seconds <= 2 * grace_seconds(job) or any(is_upload_active(world, pod) for pod in pods)
