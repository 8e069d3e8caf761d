"""Excludes nodes from a job when restarting the ranks in place is not enough.

A node is excluded after two consecutive failures, a lost pod, a GPU fault, a network partition or a failed preflight check.
If no other node is free, the pod stays, because replacing it would only discard its snapshots.
"""

from collections.abc import Set
from datetime import timedelta
from typing import NamedTuple

from ciuic_api.reasons import Reason
from ciuic_api.status.job import (
    MAX_EXCLUDED_NODES,
    MAX_TERMINATING_NODES,
    ExcludedNode,
    ExclusionReason,
    FailureRecord,
    JobStatus,
)
from ciuic_api.wire.lineage import CheckpointId
from ciuic_api.wire.messages import FailureKind
from ciuic_operator.core.model import Node, Pod, World
from ciuic_operator.core.status import changed, parse_time, seconds_since, timestamp
from ciuic_operator.diagnosis.faults import EVICTIONS, Fault, failed_check, restore_fingerprint, unusable
from ciuic_operator.diagnosis.heartbeats import SILENT_SECONDS, lost_pods, unreachable_pods

FAILURES_ON_A_NODE = 2
EXCLUDED_IMMEDIATELY = {
    Reason.GPU_FAULT: (ExclusionReason.GPU_FAULT, "a GPU failed"),
    Reason.NETWORK_PARTITION: (ExclusionReason.NETWORK_PARTITION, "its pod was unreachable from other pods"),
    Reason.PREFLIGHT_FAILED: (ExclusionReason.PREFLIGHT_FAILED, "preflight checks failed"),
}
"""A restart on the same node cannot fix these faults, so their first occurrence excludes the node."""
AVOIDED_SECONDS = 24 * 3600
"""A node stays excluded for this long after a failure."""
FITS_NOWHERE_SECONDS = 10.0
"""If a pod stays unschedulable for this long, nodes that were excluded for failures become eligible again."""
TRIED_AGAIN_SECONDS = 600
"""If no other node could take a pod from a faulty node, the next try waits this long. Each try recreates the pod."""
BLAMES_NODE = frozenset(
    {
        Reason.RANK_FAILED,
        Reason.RANK_KILLED,
        Reason.LOG_RULE_TRIGGERED,
        Reason.HANG,
        Reason.GPU_FAULT,
        Reason.AGENT_RESTARTED,
        Reason.POD_FAILED,
    }
)
"""A faulty node can cause these failures. Stop signals and evictions do not indicate a node problem. Restore failures are
counted separately, because the checkpoint itself may be corrupt."""


class NodeDecision(NamedTuple):
    """The result of deciding whether a fault excludes its node."""

    status: JobStatus
    excluded: bool = False
    note: str = ""
    """This sentence is appended to the failure message to explain the node exclusion."""


def looks_elsewhere(world: World) -> bool:
    """Return whether planning needs the list of free nodes, which requires a scan of the whole cluster."""
    job = world.job
    last = job.status.failure_history[-1] if job.status.failure_history else None
    failed = last is not None and seconds_since(last.at, world.now) <= job.watching.restarts.window_seconds
    return (
        failed
        or job.status.diagnostics_request_time is not None
        or any(report.gpu_faults or failed_check(report) for report in world.reports.values())
        or bool(lost_pods(world, SILENT_SECONDS) or unreachable_pods(world))
    )


def leaves_node(world: World, status: JobStatus, fault: Fault) -> NodeDecision:
    """Decide whether a fault excludes its node, and record the exclusion in the status.

    The fault must be the newest entry in the failure history. Consecutive failures on different nodes exclude no node.
    """
    node, lost, broken = fault.node, fault.reason is Reason.POD_LOST, EXCLUDED_IMMEDIATELY.get(fault.reason)
    known = next(
        (
            one
            for one in status.excluded_nodes
            if one.node == node and one.reason is not ExclusionReason.POD_NOT_STARTED
        ),
        None,
    )
    if node is None or (known is not None and known.required):
        return NodeDecision(status)
    if known is not None:
        is_retry_due = broken and _avoided_seconds(world, known) >= TRIED_AGAIN_SECONDS
        if not (known.pod_lost or lost or is_retry_due):
            return NodeDecision(status)
    if fault.kind is FailureKind.OUT_OF_MEMORY:
        return NodeDecision(status)
    if not lost and not broken and not _is_suspect(world, status, node, fault.reason):
        return NodeDecision(status)
    if lost and any(agent.fresh and world.current[slot].node == node for slot, agent in world.heard.items()):
        return NodeDecision(status)  # Another pod on the node still sends heartbeats, so the node is healthy.
    others = _others(world, node)
    if lost:
        return _exclude_lost_node(world, status, node, others)
    if not others - _kept_off(world, status):
        return NodeDecision(status)
    reason = ExclusionReason.REPEATED_FAILURES
    why = f"{FAILURES_ON_A_NODE} consecutive failures, most recently {fault.reason} in attempt {status.attempt}"
    told = f"The previous failure was also on node {node}, so its pods are moving to another node."
    if broken:
        reason, description = broken
        why, told = f"{description} in attempt {status.attempt}", f"The pods on node {node} are moving to another node."
    if fault.reason is Reason.RESTORE_FAILED:
        told = f"Node {node} also failed to restore the previous checkpoint. Both will be retried on another node."
        status = _with_another_try(status, node)
    return NodeDecision(exclude_node(world, status, node, reason, why), excluded=True, note=told)


def _exclude_lost_node(world: World, status: JobStatus, node: str, others: Set[str]) -> NodeDecision:
    """Exclude the node of a lost pod. Kubernetes still considers it ready and would schedule the replacement there."""
    why, note = f"its pod was lost in attempt {status.attempt}", "The replacement pod will run on another node."
    required = True
    if not others - _kept_off(world, status):
        relaxed = _with_lost_nodes(status)
        if others - _kept_off(world, relaxed):
            status = relaxed  # A node that was lost earlier and has returned is the better choice.
        else:
            # No node is free, but one that runs other pods may still have capacity.
            required, note = False, "The replacement pod will run on another node if one has capacity."
    status = exclude_node(world, status, node, ExclusionReason.POD_LOST, why, required=required)
    return NodeDecision(status, excluded=True, note=note)


def _others(world: World, node: str) -> set[str]:
    """Return the free nodes and the nodes of healthy spares that could run the pods of `node`."""
    here = world.nodes.get(node)
    spares = {pod.node for pod in world.spares if not _is_unfit(world, pod)}
    free = (*world.free_nodes.values(), *(other for name, other in world.nodes.items() if name in spares))
    return {other.name for other in free if here is not None and _could_replace(other, here)} - {node}


def _is_unfit(world: World, spare: Pod) -> bool:
    agent = world.agents.get(spare.uid)
    return agent is not None and bool(unusable(agent.report))


def exclude_node(
    world: World, status: JobStatus, node: str, reason: ExclusionReason, why: str, *, required: bool = True
) -> JobStatus:
    """Keep new pods off a node for a day. If the exclusion is not `required`, they may use it as a last resort."""
    until = timestamp(world.now + timedelta(seconds=AVOIDED_SECONDS))
    entry = ExcludedNode(node=node, reason=reason, message=why, until=until, required=required)
    others = [one for one in status.excluded_nodes if one.node != node]
    failed = (*(one for one in others if not one.terminating), entry)[-MAX_EXCLUDED_NODES:]
    return changed(status, excluded_nodes=(*failed, *(one for one in others if one.terminating)))


def left_within(world: World, seconds: float, reason: ExclusionReason) -> list[str]:
    """Return the nodes that were excluded for this reason within the last `seconds`."""
    return [
        one.node
        for one in world.job.status.excluded_nodes
        if one.reason is reason and _avoided_seconds(world, one) <= seconds
    ]


def _avoided_seconds(world: World, known: ExcludedNode) -> float:
    """Return the number of seconds since a node was excluded."""
    return AVOIDED_SECONDS - (parse_time(known.until) - world.now).total_seconds()


def _could_replace(other: Node, here: Node) -> bool:
    """Return whether a candidate node has the same device types as the current node and no additional taints."""
    devices = {one for one in here.likeness if ":" not in one}
    return devices <= {*other.likeness} <= {*here.likeness}


def _with_lost_nodes(status: JobStatus) -> JobStatus:
    """Allow nodes that were excluded for a lost pod to be used again as a last resort."""
    avoided = (one.model_copy(update={"required": one.required and not one.pod_lost}) for one in status.excluded_nodes)
    return changed(status, excluded_nodes=tuple(avoided))


def _kept_off(world: World, status: JobStatus) -> set[str]:
    return {*world.job.avoid_nodes, *(one.node for one in status.excluded_nodes if one.required)}


def _is_suspect(world: World, status: JobStatus, node: str, reason: Reason) -> bool:
    """Return whether enough consecutive recent failures happened on one node to exclude it."""
    window_seconds = world.job.watching.restarts.window_seconds
    reasons = {reason} if reason is Reason.RESTORE_FAILED else BLAMES_NODE

    def blames(entry: FailureRecord) -> bool:
        recent = seconds_since(entry.at, world.now) <= window_seconds
        return (
            entry.reason in reasons and not entry.correlated and entry.kind is not FailureKind.OUT_OF_MEMORY and recent
        )

    last = [entry for entry in status.failure_history if blames(entry)][-FAILURES_ON_A_NODE:]
    fingerprints = {entry.fingerprint for entry in last}
    if reason is Reason.RESTORE_FAILED and not fingerprints <= _failed_there_alone(status, node):
        return False
    return len(last) == FAILURES_ON_A_NODE and all(entry.node == node for entry in last)


def _failed_there_alone(status: JobStatus, node: str) -> set[str]:
    """Return the fingerprints of restore failures seen only on this node. A checkpoint that fails on two is corrupt."""
    failures = [entry for entry in status.failure_history if entry.reason == Reason.RESTORE_FAILED]
    elsewhere = {entry.fingerprint for entry in failures if entry.node != node}
    return {entry.fingerprint for entry in failures} - elsewhere


def _with_another_try(status: JobStatus, node: str) -> JobStatus:
    """Lift the quarantine of checkpoints that failed to restore only on this node."""
    alone = _failed_there_alone(status, node)
    kept = (bad for bad in status.quarantined if restore_fingerprint(CheckpointId(bad.step, bad.attempt)) not in alone)
    return changed(status, quarantined=tuple(kept))


def fits_nowhere(world: World, pod: Pod) -> bool:
    """Return whether a pod remains unschedulable while it avoids nodes that were excluded for failures."""
    waited = (world.now - pod.created_at).total_seconds() if pod.created_at is not None else 0.0
    failed = {one.node for one in world.job.status.excluded_nodes if one.required and not one.terminating}
    return (
        pod.node is None and bool(pod.unschedulable) and waited >= FITS_NOWHERE_SECONDS and bool(failed & {*pod.avoids})
    )


def last_choice(status: JobStatus) -> JobStatus:
    """Allow all nodes that were excluded for failures to be used again as a last resort."""
    return changed(
        status,
        excluded_nodes=tuple(one.model_copy(update={"required": one.terminating}) for one in status.excluded_nodes),
    )


def with_avoided(world: World) -> JobStatus:
    """Return the status with expired node exclusions removed and terminating nodes added.

    A termination taint is not enough, because a job may tolerate all taints. The exclusion ends when the taint or cordon is
    removed, so a new machine with the same name can be used.
    """
    status = world.job.status
    leaving = {name for name, node in world.nodes.items() if node.leaving}
    stay_away = leaving | {name for name, node in world.nodes.items() if node.cordoned}
    kept = tuple(
        one
        for one in status.excluded_nodes
        if (one.node in stay_away if one.terminating else parse_time(one.until) > world.now)
    )
    # A pod on a cordoned node stays and keeps its snapshots. A cordon together with an eviction means a drain.
    pods = world.pods if stay_away else ()
    ended = {pod.node for pod in pods if pod.deleting or (pod.status_reason in EVICTIONS and pod.phase != "Failed")}
    until = timestamp(world.now + timedelta(seconds=AVOIDED_SECONDS))
    going = tuple(
        ExcludedNode(
            node=name,
            reason=ExclusionReason.TERMINATING,
            message="the node is being drained or terminated",
            until=until,
        )
        for name in sorted((leaving | (stay_away & ended)) - {one.node for one in kept})
    )
    leaves = (*(one for one in kept if one.terminating), *going)[:MAX_TERMINATING_NODES]
    avoided = (*(one for one in kept if not one.terminating), *leaves)
    return changed(status, excluded_nodes=avoided) if avoided != status.excluded_nodes else status
