"""Excludes the nodes that the cluster flags, drains or terminates, and decides whether their pods have somewhere to go.

These exclusions follow the state of the node instead of a timer. The move itself is a planned move (`spares`, `drain`).
`model.node_signals` describes where the signals come from.
"""

from collections.abc import Iterator, Sequence
from datetime import timedelta

from ciuic_api.reasons import Reason
from ciuic_api.spec.watchdog import Detector
from ciuic_api.status.job import INACTIVE_STATES, MAX_SIGNALED_NODES, ExcludedNode, ExclusionReason, JobStatus, State
from ciuic_api.status.problems import MAX_FINDINGS
from ciuic_operator.model.node_signals import Response, Signal
from ciuic_operator.model.plan import Notice
from ciuic_operator.model.status import parse_time, timestamp, update_status
from ciuic_operator.model.world import Node, Pod, World
from ciuic_operator.planner.checkpoints.snapshots import is_pod_unhealthy
from ciuic_operator.watchdog.faults import EVICTIONS, describe_unusable_pod

from .node_exclusion import EXCLUSION_SECONDS

# Which nodes are excluded


def refresh_exclusions(world: World) -> JobStatus:
    """Return the status without expired node exclusions, and with those of the nodes that are flagged or terminating
    now.

    A taint is not enough to keep pods away, because a job may tolerate all taints. An exclusion ends with its signal or
    cordon, so a repaired node or a new machine with the same name can be used.
    """
    status = world.job.status
    unexpired = (entry for entry in status.excluded_nodes if entry.terminating or parse_time(entry.until) > world.now)
    previous = {entry.node: entry for entry in unexpired}
    failed = {name: entry for name, entry in previous.items() if not entry.signaled}
    signaled = []
    for entry in _list_signaled_nodes(world, previous):
        failure = failed.get(entry.node)
        if failure is None or (not failure.required and _may_try_again(world)):
            failed.pop(entry.node, None)
            signaled.append(entry)
    if len(signaled) > MAX_SIGNALED_NODES:  # The nodes that the job has already left matter least.
        occupied = {pod.node for pod in world.pods}
        signaled.sort(key=lambda entry: (entry.node not in occupied, not entry.terminating))
    return update_status(status, excluded_nodes=(*failed.values(), *signaled[:MAX_SIGNALED_NODES]))


def _list_signaled_nodes(world: World, previous: dict[str, ExcludedNode]) -> Iterator[ExcludedNode]:
    """Yield an exclusion for each node that needs one now, in the order of their names."""
    candidates = [node for name, node in world.nodes.items() if node.signals or node.cordoned or name in previous]
    if not candidates:
        return
    occupied = {pod.node for pod in world.pods}
    evicting = {pod.node for pod in world.pods if _is_being_evicted(pod)}
    for node in sorted(candidates, key=lambda node: node.name):
        existing = previous.get(node.name)
        signal = node.fault_signal
        # A pod on a cordoned node stays and keeps its snapshots. A cordon together with an eviction means a drain.
        is_drained = node.cordoned and (node.name in evicting or (existing is not None and existing.terminating))
        if node.termination is not None or (is_drained and signal is None):
            message = "the node is being drained or terminated"
            yield _renew_exclusion(world, node, existing, ExclusionReason.TERMINATING, message)
        elif signal is not None:
            reason = ExclusionReason.FLAGGED if signal.device is None else ExclusionReason.UNHEALTHY_DEVICE
            yield _renew_exclusion(world, node, existing, reason, f"the cluster reports {signal.describe()}")
        elif existing is not None and existing.reason is ExclusionReason.UNHEALTHY_DEVICE and node.name not in occupied:
            yield existing  # The health of a device is known only while one of the job's pods holds it.


def _is_being_evicted(pod: Pod) -> bool:
    return pod.deleting or (pod.status_reason in EVICTIONS and pod.phase != "Failed")


def _renew_exclusion(
    world: World, node: Node, existing: ExcludedNode | None, reason: ExclusionReason, message: str
) -> ExcludedNode:
    """Return a node's exclusion. It keeps its expiry time for as long as its reason stays the same."""
    if existing is not None and existing.reason is reason:
        required = existing.required or _may_try_again(world)
        return existing.model_copy(update={"message": message, "required": required})
    until = timestamp(world.now + timedelta(seconds=EXCLUSION_SECONDS))
    return ExcludedNode(node=node.name, reason=reason, message=message, until=until)


def _may_try_again(world: World) -> bool:
    """Return whether a job that uses a flagged node as a last resort can look for another without being interrupted."""
    return world.job.status.state is State.RUNNING and world.job.quota_scheduler is None


# Whether their pods can leave


def is_flagged(world: World, pod: Pod) -> bool:
    """Return whether a health signal is the only reason for a pod to leave its node."""
    node = world.get_node(pod)
    if node is None or node.termination is not None or node.name in world.job.avoid_nodes:
        return False
    exclusions = world.job.status.excluded_nodes
    return any(entry.node == node.name and entry.signaled and not entry.terminating for entry in exclusions)


def must_stay(world: World, pod: Pod) -> bool:
    """Return whether only a health signal asks a pod to leave, and it is too new or too many pods are moving."""
    return pod.uid in world.move_delays and is_flagged(world, pod)


def should_leave_now(world: World, pods: Sequence[Pod]) -> bool:
    """Return whether pods that must move should not wait for their replacements to become ready, because of a
    signal."""
    signals = [world.nodes[pod.node or ""].fault_signal for pod in pods if is_flagged(world, pod)]
    # A pod that has left its node before and is back there had nowhere to go, although a node seemed free.
    left = {entry.node for entry in world.job.status.failure_history if entry.reason == Reason.POD_DELETED}
    has_returned = world.job.quota_scheduler is None and any(pod.node in left for pod in pods)
    if world.is_quota_bound and not has_returned:
        return bool(signals) and _count_destinations(world, pods) >= len(pods)
    is_urgent = any(signal is not None and signal.action is Response.LEAVE for signal in signals)
    return is_urgent and len(_list_placed_spares(world)) >= len(pods)


def keep_pods_without_destination(world: World, pods: Sequence[Pod]) -> list[Pod]:
    """Return the pods to replace between attempts, without those that work on a flagged node and have nowhere to go.

    Monitors often cordon the node as well, so a deleted pod could not return to it.
    """
    optional = [pod for pod in pods if is_flagged(world, pod) and not is_pod_unhealthy(world, pod)]
    if not optional:
        return list(pods)
    necessary = [pod for pod in pods if pod not in optional]
    staying = [pod for pod in world.current_pods.values() if pod.node is not None and pod not in necessary]
    # The slots that need a new pod anyway get the free nodes first.
    available = _count_destinations(world, optional) - (world.job.nodes - len(staying))
    failure = world.job.status.last_failure
    if failure is not None and failure.reason == Reason.POD_DELETED:  # One permitted move must not take others along.
        optional = [pod for pod in optional if not must_stay(world, pod)]
    return [*necessary, *optional[: max(0, available)]]


def _list_placed_spares(world: World) -> list[Pod]:
    """Return the spares that the scheduler has put on a usable node. They prove that there is room for a pod."""
    placed = []
    for pod in world.spares:
        agent = world.agents.get(pod.uid)
        node = world.get_node(pod)
        if node is None or node.unreachable or node.must_be_left or node.name in world.job.excluded_nodes:
            continue
        if agent is None or (agent.fresh and not describe_unusable_pod(agent.report)):
            placed.append(pod)
    return placed


def _count_destinations(world: World, pods: Sequence[Pod]) -> int:
    """Estimate how many of these pods could run elsewhere. A node that seems free may be filled by other workloads."""
    count = len(_list_placed_spares(world))
    is_pinned = any(state.group is not None and state.group.assigned_nodes for state in world.schedulers.values())
    is_cluster_full = any(pod.unschedulable for pod in world.active_pods if pod.node is None)
    if is_pinned or is_cluster_full:
        return count
    current = [node for node in map(world.get_node, pods) if node is not None]
    for name, node in world.free_nodes.items():
        if name not in world.job.excluded_nodes and all(node.could_replace(other) for other in current):
            count += 1
    return count


# The warning


def check_node_signals(world: World, status: JobStatus) -> Notice | None:
    """Report the signals that ask the job's pods to leave their nodes, for as long as the pods are still there."""
    if status.state in INACTIVE_STATES:
        return None
    flagged = _list_flagged_pods(world)
    if not flagged:
        return None
    findings = set()
    for _, signal in flagged:
        findings.add(f"{signal.name}/widespread" if signal.is_widespread else signal.name)
    pod, signal = min(flagged, key=lambda entry: entry[1].is_widespread)
    cause = f"The cluster reports {signal.describe()} on node {pod.node}."
    if any(other.node != pod.node for other, _ in flagged):
        cause += " Other nodes of the job are flagged too."
    effect, remedy = _describe_response(world, signal)
    return Notice(f"{cause} {effect}", pod.slot, remedy=remedy, findings=tuple(sorted(findings)[:MAX_FINDINGS]))


def _list_flagged_pods(world: World) -> list[tuple[Pod, Signal]]:
    """Return the pods that a signal asks to leave, each with its most urgent signal. A termination is no fault."""
    flagged = []
    for pod in world.current_pods.values():
        node = world.get_node(pod)
        if node is None or not node.signals or node.termination is not None or pod.slot in world.finished_slots:
            continue
        signals = [signal for signal in node.signals if signal.action is not Response.AVOID]
        if signals:
            flagged.append((pod, signals[0]))
    return flagged


def _describe_response(world: World, signal: Signal) -> tuple[str, str | None]:
    """Return what the operator does about a signal, and a remedy if the general one does not apply."""
    if signal.is_widespread:
        return (
            "Too many nodes have this signal (nodeHealth.maxFlaggedPercent), so no pod is moved.",
            "Check whether the monitor that sets it works. To move a pod anyway, run `kubectl deepseek avoid-node`.",
        )
    if not world.job.restarts_on(Detector.NODE_SIGNAL):
        return "The job's watchdog settings allow no move, so the pod stays until the next restart.", None
    if not world.job.has_store:
        return "The job has no checkpoint.path to resume from, so the pod stays until the next restart.", None
    return "If this lasts, the pod moves with a final checkpoint once another node has room for it.", None
