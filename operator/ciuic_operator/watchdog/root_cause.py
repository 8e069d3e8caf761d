"""Finds the root cause among the faults of an attempt. See docs/design/fault-detection.md.

When one rank or pod fails, all others soon report errors too. `faults` lists them with the most likely cause first.
This module decides whether a better explanation may still arrive, and moves the blame for a communication error to the
peer that it names.
"""

from collections import Counter
from collections.abc import Sequence, Set
from dataclasses import replace

from ciuic.protocol.records import STOPPED_EXIT_CODE
from ciuic_api.reasons import Reason
from ciuic_api.signatures import MEGATRON_RERUN_REQUESTED
from ciuic_api.wire.messages import Report
from ciuic_api.wire.pacing import HEARTBEAT_TIMEOUT_SECONDS
from ciuic_operator.model.status import join_sentences
from ciuic_operator.model.world import RECONNECT_SECONDS, World

from .faults import Fault, get_pod_ip
from .heartbeats import PodOutage, find_lost_pods
from .ray_actors import attribute_failure

ROOT_CAUSE_WAIT_SECONDS = 5.0
"""After a rank fails, the operator waits up to this long for reports from other pods that may reveal the root cause."""
RERUN_WAIT_SECONDS = 30.0
"""When Megatron asks for a rerun, all of its ranks exit. The operator waits up to this long for the one with the
suspect GPU."""
MISSED_HEARTBEAT_SECONDS = 1.0
"""A pod may be lost if both the operator and a peer have missed its heartbeats for this long."""
POD_FAULT_REASONS = frozenset({Reason.NODE_LOST, Reason.POD_LOST, Reason.POD_FAILED, Reason.AGENT_RESTARTED})


def is_root_cause_pending(world: World, detected: list[Fault]) -> bool:
    """Return whether to wait briefly for the root cause of a rank failure.

    Ranks also fail when a peer is lost or evicted. A missed heartbeat or an unexplained stop signal suggests such a
    cause.
    """
    if find_lost_pods(world, MISSED_HEARTBEAT_SECONDS):
        return True
    failure_age_seconds = max(fault.seconds_ago for fault in detected)
    has_older_report = any(agent.heartbeat_age_seconds > failure_age_seconds for agent in world.slot_agents.values())
    signature = detected[0].signature
    is_remote = signature is not None and signature.is_remote
    if is_remote and has_older_report and failure_age_seconds < ROOT_CAUSE_WAIT_SECONDS:
        return True
    if signature is MEGATRON_RERUN_REQUESTED and len({fault.slot for fault in detected}) < world.job.nodes:
        return failure_age_seconds < RERUN_WAIT_SECONDS
    for slot in world.current_pods:
        agent = world.slot_agents.get(slot)
        if agent is None and world.server_uptime_seconds < RECONNECT_SECONDS:
            return True
        if agent is not None and not agent.connected and agent.heartbeat_age_seconds < ROOT_CAUSE_WAIT_SECONDS:
            return True
    if any(fault.reason is not Reason.RANK_STOPPED for fault in detected):
        return False
    ranks = [rank for report in world.reports.values() for rank in report.ranks]
    stopped_seconds = min((rank.stalled_seconds for rank in ranks if rank.exit_code == STOPPED_EXIT_CODE), default=0.0)
    return 0 < stopped_seconds < ROOT_CAUSE_WAIT_SECONDS


def find_root_cause(world: World, detected: list[Fault]) -> Fault:
    """Return the most likely root cause among the faults, dated to the earliest of them, when training stopped."""
    cause = replace(detected[0], seconds_ago=max(fault.seconds_ago for fault in detected))
    cause = _mark_simultaneous(cause, {fault.node for fault in detected if fault.reason in POD_FAULT_REASONS})
    return blame_peer(world, attribute_failure(world, cause), detected)


def make_lost_pod_fault(lost: tuple[PodOutage, ...]) -> Fault:
    """Build the fault for pods whose heartbeats reach neither the operator nor their peers."""
    pod = lost[0].pod
    seconds = lost[0].seconds
    cause = Fault(
        reason=Reason.POD_LOST,
        slot=pod.slot,
        node=pod.node,
        cause=f"The pod has sent no heartbeat to the operator or to its peers for {int(seconds)} s.",
        seconds_ago=seconds,
        reported_seconds_ago=max(0.0, seconds - HEARTBEAT_TIMEOUT_SECONDS),
    )
    return _mark_simultaneous(cause, {entry.pod.node for entry in lost})


def _mark_simultaneous(cause: Fault, nodes: Set[str | None]) -> Fault:
    """Attribute a fault to no single node if pods on several nodes failed at the same time."""
    if len(nodes) < 2:
        return cause
    message = join_sentences(cause.cause, f"{len(nodes)} nodes failed at the same time.")
    return replace(cause, node=None, cause=message)


def blame_peer(world: World, fault: Fault, detected: Sequence[Fault]) -> Fault:
    """Locate a fault at the peer that it names, or at no node if the evidence does not single one out.

    Both ends of a failed link can report it, so the peer that the most pods name is blamed. `detected` are the
    attempt's faults.
    """
    if fault.signature is None or not fault.signature.is_remote:
        return fault
    if not any(other.peer for other in (fault, *detected)):
        return replace(fault, node=None)
    slots = _map_addresses(world)
    links = {
        other.slot: other for other in (*detected, fault) if other.signature is fault.signature and other.peer in slots
    }
    ranking = Counter(slots[other.peer or ""] for other in links.values()).most_common(2)
    if not ranking:
        return replace(fault, node=None)
    (slot, votes), *runner_up = ranking
    witness = next(other for other in links.values() if slots[other.peer or ""] == slot)
    pod = world.current_pods[slot]
    source = f"node {witness.node}"
    if witness.adapter:
        source += f" through adapter {witness.adapter}"
    note = f"The connection from {source} to {witness.peer} (node {pod.node}) has failed."
    if fault.signature.is_secondary and any(other.slot == slot for other in detected):
        return replace(fault, node=None)  # That peer has also only lost a peer.
    if runner_up and runner_up[0][1] == votes:
        return replace(fault, node=None, cause=join_sentences(fault.cause, note, "Either end may be faulty."))
    rank = fault.rank if slot == fault.slot else None
    return replace(fault, slot=slot, rank=rank, node=pod.node, cause=join_sentences(fault.cause, note))


def _map_addresses(world: World) -> dict[str, int]:
    """Return the slot of each IP address that only one pod has.

    Bridges such as docker0 have the same one on every node.
    """
    owners = [(address, slot) for slot, report in world.reports.items() for address in _list_addresses(report)]
    counts = Counter(address for address, _ in owners)
    return {address: slot for address, slot in owners if counts[address] == 1}


def _list_addresses(report: Report) -> set[str]:
    addresses = {get_pod_ip(report)}
    if report.preflight is not None:
        addresses.update(report.preflight.addresses)
    return addresses - {""}
