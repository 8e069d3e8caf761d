"""Selects the interface for `network.interface: Auto`.

Each pod probes the next slot on every network that all share.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from ciuic_api.status.preflight import InterfaceCandidate
from ciuic_api.wire.interfaces import find_counterpart
from ciuic_api.wire.preflight import Interface, Preflight, ProbeTarget

TIE_RATIO = 0.7
"""Networks that reach this fraction of the best throughput are equally fast, and their link speed decides."""
CPU_BOUND_MEGABITS_PER_SECOND = 8000
"""Above this throughput, a single TCP stream measures the CPU rather than the network."""


@dataclass(frozen=True, kw_only=True)
class NetworkSelection:
    """The selected network and the probes on which the selection is based."""

    probes: Mapping[int, tuple[ProbeTarget, ...]] = field(default_factory=dict)
    pending: bool = False
    """Whether probe results are missing. If so, nothing is selected yet."""
    members: tuple[Interface, ...] = ()
    """The selected interface of each slot. It is empty if no network connects all pods."""
    candidates: tuple[InterfaceCandidate, ...] = ()


@dataclass
class _Network:
    reference: Interface
    members: list[Interface] = field(default_factory=list)
    megabits_per_second: float = 0.0
    rejection: str = ""

    @property
    def link_speed(self) -> int:
        return min(member.link_megabits_per_second for member in self.members)


def select_interface(
    results: Sequence[Preflight], boots: Sequence[str], previous: str | None = None
) -> NetworkSelection:
    """Select the fastest network that connects all pods.

    The sequences are indexed by slot, and `previous` wins a tie.
    """
    networks = _list_networks(results)
    probes: dict[int, tuple[ProbeTarget, ...]] = {}
    measured = {probe.target: probe.megabits_per_second for result in results for probe in result.probes}
    for network in networks:
        if network.rejection or len(results) == 1:
            continue
        speeds = []
        for slot, member in enumerate(network.members):
            peer = (slot + 1) % len(results)
            host = network.members[peer].address.partition("/")[0]
            target = ProbeTarget(interface=member.name, host=host, port=results[peer].probe_port, boot=boots[peer])
            probes[slot] = (*probes.get(slot, ()), target)
            speeds.append(measured.get(target, 0.0))
            if not speeds[-1] and not network.rejection:
                network.rejection = f"pod {slot} cannot reach pod {peer} at {host}"
        network.megabits_per_second = min(speeds)
    if any(target not in measured for targets in probes.values() for target in targets):
        return NetworkSelection(probes=probes, pending=True)
    best = _choose_network([network for network in networks if not network.rejection], previous)
    reason = "the fastest network that connects all pods" if len(results) > 1 else "the job has only one pod"
    candidates = tuple(
        InterfaceCandidate(
            name=network.reference.name,
            address=network.reference.address,
            pod_network=network.reference.has_pod_ip,
            megabits_per_second=math.ceil(network.megabits_per_second),
            reason=network.rejection or f"selected: {reason}",
        )
        for network in sorted(networks, key=lambda network: network is not best)
    )
    if best is None:
        return NetworkSelection(probes=probes, candidates=candidates)
    return NetworkSelection(probes=probes, members=tuple(best.members), candidates=candidates)


def _list_networks(results: Sequence[Preflight]) -> list[_Network]:
    networks = [_Network(reference) for reference in results[0].interfaces]
    for network in networks:
        for slot, result in enumerate(results):
            member = find_counterpart(network.reference, result.interfaces)
            if member is None or not member.up:
                state = "missing" if member is None else "down"
                network.rejection = f"{state} in pod {slot}"
                break
            network.members.append(member)
    return networks


def _choose_network(usable: Sequence[_Network], previous: str | None) -> _Network | None:
    """Return the best network, and record in the others why they were rejected."""
    if not usable:
        return None
    threshold = TIE_RATIO * min(max(network.megabits_per_second for network in usable), CPU_BOUND_MEGABITS_PER_SECOND)
    best = max(
        (network for network in usable if network.megabits_per_second >= threshold),
        key=lambda network: (network.link_speed, network.reference.name == previous, network.megabits_per_second),
    )
    for network in usable:
        if network.megabits_per_second < threshold:
            network.rejection = f"slower than {best.reference.name}"
        elif network.link_speed < best.link_speed:
            network.rejection = f"{best.reference.name} has a faster link ({best.link_speed} Mbit/s)"
        elif network is not best:
            network.rejection = f"not clearly faster than {best.reference.name}"
    return best
