"""These pure functions detect lost pods and network partitions from heartbeats.

A pod is lost if neither the operator nor its peers can reach it. Pods are partitioned if they reach the operator but
not each other. Missing heartbeats at the operator alone prove nothing, because the operator or its network may be at
fault. For the same reason, they are ignored if most pods are affected or if the operator has just started or is slowing
the job.
"""

import math
from dataclasses import dataclass

from ciuic_api.spec.watchdog import Detector
from ciuic_api.wire.pacing import HEARTBEAT_TIMEOUT_SECONDS
from ciuic_operator.model.world import RECONNECT_SECONDS, Agent, Pod, World

SUSPECT_AFTER_SECONDS = 6.0
"""A pod that has been unreachable for this long is blamed when other ranks fail or stall. Peers may overcount by 1
s."""
MAX_OUTAGE_SKEW_SECONDS = 60.0
"""If a peer lost contact with a pod this much earlier than the operator did, the cause is their link, not a pod
failure."""
UNREACHABLE_SECONDS = 60.0
RECONNECT_GRACE_SECONDS = 30.0
FIRST_CONNECT_TIMEOUT_SECONDS = 600.0
"""An agent has this long to connect for the first time, because a lazily pulled image can make its startup slow."""


@dataclass(frozen=True)
class PodOutage:
    pod: Pod
    seconds: float
    """Neither the operator nor a peer has reached the pod for this many seconds."""


@dataclass(frozen=True)
class Partition:
    slots: tuple[int, int]
    """The pods in these two slots cannot reach each other, although both reach the operator."""
    isolated_slot: int | None
    """The pod in this slot reaches neither of its peers. It is None unless exactly one pod is isolated."""

    def name_pods(self, world: World) -> str:
        """Name the two pods and their nodes for a message."""
        pods = (world.current_pods[slot] for slot in self.slots)
        return " and ".join(f"{pod.name} (node {pod.node})" for pod in pods)


def get_peer_offsets(nodes: int) -> tuple[int, ...]:
    """Return the slot offsets of a pod's heartbeat peers: the next and the previous pod in the ring, if they exist."""
    if nodes > 2:
        return (1, -1)
    return (1,) if nodes == 2 else ()


def get_peer_slots(slot: int, nodes: int) -> tuple[int, ...]:
    return tuple((slot + offset) % nodes for offset in get_peer_offsets(nodes))


# Pods that neither the operator nor their peers can reach


def find_lost_pods(world: World, seconds: float = HEARTBEAT_TIMEOUT_SECONDS) -> tuple[PodOutage, ...]:
    """Return the pods that neither the operator nor a peer has reached for `seconds`, if the job restarts on lost
    pods."""
    if not world.job.restarts_on(Detector.LOST_POD):
        return ()
    if world.server_uptime_seconds < RECONNECT_SECONDS or world.is_slowed:
        return ()
    silent_slots = sorted({*world.unreported_pods, *world.stale_agents} - world.finished_slots)
    if not silent_slots:
        return ()
    # In a shared outage, pods disconnect and reconnect at slightly different times. Count each pod as affected from its
    # first missed heartbeat until its connection is stable again.
    affected = sum(not _is_stable(world.slot_agents.get(slot)) for slot in world.current_pods)
    if 2 * affected > world.job.nodes:
        return ()
    lost = []
    for slot in silent_slots:
        pod = world.current_pods[slot]
        if pod.phase != "Running" or pod.waiting_reason or pod.exit_code is not None:
            continue  # A pod whose container is waiting to restart is not lost, and it still holds its snapshots.
        outage = _measure_outage(world, pod)
        if outage.seconds >= seconds:
            lost.append(outage)
    return tuple(lost)


def _is_stable(agent: Agent | None) -> bool:
    return agent is not None and agent.fresh and agent.stable_seconds >= HEARTBEAT_TIMEOUT_SECONDS


def _measure_outage(world: World, pod: Pod) -> PodOutage:
    """Measure how long a pod has been unreachable for the operator and all live peers.

    It is 0 unless the peers confirm it.
    """
    durations = _collect_peer_outages(world, pod)
    if not durations or _awaits_live_peer(world, pod):
        return PodOutage(pod, 0.0)
    if pod.slot in world.slot_agents:
        durations.append(world.slot_agents[pod.slot].heartbeat_age_seconds)
    if pod.running_since is not None:
        durations.append((world.now - pod.running_since).total_seconds())
    return PodOutage(pod, min(durations))


def _awaits_live_peer(world: World, pod: Pod) -> bool:
    """Return whether a peer of the pod does not report to the operator, although its own peers show that it is
    alive."""
    for slot in get_peer_slots(pod.slot, world.job.nodes):
        if slot in world.unreported_pods or slot in world.stale_agents:
            outages = _collect_peer_outages(world, world.current_pods[slot])
            if outages and min(outages) < HEARTBEAT_TIMEOUT_SECONDS:
                return True
    return False


def _collect_peer_outages(world: World, pod: Pod) -> list[float]:
    """Return how many seconds the pod has been unreachable according to each peer that is connected to the operator."""
    max_seconds = _get_heartbeat_age_seconds(world, pod) + MAX_OUTAGE_SKEW_SECONDS
    outages = []
    for slot in get_peer_slots(pod.slot, world.job.nodes):
        peer = world.slot_agents.get(slot)
        if peer is not None and peer.fresh:
            outages.append(_peer_outage_seconds(peer, pod, max_seconds))
    return outages


def _peer_outage_seconds(observer: Agent, pod: Pod, max_seconds: float) -> float:
    """Return how many seconds a peer has been unable to reach the pod, or 0 if its observation is unreliable.

    It is unreliable if the peer lacks the pod's address, has only just reconnected, or lost contact more than
    `max_seconds` ago.
    """
    if not _is_stable(observer):
        return 0.0
    for observation in observer.report.peers:
        if observation.incarnation == pod.incarnation and observation.unreachable_seconds <= max_seconds:
            return observation.unreachable_seconds
    return 0.0


def seconds_until_timeout(world: World) -> float:
    """Return the seconds until the next unresponsive agent reaches its heartbeat timeout, or infinity if there is
    none."""
    remaining = (HEARTBEAT_TIMEOUT_SECONDS - agent.heartbeat_age_seconds for agent in world.stale_agents.values())
    return min((seconds for seconds in remaining if seconds > 0), default=math.inf)


# Pods that the operator cannot reach


def _get_heartbeat_age_seconds(world: World, pod: Pod) -> float:
    """Return for how long the operator has listened without hearing from a pod's agent."""
    agent = world.agents.get(pod.uid)
    return world.server_uptime_seconds if agent is None else agent.heartbeat_age_seconds


def disconnected_seconds(world: World, pod: Pod) -> float:
    """Return how many seconds a running pod's agent has been out of contact with the operator, or 0 if it is
    connected."""
    agent = world.agents.get(pod.uid)
    if pod.running_since is None or (agent is not None and agent.connected):
        return 0.0
    return min(_get_heartbeat_age_seconds(world, pod), (world.now - pod.running_since).total_seconds())


def is_silent(world: World, pod: Pod) -> bool:
    """Return whether the operator has been listening for a heartbeat timeout without hearing from a pod's agent."""
    if world.server_uptime_seconds < RECONNECT_SECONDS or world.is_slowed:
        return False
    agent = world.agents.get(pod.uid)
    return agent is None or (not agent.fresh and agent.heartbeat_age_seconds >= HEARTBEAT_TIMEOUT_SECONDS)


def find_disconnected_pods(world: World) -> list[Pod]:
    """Return the running pods that have sent no heartbeat to the operator for a minute, regardless of the cause."""
    # Pods that belong to another operator installation have their own message.
    unreachable = [pod for pod in world.unreported_pods.values() if pod.server_identity == world.server_identity]
    unreachable += [world.current_pods[slot] for slot in world.stale_agents]
    needed = [pod for pod in unreachable if pod.slot not in world.finished_slots]
    return [pod for pod in needed if disconnected_seconds(world, pod) >= UNREACHABLE_SECONDS]


def find_unreachable_pods(world: World) -> tuple[Pod, ...]:
    """Return the running pods that have not reached the operator for a minute although at least half of the pods do."""
    silent_slots = (*world.unreported_pods, *world.stale_agents)
    if world.is_slowed or not silent_slots:
        return ()
    # After an outage that affected all pods, some reconnect earlier than others.
    settled = sum(
        agent.fresh and agent.stable_seconds >= RECONNECT_GRACE_SECONDS for agent in world.slot_agents.values()
    )
    if 2 * settled < world.job.nodes:
        return ()
    unreachable = []
    for slot in silent_slots:
        pod = world.current_pods[slot]
        timeout_seconds = UNREACHABLE_SECONDS if pod.uid in world.agents else FIRST_CONNECT_TIMEOUT_SECONDS
        if disconnected_seconds(world, pod) >= timeout_seconds:
            unreachable.append(pod)
    return tuple(unreachable)


# Pods that cannot reach each other


def find_partition_for_stall(world: World, since_seconds: float, timeout_seconds: float) -> Partition | None:
    """Return the network partition that explains a stall of `since_seconds`, or None.

    The partition must have begun at about the same time as the stall. A much older one evidently blocks only agent
    traffic. It may begin slightly later, because ranks keep computing after their last progress, typically for a
    quarter of the timeout.
    """
    min_seconds = max(SUSPECT_AFTER_SECONDS, since_seconds - max(HEARTBEAT_TIMEOUT_SECONDS, timeout_seconds / 4))
    return find_partition(world, min_seconds, since_seconds + timeout_seconds)


def find_partition(world: World, min_seconds: float, max_seconds: float = math.inf) -> Partition | None:
    """Return a network partition between pods whose duration is within the given range of seconds, or None."""
    fresh = {slot: agent.report for slot, agent in world.working_agents.items() if agent.fresh}
    if not any(peer.unreachable_seconds >= min_seconds for report in fresh.values() for peer in report.peers):
        return None
    slots = {pod.incarnation: slot for slot, pod in world.current_pods.items()}
    # A link counts as broken in both directions if either of its ends says so.
    neighbors: dict[int, set[int]] = {slot: set() for slot in fresh}
    broken: set[tuple[int, int]] = set()
    for slot, report in fresh.items():
        for peer in report.peers:
            other = slots.get(peer.incarnation)
            if other not in neighbors:
                continue
            neighbors[slot].add(other)
            neighbors[other].add(slot)
            if min_seconds <= peer.unreachable_seconds <= max_seconds:
                broken |= {(slot, other), (other, slot)}
    if not broken:
        return None
    isolated = [
        slot
        for slot, others in neighbors.items()
        if len(others) > 1 and all((slot, other) in broken for other in others)
    ]
    isolated_slot = isolated[0] if len(isolated) == 1 else None
    return Partition(slots=min(broken), isolated_slot=isolated_slot)
