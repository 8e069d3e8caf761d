"""When restarting ranks in place is not enough: the pod of a node on which they failed twice, which was lost with its pod,
which has a broken GPU, which the others do not reach or whose checks fail, goes elsewhere. Pure.

Called by `failing` with a failure that is about to cost a restart, by `checking` and by `pods`. Where no other node is free
the pod stays: to move it would cost its memory tier and help nobody.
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
    Reason.GPU_FAULT: (ExclusionReason.GPU_FAULT, "a GPU was broken"),
    Reason.NETWORK_PARTITION: (ExclusionReason.NETWORK_PARTITION, "its pod was cut off from the others"),
    Reason.PREFLIGHT_FAILED: (ExclusionReason.PREFLIGHT_FAILED, "the checks of its pod failed"),
}
"""A restart on the same node cannot fix these faults, so their first occurrence excludes the node."""
AVOIDED_SECONDS = 24 * 3600
"""Failed ones, and those that are about to go."""
FITS_NOWHERE_SECONDS = 10.0
"""How long the scheduler may look for another node."""
TRIED_AGAIN_SECONDS = 600
"""After no other node took the pod of one that no restart mends. Each try makes the pod anew."""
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
"""What a bad node can cause. A signal or an eviction say nothing of where it happened, and a checkpoint that can not be restored
only beside another one: it may be damaged."""


class NodeDecision(NamedTuple):
    """The result of deciding whether a fault excludes its node."""

    status: JobStatus
    excluded: bool = False
    note: str = ""
    """Text to append to the message of the fault."""


def looks_elsewhere(world: World) -> bool:
    """Whether it matters which nodes are free: all of the cluster have to be looked at to know."""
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

    `status` has the fault as its newest entry in the ledger. Failures in a row on different nodes are the job's own.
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
    if known is not None and not (
        known.pod_lost or lost or (broken and _avoided_seconds(world, known) >= TRIED_AGAIN_SECONDS)
    ):
        return NodeDecision(status)
    if fault.kind is FailureKind.OUT_OF_MEMORY:
        return NodeDecision(status)
    if not lost and not broken and not _is_suspect(world, status, node, fault.reason):
        return NodeDecision(status)
    if lost and any(agent.fresh and world.current[slot].node == node for slot, agent in world.heard.items()):
        return NodeDecision(status)  # what else is there is heard: it is the pod, not its node
    others = _others(world, node)
    if lost:
        return _exclude_lost_node(world, status, node, others)
    if not others - _kept_off(world, status):
        return NodeDecision(status)
    reason = ExclusionReason.REPEATED_FAILURES
    why = f"{FAILURES_ON_A_NODE} failures in a row, {fault.reason} of attempt {status.attempt} the last"
    told = f"; node {node} had the failure before it too: its pods go to another node"
    if broken:
        reason, description = broken
        why, told = f"{description} in attempt {status.attempt}", "; its pods go to another node"
    if fault.reason is Reason.RESTORE_FAILED:
        told = f"; node {node} could not restore the one before it either: both are tried again on another node"
        status = _with_another_try(status, node)
    return NodeDecision(exclude_node(world, status, node, reason, why), excluded=True, note=told)


def _exclude_lost_node(world: World, status: JobStatus, node: str, others: Set[str]) -> NodeDecision:
    """Exclude the node of a lost pod. Kubernetes still considers it ready and would schedule the replacement there."""
    why, note = f"its pod of attempt {status.attempt} was lost", "; the new one goes to another node"
    required = True
    if not others - _kept_off(world, status):
        relaxed = _with_lost_nodes(status)
        if others - _kept_off(world, relaxed):
            status = relaxed  # A node that was lost earlier and has returned is the better choice.
        else:
            # No node is free, but one that runs other pods may still have capacity.
            required, note = False, f"{note}, if one has room"
    status = exclude_node(world, status, node, ExclusionReason.POD_LOST, why, required=required)
    return NodeDecision(status, excluded=True, note=note)


def _others(world: World, node: str) -> set[str]:
    """Free nodes that could take its pods, and those of spares."""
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
    """For how long the node has been avoided."""
    return AVOIDED_SECONDS - (parse_time(known.until) - world.now).total_seconds()


def _could_replace(other: Node, here: Node) -> bool:
    """With the same devices, and no taint that `here` has not: one may say that `here` is broken."""
    devices = {one for one in here.likeness if ":" not in one}
    return devices <= {*other.likeness} <= {*here.likeness}


def _with_lost_nodes(status: JobStatus) -> JobStatus:
    """Free to be used again, after all others."""
    avoided = (one.model_copy(update={"required": one.required and not one.pod_lost}) for one in status.excluded_nodes)
    return changed(status, excluded_nodes=tuple(avoided))


def _kept_off(world: World, status: JobStatus) -> set[str]:
    return {*world.job.avoid_nodes, *(one.node for one in status.excluded_nodes if one.required)}


def _is_suspect(world: World, status: JobStatus, node: str, reason: Reason) -> bool:
    window_seconds = world.job.watching.restarts.window_seconds
    reasons = {reason} if reason is Reason.RESTORE_FAILED else BLAMES_NODE

    def blames(entry: FailureRecord) -> bool:
        recent = seconds_since(entry.at, world.now) <= window_seconds
        return (
            entry.reason in reasons and not entry.correlated and entry.kind is not FailureKind.OUT_OF_MEMORY and recent
        )

    last = [entry for entry in status.failure_history if blames(entry)][-FAILURES_ON_A_NODE:]
    if reason is Reason.RESTORE_FAILED and not {entry.fingerprint for entry in last} <= _failed_there_alone(
        status, node
    ):
        return False
    return len(last) == FAILURES_ON_A_NODE and all(entry.node == node for entry in last)


def _failed_there_alone(status: JobStatus, node: str) -> set[str]:
    """Fingerprints of the checkpoints that this node could not restore. What fails on a second one is damaged."""
    failures = [entry for entry in status.failure_history if entry.reason == Reason.RESTORE_FAILED]
    elsewhere = {entry.fingerprint for entry in failures if entry.node != node}
    return {entry.fingerprint for entry in failures} - elsewhere


def _with_another_try(status: JobStatus, node: str) -> JobStatus:
    """Without the quarantines that this node alone has caused."""
    alone = _failed_there_alone(status, node)
    kept = (bad for bad in status.quarantined if restore_fingerprint(CheckpointId(bad.step, bad.attempt)) not in alone)
    return changed(status, quarantined=tuple(kept))


def fits_nowhere(world: World, pod: Pod) -> bool:
    """Whether a pod waits in vain, of late for no other node than those that failures made it keep off."""
    waited = (world.now - pod.created_at).total_seconds() if pod.created_at is not None else 0.0
    failed = {one.node for one in world.job.status.excluded_nodes if one.required and not one.terminating}
    return (
        pod.node is None and bool(pod.unschedulable) and waited >= FITS_NOWHERE_SECONDS and bool(failed & {*pod.avoids})
    )


def last_choice(status: JobStatus) -> JobStatus:
    """The nodes with failures may be used again, after all others."""
    return changed(
        status,
        excluded_nodes=tuple(one.model_copy(update={"required": one.terminating}) for one in status.excluded_nodes),
    )


def with_avoided(world: World) -> JobStatus:
    """The status with the nodes to keep off now: without those whose time is over, and with those that are about to go.

    Their taints alone do not keep off the pods of a job that tolerates all taints. A machine that comes back under the name
    has none.
    """
    status = world.job.status
    leaving = {name for name, node in world.nodes.items() if node.leaving}
    stay_away = leaving | {name for name, node in world.nodes.items() if node.cordoned}
    kept = tuple(
        one
        for one in status.excluded_nodes
        if (one.node in stay_away if one.terminating else parse_time(one.until) > world.now)
    )
    # A cordon alone ends no pod, and one that stays keeps its memory tier. Whoever ends the pod, too, wants the node empty.
    pods = world.pods if stay_away else ()
    ended = {pod.node for pod in pods if pod.deleting or (pod.status_reason in EVICTIONS and pod.phase != "Failed")}
    until = timestamp(world.now + timedelta(seconds=AVOIDED_SECONDS))
    going = tuple(
        ExcludedNode(node=name, reason=ExclusionReason.TERMINATING, message="it is about to go", until=until)
        for name in sorted((leaving | (stay_away & ended)) - {one.node for one in kept})
    )
    leaves = (*(one for one in kept if one.terminating), *going)[:MAX_TERMINATING_NODES]
    avoided = (*(one for one in kept if not one.terminating), *leaves)
    return changed(status, excluded_nodes=avoided) if avoided != status.excluded_nodes else status
