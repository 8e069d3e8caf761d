"""Which pods are lost: the operator does not hear them, and no living neighbour does. And which the operator hears, but not
those beside them. Pure; used by the planner.

Silence towards the operator alone says nothing: the network between the two may be at fault, or the operator itself. So
does the silence of most pods at once, and every silence shortly after the operator's start.
"""

import math
from dataclasses import dataclass

from ciuic_api.spec.watchdog import Detector
from ciuic_operator.core.model import RECONNECT_SECONDS, Agent, Pod, World

LOST_SECONDS = 10.0
SILENT_SECONDS = 6.0
"""After so long a pod is blamed for ranks that fail or stand still beside it: neighbours may count a second too much."""
EARLIER_SECONDS = 60.0
"""What ends a pod ends its answers to all at about the same time. Where it does not, Kubernetes knows of a lost node by then."""
UNREACHABLE_SECONDS = 60.0
BACK_SECONDS = 30.0
STARTING_SECONDS = 600.0
"""An agent that was never heard may still be starting, from an image that comes over the network piece by piece."""


@dataclass(frozen=True)
class Lost:
    pod: Pod
    seconds: float
    """Since anybody heard it."""


@dataclass(frozen=True)
class Cut:
    slots: tuple[int, int]
    """Two that do not reach each other, though the operator hears both."""
    alone: int | None
    """The slot that reaches neither of those beside it; None where no single one stands out."""


def distances(nodes: int) -> tuple[int, ...]:
    """From a slot to those that ping it and that it pings: the next and the one before, as far as there are others."""
    return (1, -1) if nodes > 2 else (1,) if nodes == 2 else ()


def ring(slot: int, nodes: int) -> tuple[int, ...]:
    return tuple((slot + away) % nodes for away in distances(nodes))


def lost_pods(world: World, seconds: float = LOST_SECONDS) -> tuple[Lost, ...]:
    """Heard by nobody for so long. None where the job wants nothing done about ranks that may live."""
    if not world.job.ends_living_ranks(Detector.LOST_POD):
        return ()
    if world.hub_started_seconds_ago < RECONNECT_SECONDS:
        return ()
    silent = [world.current[slot] for slot in sorted(world.unheard.keys() | world.silent.keys())]
    if not silent:
        return ()
    # Pods that fall silent together are not heard for the last time in the same moment, nor again when they come back:
    # each counts at once, and until it has been heard for a while.
    if 2 * sum(not _is_steady(world.heard.get(slot)) for slot in world.current) > world.job.spec.nodes:
        return ()
    # Of a container that waits for its restart Kubernetes knows; its pod is well, and holds copies in memory.
    running = [pod for pod in silent if pod.phase == "Running" and not pod.waiting_reason and pod.exit_code is None]
    return tuple(found for pod in running if (found := _judged(world, pod)).seconds >= seconds)


def _runs_seconds(world: World, pod: Pod) -> float:
    """Since the start of its container: nobody could hear it before that."""
    return (world.now - pod.running_since).total_seconds() if pod.running_since is not None else math.inf


def seconds_to_silence(world: World) -> float:
    """Until the next agent may have been silent for long enough; what neighbours say of it wakes the job by itself."""
    left = (LOST_SECONDS - agent.heard_seconds_ago for agent in world.silent.values())
    return min((seconds for seconds in left if seconds > 0), default=math.inf)


def unheard_seconds(world: World, pod: Pod) -> float:
    """For how long the operator has not heard the agent of a pod that runs."""
    agent = world.agents.get(pod.uid)
    if pod.running_since is None or (agent is not None and agent.connected):
        return 0.0
    silent = world.hub_started_seconds_ago if agent is None else agent.heard_seconds_ago
    return min(silent, (world.now - pod.running_since).total_seconds())


def unheard_pods(world: World) -> list[Pod]:
    """Those that run, and that the operator has not heard for a minute, whoever is to blame. Nobody sees whether they train."""
    silent = [pod for pod in world.unheard.values() if pod.hub == world.hub]  # others are told of by themselves
    silent += [world.current[slot] for slot in world.silent]
    return [pod for pod in silent if unheard_seconds(world, pod) >= UNREACHABLE_SECONDS]


def unreachable_pods(world: World) -> tuple[Pod, ...]:
    """Those that run, and have not reached the operator for a minute, which hears most others. Their neighbours may hear them."""
    silent = [world.current[slot] for slot in (*world.unheard, *world.silent)]
    # After a cut between all pods and the operator some are heard again before the others.
    if not silent or 2 * sum(map(_is_back, world.heard.values())) < world.job.spec.nodes:
        return ()
    return tuple(
        pod
        for pod in silent
        if unheard_seconds(world, pod) >= (UNREACHABLE_SECONDS if pod.uid in world.agents else STARTING_SECONDS)
    )


def cut(world: World, since_seconds: float, limit_seconds: float) -> Cut | None:
    """Asked when no rank has moved for `since_seconds`. Only a silence that began at about that time explains it: a later one
    does not, and where an older one is, the way is closed to agents and not to ranks. Ranks may have worked for a while after
    they moved for the last time, a quarter of their limit mostly."""
    least = max(SILENT_SECONDS, since_seconds - max(LOST_SECONDS, limit_seconds / 4))
    return apart(world, least, since_seconds + limit_seconds)


def apart(world: World, least_seconds: float, most_seconds: float = math.inf) -> Cut | None:
    """Who has not reached whom for so long."""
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
    """For as long as all others may need for it."""
    return agent.fresh and agent.steady_seconds >= BACK_SECONDS


def _is_steady(agent: Agent | None) -> bool:
    return agent is not None and agent.fresh and agent.steady_seconds >= LOST_SECONDS


def _judged(world: World, pod: Pod) -> Lost:
    """By all neighbours that live. Where there is none, or one can not know, nobody does."""
    agent = world.heard.get(pod.slot)
    unheard = math.inf if agent is None else agent.heard_seconds_ago
    told = _told(world, pod)
    silent = [one for slot in ring(pod.slot, world.job.spec.nodes) if (one := world.current.get(slot)) is not None]
    silent = [one for one in silent if not _is_fresh(world.heard.get(one.slot))]
    if not told or any(min(_told(world, one), default=math.inf) < LOST_SECONDS for one in silent):
        return Lost(pod, 0.0)  # a neighbour lives, as others hear, and has not told the operator yet
    return Lost(pod, min(unheard, _runs_seconds(world, pod), *told))


def _told(world: World, pod: Pod) -> list[float]:
    """For how long it has been silent, as those of its neighbours say that the operator hears."""
    beside = (world.heard.get(slot) for slot in ring(pod.slot, world.job.spec.nodes))
    agent = world.heard.get(pod.slot)
    unheard = world.hub_started_seconds_ago if agent is None else agent.heard_seconds_ago
    return [_silence(one, pod, unheard + EARLIER_SECONDS) for one in beside if one is not None and one.fresh]


def _silence(neighbour: Agent, pod: Pod, most: float) -> float:
    """As the neighbour says. It can not know when it was never told where to find the pod, nor shortly after it was cut off
    itself, nor where it has not reached the pod for longer than `most`: the way between them is closed."""
    if not _is_steady(neighbour):
        return 0.0
    seen = (one for one in neighbour.report.peers if one.incarnation == pod.incarnation)
    return next((one.unreachable_seconds for one in seen if one.unreachable_seconds <= most), 0.0)
