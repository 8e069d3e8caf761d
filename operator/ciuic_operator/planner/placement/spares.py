"""Spares: warm pods that wait for a slot. Which of them takes that of a lost pod, and how many there are. Pure.

A spare has pulled the image, imported what ranks import and passed its checks; it holds its node or devices all the
while. `plan` adds to what it decided what keeps their number.
"""

from dataclasses import replace

from ciuic_api.conditions import ConditionKind
from ciuic_api.names import SPARE
from ciuic_api.reasons import Reason
from ciuic_api.status.job import INACTIVE_STATES, JobStatus
from ciuic_operator.core.model import Action, CreatePod, DeletePod, GiveSlot, Plan, Pod, World
from ciuic_operator.core.plan_builders import Notice, say, starting_state
from ciuic_operator.core.status import changed, held
from ciuic_operator.diagnosis.faults import unusable

from .pods import SOMEBODY_ACTS, age_seconds, outdated, what_it_waits_for

AGAIN_SECONDS = 60.0
"""A spare that ended sooner after it was made is not followed by another at once."""
SCALING_SECONDS = 60.0
"""An autoscaler brings a node for a pod that fits on none. Sooner nobody is told of that."""


def takes_over(world: World) -> Plan | None:
    """Nobody waits for a node, an image or imports where a spare has all that. Slots that are left get new pods."""
    status, current = world.job.status, world.current
    missing = [slot for slot in range(world.job.spec.nodes) if slot not in current]
    # A spare may have got the very node that the pod of a slot waits for. That pod is then one too many.
    homeless = [slot for slot, pod in current.items() if pod.node is None]
    pairs = zip((*missing, *homeless), _usable(world), strict=False)
    given = [(slot, pod) for slot, pod in pairs if slot in missing or pod.node is not None]
    if not given:
        return None
    first = status.next_incarnation
    actions = tuple(
        GiveSlot(name=pod.name, uid=pod.uid, slot=slot, incarnation=first + index)
        for index, (slot, pod) in enumerate(given)
    )
    status = changed(status, next_incarnation=first + len(given))
    message = "; ".join(f"spare pod {pod.name} takes slot {slot}" for slot, pod in given[:4])
    return say(
        world,
        status,
        starting_state(status),
        Reason.SPARE_PROMOTED,
        message,
        actions=actions,
        urgent=True,
        recheck_after=0.0,
    )


def kept(world: World, decided: Plan) -> Plan:
    """As many as are wanted, once every slot has what it needs: a spare must not take the node of a rank."""
    status, wanted = decided.status, world.job.watching.spares
    if not (wanted or world.spares or status.spares):
        return decided
    over = status.state in INACTIVE_STATES
    ready = f"{sum(_is_ready(world, pod) for pod in world.spares)}/{wanted}" if wanted and not over else None
    status = changed(status, spares=ready)
    if over or not status.ranks_started:
        return replace(decided, status=status)
    good = [pod for pod in world.spares if not _is_useless(world, pod)]
    go = [pod for pod in world.spares if pod not in good[:wanted]]
    actions: list[Action] = [DeletePod(name=pod.name, uid=pod.uid, why="no such spare is wanted") for pod in go]
    missing = 0 if world.refused or _ended_early(world) else max(0, wanted - len(good))
    if missing:
        first = status.next_incarnation
        actions += [CreatePod(slot=SPARE, incarnation=first + index) for index in range(missing)]
        actions += [DeletePod(name=pod.name, uid=pod.uid, why="it has ended") for pod in outdated(world)]
        status = changed(status, next_incarnation=first + missing)
    return replace(decided, status=status, actions=(*decided.actions, *actions))


def trouble(world: World, status: JobStatus) -> Notice:
    """Report the first problem with a spare that needs an administrator. `status` is the one about to be persisted."""
    if status.state in INACTIVE_STATES:
        return Notice()
    if len(world.spares) < world.job.watching.spares and world.refused:
        return Notice(f"a spare pod can not be created: {world.refused}")
    pod = next((pod for pod in world.spares if _trouble(world, pod)), None)
    if pod is None:
        return Notice()
    message = f"of the spares, {_trouble(world, pod)}"
    if not pod.unschedulable:
        return Notice(message)
    # The scheduler's message contains node counts. Keeping the first one avoids an event for each change.
    findings = (f"{pod.name}/{Reason.UNSCHEDULABLE}",)
    reported = held(status, ConditionKind.SPARE_NOT_READY)
    if reported is not None and reported.findings == findings:
        message = reported.message
    return Notice(message, findings=findings)


def _trouble(world: World, pod: Pod) -> str:
    agent = world.agents.get(pod.uid)
    if agent is None:
        reason, message = what_it_waits_for(world, pod)
        scales = reason is Reason.UNSCHEDULABLE and age_seconds(world, pod) < SCALING_SECONDS
        return message if reason in SOMEBODY_ACTS and not scales else ""
    why = unusable(agent.report)
    return f"pod {pod.name} can not be used: {why}" if why else ""


def _usable(world: World) -> list[Pod]:
    """The readiest first. One that has found no node yet is as good as a new pod, and would compete with it."""

    def serves(pod: Pod) -> bool:
        agent, node = world.agents.get(pod.uid), world.nodes.get(pod.node or "")
        silent = agent is not None and not agent.fresh
        lost = silent or (node is not None and node.unreachable) or _is_useless(world, pod)
        return not lost and (pod.node is None or not _trouble(world, pod))

    found = [pod for pod in world.spares if serves(pod)]
    return sorted(found, key=lambda pod: (not _is_ready(world, pod), pod.phase != "Running", pod.node is None))


def _is_ready(world: World, pod: Pod) -> bool:
    agent = world.agents.get(pod.uid)
    return agent is not None and agent.connected and agent.report.preflight is not None and not _trouble(world, pod)


def _is_useless(world: World, pod: Pod) -> bool:
    """It sits where no rank is to run or soon can, or its agent looks for another installation of the operator."""
    node = world.nodes.get(pod.node or "")
    leaves = pod.node in world.job.keeps_off or (node is not None and bool(node.leaving))
    return leaves or (pod.hub != world.hub and pod.uid not in world.agents)


def _ended_early(world: World) -> bool:
    return any(pod.slot == SPARE and not pod.alive and age_seconds(world, pod) < AGAIN_SECONDS for pod in world.pods)
