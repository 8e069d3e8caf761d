"""When restarting ranks in place is not enough: the pod of a node on which they failed twice, which was lost with its pod,
which has a broken GPU, which the others do not reach or whose checks fail, goes elsewhere. Pure.

Called by `failing` with a failure that is about to cost a restart, by `checking` and by `pods`. Where no other node is free
the pod stays: to move it would cost its memory tier and help nobody.
"""

from collections.abc import Set
from datetime import timedelta

from ciuic_api.jobstatus import AVOIDED_KEPT, GOING_KEPT, AvoidedNode, JobStatus, LedgerEntry
from ciuic_api.lineage import CheckpointId
from ciuic_api.protocol import FailureKind
from ciuic_api.reasons import Reason

from ..health import EVICTIONS, Fault, failed_check, restore_fingerprint, unusable
from ..model import Node, Pod, World
from ..silence import SILENT_SECONDS, lost_pods, unreachable_pods
from ..status import changed, parse_time, seconds_since, timestamp

FAILURES_ON_A_NODE = 2
AT_ONCE = {
    Reason.GPU_FAULT: "a GPU was broken",
    Reason.PODS_APART: "its pod was cut off from the others",
    Reason.PREFLIGHT_FAILED: "the checks of its pod failed",
}
"""What no restart mends."""
AVOIDED_SECONDS = 24 * 3600
"""Failed ones, and those that are about to go."""
NO_START = "a pod did not start there"
FITS_NOWHERE_SECONDS = 10.0
"""How long the scheduler may look for another node."""
TRIED_AGAIN_SECONDS = 600
"""After no other node took the pod of one that no restart mends. Each try makes the pod anew."""
BLAMES_NODE = frozenset(
    {
        Reason.RANK_FAILED,
        Reason.RANK_KILLED,
        Reason.LOG_RULE,
        Reason.HANG,
        Reason.GPU_FAULT,
        Reason.AGENT_RESTARTED,
        Reason.POD_FAILED,
    }
)
"""What a bad node can cause. A signal or an eviction say nothing of where it happened, and a checkpoint that can not be restored
only beside another one: it may be damaged."""


def looks_elsewhere(world: World) -> bool:
    """Whether it matters which nodes are free: all of the cluster have to be looked at to know."""
    job = world.job
    last = job.status.ledger[-1] if job.status.ledger else None
    failed = last is not None and seconds_since(last.at, world.now) <= job.watching.restarts.window_seconds
    return (
        failed
        or job.status.evidence_since is not None
        or any(report.gpu_faults or failed_check(report) for report in world.reports.values())
        or bool(lost_pods(world, SILENT_SECONDS) or unreachable_pods(world))
    )


def leaves_node(world: World, status: JobStatus, fault: Fault) -> tuple[JobStatus, str]:
    """The status in which the fault's node is avoided, and what to say of it; as it was, and nothing, when it stays.

    `status` has the fault as its newest entry in the ledger. Failures in a row on different nodes are the job's own.
    """
    node, lost, broken = fault.node, fault.reason is Reason.POD_LOST, AT_ONCE.get(fault.reason)
    known = next((one for one in status.avoided if one.node == node and one.why != NO_START), None)
    if node is None or (known is not None and known.required):
        return status, ""
    if known is not None and not (
        known.lost or lost or (broken and _avoided_seconds(world, known) >= TRIED_AGAIN_SECONDS)
    ):
        return status, ""
    if fault.kind is FailureKind.OUT_OF_MEMORY:
        return status, ""
    if not lost and not broken and not _is_suspect(world, status, node, fault.reason):
        return status, ""
    if lost and any(agent.fresh and world.current[slot].node == node for slot, agent in world.heard.items()):
        return status, ""  # what else is there is heard: it is the pod, not its node
    others = _others(world, node)
    if lost:
        return _leaves_lost(world, status, node, others)
    if not others - _kept_off(world, status):
        return status, ""
    why = f"{FAILURES_ON_A_NODE} failures in a row, {fault.reason} of attempt {status.attempt} the last"
    told = f"; node {node} had the failure before it too: its pods go to another node"
    if broken:
        why, told = f"{broken} in attempt {status.attempt}", "; its pods go to another node"
    if fault.reason is Reason.RESTORE_FAILED:
        told = f"; node {node} could not restore the one before it either: both are tried again on another node"
        status = _with_another_try(status, node)
    return given_up(world, status, node, why), told


def _leaves_lost(world: World, status: JobStatus, node: str, others: Set[str]) -> tuple[JobStatus, str]:
    """Kubernetes still calls it ready, and would give it the new pod."""
    why, told = f"its pod of attempt {status.attempt} was lost", "; the new one goes to another node"
    if others - _kept_off(world, status):
        return given_up(world, status, node, why, lost=True), told
    with_lost = _with_lost_nodes(status)
    if others - _kept_off(world, with_lost):  # one that is back is better than one on which nothing runs
        return given_up(world, with_lost, node, why, lost=True), told
    # None is free, and one may have room beside other pods.
    return given_up(world, status, node, why, required=False, lost=True), f"{told}, if one has room"


def _others(world: World, node: str) -> set[str]:
    """Free nodes that could take its pods, and those of spares."""
    here = world.nodes.get(node)
    spares = {pod.node for pod in world.spares if not _is_unfit(world, pod)}
    free = (*world.free_nodes.values(), *(other for name, other in world.nodes.items() if name in spares))
    return {other.name for other in free if here is not None and _could_replace(other, here)} - {node}


def _is_unfit(world: World, spare: Pod) -> bool:
    agent = world.agents.get(spare.uid)
    return agent is not None and bool(unusable(agent.report))


def given_up(
    world: World, status: JobStatus, node: str, why: str, *, required: bool = True, lost: bool = False
) -> JobStatus:
    """The status in which new pods keep off this node; or, not `required`, use it only where there is no other."""
    until = timestamp(world.now + timedelta(seconds=AVOIDED_SECONDS))
    entry = AvoidedNode(node=node, why=why, until=until, required=required, lost=lost)
    others = [one for one in status.avoided if one.node != node]
    failed = (*(one for one in others if not one.going), entry)[-AVOIDED_KEPT:]
    return changed(status, avoided=(*failed, *(one for one in others if one.going)))


def left_within(world: World, seconds: float, why: str) -> list[str]:
    """Nodes that were given up for this reason since then."""
    return [
        one.node
        for one in world.job.status.avoided
        if one.why.startswith(why) and _avoided_seconds(world, one) <= seconds
    ]


def _avoided_seconds(world: World, known: AvoidedNode) -> float:
    """For how long the node has been avoided."""
    return AVOIDED_SECONDS - (parse_time(known.until) - world.now).total_seconds()


def _could_replace(other: Node, here: Node) -> bool:
    """With the same devices, and no taint that `here` has not: one may say that `here` is broken."""
    devices = {one for one in here.likeness if ":" not in one}
    return devices <= {*other.likeness} <= {*here.likeness}


def _with_lost_nodes(status: JobStatus) -> JobStatus:
    """Free to be used again, after all others."""
    avoided = (one.model_copy(update={"required": one.required and not one.lost}) for one in status.avoided)
    return changed(status, avoided=tuple(avoided))


def _kept_off(world: World, status: JobStatus) -> set[str]:
    return {*world.job.avoid_nodes, *(one.node for one in status.avoided if one.required)}


def _is_suspect(world: World, status: JobStatus, node: str, reason: Reason) -> bool:
    window_seconds = world.job.watching.restarts.window_seconds
    reasons = {reason} if reason is Reason.RESTORE_FAILED else BLAMES_NODE

    def blames(entry: LedgerEntry) -> bool:
        recent = seconds_since(entry.at, world.now) <= window_seconds
        return entry.reason in reasons and not entry.site and entry.kind is not FailureKind.OUT_OF_MEMORY and recent

    last = [entry for entry in status.ledger if blames(entry)][-FAILURES_ON_A_NODE:]
    if reason is Reason.RESTORE_FAILED and not {entry.fingerprint for entry in last} <= _failed_there_alone(
        status, node
    ):
        return False
    return len(last) == FAILURES_ON_A_NODE and all(entry.node == node for entry in last)


def _failed_there_alone(status: JobStatus, node: str) -> set[str]:
    """Fingerprints of the checkpoints that this node could not restore. What fails on a second one is damaged."""
    failures = [entry for entry in status.ledger if entry.reason == Reason.RESTORE_FAILED]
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
    failed = {one.node for one in world.job.status.avoided if one.required and not one.going}
    return (
        pod.node is None and bool(pod.unschedulable) and waited >= FITS_NOWHERE_SECONDS and bool(failed & {*pod.avoids})
    )


def last_choice(status: JobStatus) -> JobStatus:
    """The nodes with failures may be used again, after all others."""
    return changed(status, avoided=tuple(one.model_copy(update={"required": one.going}) for one in status.avoided))


def with_avoided(world: World) -> JobStatus:
    """The status with the nodes to keep off now: without those whose time is over, and with those that are about to go.

    Their taints alone do not keep off the pods of a job that tolerates all taints. A machine that comes back under the name
    has none.
    """
    status = world.job.status
    leaving = {name for name, node in world.nodes.items() if node.leaving}
    stay_away = leaving | {name for name, node in world.nodes.items() if node.cordoned}
    kept = tuple(
        one for one in status.avoided if (one.node in stay_away if one.going else parse_time(one.until) > world.now)
    )
    # A cordon alone ends no pod, and one that stays keeps its memory tier. Whoever ends the pod, too, wants the node empty.
    pods = world.pods if stay_away else ()
    ended = {pod.node for pod in pods if pod.deleting or (pod.status_reason in EVICTIONS and pod.phase != "Failed")}
    until = timestamp(world.now + timedelta(seconds=AVOIDED_SECONDS))
    going = tuple(
        AvoidedNode(node=name, why="it is about to go", until=until, going=True)
        for name in sorted((leaving | (stay_away & ended)) - {one.node for one in kept})
    )
    leaves = (*(one for one in kept if one.going), *going)[:GOING_KEPT]
    avoided = (*(one for one in kept if not one.going), *leaves)
    return changed(status, avoided=avoided) if avoided != status.avoided else status
