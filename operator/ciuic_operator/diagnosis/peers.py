"""Moves the blame for a communication error from the rank that reports it to the peer that it names.

See docs/design/fault-detection.md.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

from ciuic_api.wire.messages import Report
from ciuic_operator.model.messages import join_sentences
from ciuic_operator.model.world import World

from .faults import Fault


def blame_peer(world: World, fault: Fault, detected: Sequence[Fault]) -> Fault:
    """Locate a fault at the peer that it names, or at no node if the evidence does not single one out.

    Both ends of a failed link can report it, so the peer that the most pods name is blamed. `detected` are the attempt's faults.
    """
    if fault.signature is None or not fault.signature.is_remote:
        return fault
    slots = _map_addresses(world) if any(other.peer for other in (fault, *detected)) else {}
    links = {
        other.slot: other for other in (*detected, fault) if other.signature is fault.signature and other.peer in slots
    }
    ranking = Counter(slots[other.peer or ""] for other in links.values()).most_common(2)
    if not ranking:
        return replace(fault, node=None)
    (slot, votes), *runner_up = ranking
    witness = next(other for other in links.values() if slots[other.peer or ""] == slot)
    pod = world.current_pods[slot]
    adapter = f" through adapter {witness.adapter}" if witness.adapter else ""
    note = f"The connection from node {witness.node}{adapter} to {witness.peer} (node {pod.node}) has failed."
    if fault.signature.is_secondary and any(other.slot == slot for other in detected):
        return replace(fault, node=None)  # That peer has also only lost a peer.
    if runner_up and runner_up[0][1] == votes:
        return replace(fault, node=None, cause=join_sentences(fault.cause, note, "Either end may be faulty."))
    rank = fault.rank if slot == fault.slot else None
    return replace(fault, slot=slot, rank=rank, node=pod.node, cause=join_sentences(fault.cause, note))


def _map_addresses(world: World) -> dict[str, int]:
    """Return the slot of each IP address that only one pod has. Bridges such as docker0 have the same one on every node."""
    owners = [(address, slot) for slot, report in world.reports.items() for address in _list_addresses(report)]
    counts = Counter(address for address, _ in owners)
    return {address: slot for address, slot in owners if counts[address] == 1}


def get_pod_ip(report: Report) -> str:
    return (report.rendezvous or "").rpartition(":")[0].strip("[]")


def _list_addresses(report: Report) -> set[str]:
    return {get_pod_ip(report), *(report.preflight.addresses if report.preflight is not None else ())} - {""}
