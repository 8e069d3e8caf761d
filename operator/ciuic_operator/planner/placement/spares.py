"""Maintains warm spare pods and promotes them to replace lost pods.

A ready spare has pulled the image, imported the training libraries and passed preflight. It reserves its GPUs while it waits.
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
from ciuic_operator.planner.messages import join_sentences

from .pods import SOMEBODY_ACTS, age_seconds, outdated, what_it_waits_for

AGAIN_SECONDS = 60.0
"""A terminated spare is not replaced until this long after its creation, to avoid a tight loop."""
SCALING_SECONDS = 60.0
"""An unschedulable spare is reported only after this long, so that an autoscaler has time to add a node."""


def takes_over(world: World) -> Plan | None:
    """Assign spare pods to slots whose pod is missing or unscheduled."""
    status, current = world.job.status, world.current
    missing = [slot for slot in range(world.job.spec.nodes) if slot not in current]
    # A spare may occupy the node that an unscheduled pod is waiting for, so it replaces that pod too.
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
    message = " ".join(f"Promoted spare pod {pod.name} to slot {slot}." for slot, pod in given[:4])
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
    """Create or delete spares to match the spec. This waits until the ranks have started, so that ranks get nodes first."""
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
    actions: list[Action] = [
        DeletePod(name=pod.name, uid=pod.uid, why="the spare is unusable or no longer needed") for pod in go
    ]
    missing = 0 if world.refused or _ended_early(world) else max(0, wanted - len(good))
    if missing:
        first = status.next_incarnation
        actions += [CreatePod(slot=SPARE, incarnation=first + index) for index in range(missing)]
        actions += [DeletePod(name=pod.name, uid=pod.uid, why="it has terminated") for pod in outdated(world)]
        status = changed(status, next_incarnation=first + missing)
    return replace(decided, status=status, actions=(*decided.actions, *actions))


def trouble(world: World, status: JobStatus) -> Notice:
    """Report the first problem with a spare that needs an administrator. `status` is the one about to be persisted."""
    if status.state in INACTIVE_STATES:
        return Notice()
    if len(world.spares) < world.job.watching.spares and world.refused:
        return Notice(join_sentences(f"Cannot create a spare pod: {world.refused}"))
    pod = next((pod for pod in world.spares if _trouble(world, pod)), None)
    if pod is None:
        return Notice()
    message = join_sentences(f"A spare is not ready: {_trouble(world, pod)}")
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
    return f"pod {pod.name} cannot be used: {why}" if why else ""


def _usable(world: World) -> list[Pod]:
    """List the spares that can be promoted, ready ones first. An unscheduled spare is included: it is as good as a new pod."""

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
    """Return whether a spare is on an excluded or terminating node, or is bound to another operator installation."""
    node = world.nodes.get(pod.node or "")
    leaves = pod.node in world.job.keeps_off or (node is not None and bool(node.leaving))
    return leaves or (pod.hub != world.hub and pod.uid not in world.agents)


def _ended_early(world: World) -> bool:
    return any(pod.slot == SPARE and not pod.alive and age_seconds(world, pod) < AGAIN_SECONDS for pod in world.pods)
