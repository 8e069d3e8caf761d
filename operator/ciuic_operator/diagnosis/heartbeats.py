"""These pure functions detect lost pods and network partitions from heartbeats.

A pod is lost if neither the operator nor its peers can reach it. Pods are partitioned if they reach the operator but not
each other. Missing heartbeats at the operator alone prove nothing, because the operator or its network may be at fault.
For the same reason, they are ignored if most pods are affected or if the operator has just started.
"""

import math
from dataclasses import dataclass

from ciuic_api.spec.watchdog import Detector
from ciuic_operator.core.model import RECONNECT_SECONDS, Agent, Pod, World

LOST_SECONDS = 10.0
SILENT_SECONDS = 6.0
"""A pod that has been unreachable for this long is blamed when other ranks fail or stall. Peers may overcount by 1 s."""
EARLIER_SECONDS = 60.0
"""If a peer lost contact with a pod this much earlier than the operator did, the cause is their link, not a pod failure."""
UNREACHABLE_SECONDS = 60.0
BACK_SECONDS = 30.0
STARTING_SECONDS = 600.0
"""An agent has this long to connect for the first time, because a lazily pulled image can make its startup slow."""


@dataclass(frozen=True)
class Lost:
    pod: Pod
    seconds: float
    """Neither the operator nor a peer has reached the pod for this many seconds."""


@dataclass(frozen=True)
class Cut:
    slots: tuple[int, int]
    """The pods in these two slots cannot reach each other, although both reach the operator."""
    alone: int | None
    """The pod in this slot reaches neither of its peers. It is None unless exactly one pod is isolated."""


def distances(nodes: int) -> tuple[int, ...]:
    """Return the slot offsets of a pod's heartbeat peers: the next and the previous pod in the ring, if they exist."""
    if nodes > 2:
        return (1, -1)
    return (1,) if nodes == 2 else ()


def ring(slot: int, nodes: int) -> tuple[int, ...]:
    return tuple((slot + away) % nodes for away in distances(nodes))


def lost_pods(world: World, seconds: float = LOST_SECONDS) -> tuple[Lost, ...]:
    """Return the pods that neither the operator nor a peer has reached for `seconds`, if the job restarts on lost pods."""
    if not world.job.ends_living_ranks(Detector.LOST_POD):
        return ()
    if world.hub_started_seconds_ago < RECONNECT_SECONDS:
        return ()
    silent = [world.current[slot] for slot in sorted(world.unheard.keys() | world.silent.keys())]
    if not silent:
        return ()
    # In a shared outage, pods disconnect and reconnect at slightly different times. Count each pod as affected from its
    # first missed heartbeat until its connection is stable again.
    if 2 * sum(not _is_steady(world.heard.get(slot)) for slot in world.current) > world.job.spec.nodes:
        return ()
    # A pod whose container is waiting to restart is not lost, and it still holds its snapshots.
    running = [pod for pod in silent if pod.phase == "Running" and not pod.waiting_reason and pod.exit_code is None]
    outages = (_judged(world, pod) for pod in running)
    return tuple(outage for outage in outages if outage.seconds >= seconds)


def _runs_seconds(world: World, pod: Pod) -> float:
    """Return the seconds since the trainer container started, or infinity if its start time is unknown."""
    return (world.now - pod.running_since).total_seconds() if pod.running_since is not None else math.inf


def seconds_to_silence(world: World) -> float:
    """Return the seconds until the next unresponsive agent reaches its heartbeat timeout, or infinity if there is none."""
    left = (LOST_SECONDS - agent.heard_seconds_ago for agent in world.silent.values())
    return min((seconds for seconds in left if seconds > 0), default=math.inf)


def unheard_seconds(world: World, pod: Pod) -> float:
    """Return how many seconds a running pod's agent has been out of contact with the operator, or 0 if it is connected."""
    agent = world.agents.get(pod.uid)
    if pod.running_since is None or (agent is not None and agent.connected):
        return 0.0
    silent = world.hub_started_seconds_ago if agent is None else agent.heard_seconds_ago
    return min(silent, (world.now - pod.running_since).total_seconds())


def unheard_pods(world: World) -> list[Pod]:
    """Return the running pods that have sent no heartbeat to the operator for a minute, regardless of the cause."""
    # Pods that belong to another operator installation have their own condition.
    silent = [pod for pod in world.unheard.values() if pod.hub == world.hub]
    silent += [world.current[slot] for slot in world.silent]
    return [pod for pod in silent if unheard_seconds(world, pod) >= UNREACHABLE_SECONDS]


def unreachable_pods(world: World) -> tuple[Pod, ...]:
    """Return the running pods that have not reached the operator for a minute although at least half of the pods do."""
    silent = [world.current[slot] for slot in (*world.unheard, *world.silent)]
    # After an outage that affected all pods, some reconnect earlier than others.
    if not silent or 2 * sum(map(_is_back, world.heard.values())) < world.job.spec.nodes:
        return ()
    return tuple(
        pod
        for pod in silent
        if unheard_seconds(world, pod) >= (UNREACHABLE_SECONDS if pod.uid in world.agents else STARTING_SECONDS)
    )


def cut(world: World, since_seconds: float, limit_seconds: float) -> Cut | None:
    """Return the network partition that explains a stall of `since_seconds`, or None.

    The partition must have begun at about the same time as the stall. A much older one evidently blocks only agent traffic.
    It may begin slightly later, because ranks keep computing after their last progress, typically for a quarter of the timeout.
    """
    least = max(SILENT_SECONDS, since_seconds - max(LOST_SECONDS, limit_seconds / 4))
    return apart(world, least, since_seconds + limit_seconds)


def apart(world: World, least_seconds: float, most_seconds: float = math.inf) -> Cut | None:
    """Return a network partition between pods whose duration is within the given range of seconds, or None."""
    fresh = {slot: agent.report for slot, agent in world.heard.items() if agent.fresh}
    if not any(seen.unreachable_seconds >= least_seconds for report in fresh.values() for seen in report.peers):
        return None
    slots = {pod.incarnation: slot for slot, pod in world.current.items()}
    ways: dict[int, dict[int, bool]] = {slot: {} for slot in fresh}
    for slot, report in fresh.items():
        for seen in report.peers:
            if (other := slots.get(seen.incarnation)) in ways:
                silent = ways[slot].get(other, False) or least_seconds <= seen.unreachable_seconds <= most_seconds
                ways[slot][other] = ways[other][slot] = silent
    cuts = [(slot, other) for slot, others in ways.items() for other, silent in others.items() if silent]
    if not cuts:
        return None
    alone = [slot for slot, others in ways.items() if len(others) > 1 and all(others.values())]
    return Cut(slots=min(cuts), alone=alone[0] if len(alone) == 1 else None)


def _is_fresh(agent: Agent | None) -> bool:
    return agent is not None and agent.fresh


def _is_back(agent: Agent) -> bool:
    """Return whether the agent has been connected for long enough that all other agents could have reconnected too."""
    return agent.fresh and agent.steady_seconds >= BACK_SECONDS


def _is_steady(agent: Agent | None) -> bool:
    return agent is not None and agent.fresh and agent.steady_seconds >= LOST_SECONDS


def _judged(world: World, pod: Pod) -> Lost:
    """Measure how long a pod has been unreachable for the operator and all live peers. It is 0 unless the peers confirm it."""
    agent = world.heard.get(pod.slot)
    unheard = math.inf if agent is None else agent.heard_seconds_ago
    told = _told(world, pod)
    silent = [one for slot in ring(pod.slot, world.job.spec.nodes) if (one := world.current.get(slot)) is not None]
    silent = [one for one in silent if not _is_fresh(world.heard.get(one.slot))]
    if not told or any(min(_told(world, one), default=math.inf) < LOST_SECONDS for one in silent):
        return Lost(pod, 0.0)  # No peer has reported, or a peer that is known to be alive has not reported yet.
    return Lost(pod, min(unheard, _runs_seconds(world, pod), *told))


def _told(world: World, pod: Pod) -> list[float]:
    """Return how many seconds the pod has been unreachable according to each peer that is connected to the operator."""
    beside = (world.heard.get(slot) for slot in ring(pod.slot, world.job.spec.nodes))
    agent = world.heard.get(pod.slot)
    unheard = world.hub_started_seconds_ago if agent is None else agent.heard_seconds_ago
    return [_silence(one, pod, unheard + EARLIER_SECONDS) for one in beside if one is not None and one.fresh]


def _silence(neighbour: Agent, pod: Pod, most: float) -> float:
    """Return how many seconds a peer has been unable to reach the pod, or 0 if its observation is unreliable.

    It is unreliable if the peer lacks the pod's address, has only just reconnected, or lost contact more than `max_seconds` ago.
    """
    if not _is_steady(neighbour):
        return 0.0
    seen = (one for one in neighbour.report.peers if one.incarnation == pod.incarnation)
    return next((one.unreachable_seconds for one in seen if one.unreachable_seconds <= most), 0.0)
