"""These pure functions detect lost pods and network partitions from heartbeats.

A pod is lost if neither the operator nor its peers can reach it. Pods are partitioned if they reach the operator but not
each other. Missing heartbeats at the operator alone prove nothing, because the operator or its network may be at fault.
For the same reason, they are ignored if most pods are affected or if the operator has just started or is slowing the job.
"""

import math
from dataclasses import dataclass

from ciuic_api.spec.watchdog import Detector
from ciuic_api.wire.pacing import HEARTBEAT_TIMEOUT_SECONDS as HEARTBEAT_TIMEOUT_SECONDS
from ciuic_operator.model.world import RECONNECT_SECONDS, Agent, Pod, World

SUSPECT_AFTER_SECONDS = 6.0
"""A pod that has been unreachable for this long is blamed when other ranks fail or stall. Peers may overcount by 1 s."""
MAX_OUTAGE_SKEW_SECONDS = 60.0
"""If a peer lost contact with a pod this much earlier than the operator did, the cause is their link, not a pod failure."""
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


def get_peer_offsets(nodes: int) -> tuple[int, ...]:
    """Return the slot offsets of a pod's heartbeat peers: the next and the previous pod in the ring, if they exist."""
    if nodes > 2:
        return (1, -1)
    return (1,) if nodes == 2 else ()


def get_peer_slots(slot: int, nodes: int) -> tuple[int, ...]:
    return tuple((slot + offset) % nodes for offset in get_peer_offsets(nodes))


def find_lost_pods(world: World, seconds: float = HEARTBEAT_TIMEOUT_SECONDS) -> tuple[PodOutage, ...]:
    """Return the pods that neither the operator nor a peer has reached for `seconds`, if the job restarts on lost pods."""
    if not world.job.restarts_on(Detector.LOST_POD):
        return ()
    if world.server_uptime_seconds < RECONNECT_SECONDS or world.is_slowed:
        return ()
    unreachable = [
        world.current_pods[slot] for slot in sorted(world.unreported_pods.keys() | world.stale_agents.keys())
    ]
    if not unreachable:
        return ()
    # In a shared outage, pods disconnect and reconnect at slightly different times. Count each pod as affected from its
    # first missed heartbeat until its connection is stable again.
    if 2 * sum(not _is_stable(world.slot_agents.get(slot)) for slot in world.current_pods) > world.job.nodes:
        return ()
    # A pod whose container is waiting to restart is not lost, and it still holds its snapshots.
    running = [
        pod for pod in unreachable if pod.phase == "Running" and not pod.waiting_reason and pod.exit_code is None
    ]
    outages = (_measure_outage(world, pod) for pod in running)
    return tuple(outage for outage in outages if outage.seconds >= seconds)


def _container_uptime_seconds(world: World, pod: Pod) -> float:
    """Return the seconds since the trainer container started, or infinity if its start time is unknown."""
    return (world.now - pod.running_since).total_seconds() if pod.running_since is not None else math.inf


def seconds_until_timeout(world: World) -> float:
    """Return the seconds until the next unresponsive agent reaches its heartbeat timeout, or infinity if there is none."""
    remaining = (HEARTBEAT_TIMEOUT_SECONDS - agent.heartbeat_age_seconds for agent in world.stale_agents.values())
    return min((seconds for seconds in remaining if seconds > 0), default=math.inf)


def disconnected_seconds(world: World, pod: Pod) -> float:
    """Return how many seconds a running pod's agent has been out of contact with the operator, or 0 if it is connected."""
    agent = world.agents.get(pod.uid)
    if pod.running_since is None or (agent is not None and agent.connected):
        return 0.0
    heartbeat_age = world.server_uptime_seconds if agent is None else agent.heartbeat_age_seconds
    return min(heartbeat_age, (world.now - pod.running_since).total_seconds())


def is_silent(world: World, pod: Pod) -> bool:
    """Return whether the operator has been listening for a heartbeat timeout without hearing from a pod's agent."""
    if world.server_uptime_seconds < RECONNECT_SECONDS or world.is_slowed:
        return False
    agent = world.agents.get(pod.uid)
    return agent is None or (not agent.fresh and agent.heartbeat_age_seconds >= HEARTBEAT_TIMEOUT_SECONDS)


def find_disconnected_pods(world: World) -> list[Pod]:
    """Return the running pods that have sent no heartbeat to the operator for a minute, regardless of the cause."""
    # Pods that belong to another operator installation have their own warning.
    unreachable = [pod for pod in world.unreported_pods.values() if pod.server_identity == world.server_identity]
    unreachable += [world.current_pods[slot] for slot in world.stale_agents]
    return [pod for pod in unreachable if disconnected_seconds(world, pod) >= UNREACHABLE_SECONDS]


def find_unreachable_pods(world: World) -> tuple[Pod, ...]:
    """Return the running pods that have not reached the operator for a minute although at least half of the pods do."""
    if world.is_slowed:
        return ()
    unreachable = [world.current_pods[slot] for slot in (*world.unreported_pods, *world.stale_agents)]
    # After an outage that affected all pods, some reconnect earlier than others.
    if not unreachable or 2 * sum(map(_is_past_reconnect_grace, world.slot_agents.values())) < world.job.nodes:
        return ()
    return tuple(
        pod
        for pod in unreachable
        if disconnected_seconds(world, pod)
        >= (UNREACHABLE_SECONDS if pod.uid in world.agents else FIRST_CONNECT_TIMEOUT_SECONDS)
    )


def find_partition_for_stall(world: World, since_seconds: float, timeout_seconds: float) -> Partition | None:
    """Return the network partition that explains a stall of `since_seconds`, or None.

    The partition must have begun at about the same time as the stall. A much older one evidently blocks only agent traffic.
    It may begin slightly later, because ranks keep computing after their last progress, typically for a quarter of the timeout.
    """
    min_seconds = max(SUSPECT_AFTER_SECONDS, since_seconds - max(HEARTBEAT_TIMEOUT_SECONDS, timeout_seconds / 4))
    return find_partition(world, min_seconds, since_seconds + timeout_seconds)


def find_partition(world: World, min_seconds: float, max_seconds: float = math.inf) -> Partition | None:
    """Return a network partition between pods whose duration is within the given range of seconds, or None."""
    fresh = {slot: agent.report for slot, agent in world.slot_agents.items() if agent.fresh}
    if not any(
        observation.unreachable_seconds >= min_seconds for report in fresh.values() for observation in report.peers
    ):
        return None
    slots = {pod.incarnation: slot for slot, pod in world.current_pods.items()}
    links: dict[int, dict[int, bool]] = {slot: {} for slot in fresh}
    for slot, report in fresh.items():
        for observation in report.peers:
            if (other := slots.get(observation.incarnation)) in links:
                unreachable = (
                    links[slot].get(other, False) or min_seconds <= observation.unreachable_seconds <= max_seconds
                )
                links[slot][other] = links[other][slot] = unreachable
    broken_links = [
        (slot, other) for slot, others in links.items() for other, unreachable in others.items() if unreachable
    ]
    if not broken_links:
        return None
    isolated = [slot for slot, others in links.items() if len(others) > 1 and all(others.values())]
    return Partition(slots=min(broken_links), isolated_slot=isolated[0] if len(isolated) == 1 else None)


def _is_fresh(agent: Agent | None) -> bool:
    return agent is not None and agent.fresh


def _is_past_reconnect_grace(agent: Agent) -> bool:
    """Return whether the agent has been connected for long enough that all other agents could have reconnected too."""
    return agent.fresh and agent.stable_seconds >= RECONNECT_GRACE_SECONDS


def _is_stable(agent: Agent | None) -> bool:
    return agent is not None and agent.fresh and agent.stable_seconds >= HEARTBEAT_TIMEOUT_SECONDS


def _measure_outage(world: World, pod: Pod) -> PodOutage:
    """Measure how long a pod has been unreachable for the operator and all live peers. It is 0 unless the peers confirm it."""
    agent = world.slot_agents.get(pod.slot)
    heartbeat_age = math.inf if agent is None else agent.heartbeat_age_seconds
    peer_outages = _collect_peer_outages(world, pod)
    unreachable = [
        peer for slot in get_peer_slots(pod.slot, world.job.nodes) if (peer := world.current_pods.get(slot)) is not None
    ]
    unreachable = [peer for peer in unreachable if not _is_fresh(world.slot_agents.get(peer.slot))]
    if not peer_outages or any(
        min(_collect_peer_outages(world, peer), default=math.inf) < HEARTBEAT_TIMEOUT_SECONDS for peer in unreachable
    ):
        return PodOutage(pod, 0.0)  # No peer has reported, or a peer that is known to be alive has not reported yet.
    return PodOutage(pod, min(heartbeat_age, _container_uptime_seconds(world, pod), *peer_outages))


def _collect_peer_outages(world: World, pod: Pod) -> list[float]:
    """Return how many seconds the pod has been unreachable according to each peer that is connected to the operator."""
    peers = (world.slot_agents.get(slot) for slot in get_peer_slots(pod.slot, world.job.nodes))
    agent = world.slot_agents.get(pod.slot)
    heartbeat_age = world.server_uptime_seconds if agent is None else agent.heartbeat_age_seconds
    return [
        _peer_outage_seconds(peer, pod, heartbeat_age + MAX_OUTAGE_SKEW_SECONDS)
        for peer in peers
        if peer is not None and peer.fresh
    ]


def _peer_outage_seconds(observer: Agent, pod: Pod, max_seconds: float) -> float:
    """Return how many seconds a peer has been unable to reach the pod, or 0 if its observation is unreliable.

    It is unreliable if the peer lacks the pod's address, has only just reconnected, or lost contact more than `max_seconds` ago.
    """
    if not _is_stable(observer):
        return 0.0
    observations = (peer for peer in observer.report.peers if peer.incarnation == pod.incarnation)
    return next((peer.unreachable_seconds for peer in observations if peer.unreachable_seconds <= max_seconds), 0.0)
