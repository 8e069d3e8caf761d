"""Rules about rank pods: old ones end, missing ones are made, and what the slowest waits for is said. Pure."""

import math
from collections.abc import Sequence

from ciuic_api.reasons import Reason
from ciuic_api.spec.watchdog import Judgement
from ciuic_api.status.job import ExclusionReason
from ciuic_api.wire.messages import AgentState
from ciuic_operator.core.model import Action, CreatePod, DeletePod, Plan, Pod, World
from ciuic_operator.core.plan_builders import keep_state, say, starting_state, waits
from ciuic_operator.core.status import changed
from ciuic_operator.diagnosis.faults import CONFIG_REASONS, IMAGE_REASONS, Fault
from ciuic_operator.diagnosis.heartbeats import STARTING_SECONDS, UNREACHABLE_SECONDS, unheard_seconds, unreachable_pods
from ciuic_operator.planner.checkpoints.flush import (
    is_lost_with,
    is_ruined,
    saved_first,
    store_is_behind,
    to_leave,
    waited_seconds,
)
from ciuic_operator.pods.builder import pod_template_hash

from .node_exclusion import exclude_node, fits_nowhere, last_choice, leaves_node, left_within

REFUSED_SECONDS = 120.0
"""The longest pause before a pod is made in place of one that a node did not take."""
TRIED_SECONDS = 6.0
"""Out of each such pause, where nobody knows how old the pod is: more than there are between two looks at it."""
RESTARTED_SECONDS = 2.0
"""Within them a kubelet starts a container again, if it does so at once."""
FORGOTTEN_SECONDS = 600.0
"""After a container has run for so long, the kubelet has forgotten how often it ended before."""
SLOTS_NAMED = 8


def old_pods(world: World) -> Plan | None:
    """Pods of a deleted job of this name hold their names, and perhaps the run: they end first."""
    if not world.foreign_pods:
        return None
    status = world.job.status
    names = ", ".join(sorted(world.foreign_pods)[:4])
    message = f"waiting for {len(world.foreign_pods)} pods of a deleted job of this name to end: {names}"
    return say(world, status, starting_state(status), Reason.WAITING_FOR_OLD_PODS, message, recheck_after=1.0)


def surplus_pods(world: World) -> Plan | None:
    """Two living pods of one slot, as a repeated creation could make them: the older number goes."""
    living = world.current
    if len(world.living) == len(living) + len(world.spares):
        return None
    extra = [pod for pod in world.living if pod.slot in living and pod.uid != living[pod.slot].uid]
    actions = tuple(DeletePod(name=pod.name, uid=pod.uid, why="its slot has a newer pod") for pod in extra)
    return keep_state(world, actions=actions)


def pods_elsewhere(world: World) -> Plan | None:
    """An attempt that starts anyway needs agents that can be told so: pods of another installation are replaced."""
    status = world.job.status
    if not world.elsewhere:
        return None
    actions = tuple(
        DeletePod(name=pod.name, uid=pod.uid, why="its agent looks for another installation of the operator")
        for pod in world.elsewhere
    )
    message = f"replacing {len(actions)} pods that look for another installation of the operator"
    return say(world, status, starting_state(status), Reason.CREATING_PODS, message, actions=actions, recheck_after=1.0)


def avoided_pods(world: World) -> Plan | None:
    """A node that somebody wants to keep off keeps its pod until ranks are started anew anyhow. A pod that has found no
    node yet is made anew for the nodes that are to be avoided now."""
    avoid, status = world.job.keeps_off, world.job.status
    stuck = [pod for pod in world.current.values() if fits_nowhere(world, pod)]
    if stuck:
        failed = ", ".join(one.node for one in status.excluded_nodes if not one.terminating)
        message = f"no other node takes pod {stuck[0].name}: {failed} is used again, in spite of the failures there"
        status = last_choice(status)
        return say(world, status, starting_state(status), Reason.CREATING_PODS, message, urgent=True, recheck_after=0.0)
    wrong = to_leave(world) + [pod for pod in world.current.values() if pod.node is None and pod.avoids != avoid]
    if wrong and is_lost_with(world, wrong):
        if (waits := saved_first(world, wrong)) is not None:
            return waits
        # What they hold can not be saved: ranks start in them once more, where they can.
        wrong = [pod for pod in wrong if pod.node is None or is_ruined(world, pod)]
    if not wrong:
        return None
    why = f"nodes to be avoided: {', '.join(avoid) or 'none any more'}"
    actions = tuple(DeletePod(name=pod.name, uid=pod.uid, why=why) for pod in wrong)
    message = f"replacing {len(wrong)} {'pod' if len(wrong) == 1 else 'pods'}; {why}"
    return say(world, status, starting_state(status), Reason.CREATING_PODS, message, actions=actions, recheck_after=1.0)


def missing_pods(world: World) -> Plan | None:
    """Every slot without a living pod gets one under a new number, all at once; of the dead, one per slot is kept."""
    job, status = world.job, world.job.status
    gone = [slot for slot in range(job.spec.nodes) if slot not in world.current]
    if not gone:
        return None
    missing = [slot for slot in gone if not _was_just_refused(world, slot)]
    if not missing:
        pod = world.newest[gone[0]]
        why = f"{pod.status_reason or 'no reason given'}: {pod.status_message}"
        message = f"node {pod.node} did not take pod {pod.name} ({why})"
        if waited_seconds(world) >= UNREACHABLE_SECONDS and not _is_node_blamed(world):
            return _elsewhere(world, pod, Reason.POD_FAILED, message)
        return waits(world, Reason.POD_FAILED, f"{message}; it is tried again")
    # After a refusal, one pod tests whether the API server accepts pods again.
    to_create = missing[:1] if world.refused else missing
    first = status.next_incarnation
    actions: list[Action] = [CreatePod(slot=slot, incarnation=first + index) for index, slot in enumerate(to_create)]
    actions += [DeletePod(name=pod.name, uid=pod.uid, why="it has ended") for pod in outdated(world)]
    status = changed(
        status,
        next_incarnation=first + len(to_create),
        image=job.spec.image,
        pod_template_hash=status.pod_template_hash or pod_template_hash(job),
    )
    many = f"pods of slots {_listed(missing)}" if len(missing) > 1 else f"the pod of slot {missing[0]}"
    reason, message = Reason.CREATING_PODS, f"creating {many}"
    if world.refused:
        reason, message = Reason.POD_CONFIG_ERROR, f"{many} can not be created: {world.refused}"
    return say(
        world,
        status,
        starting_state(status),
        reason,
        message,
        actions=tuple(actions),
        urgent=True,
        warning=bool(world.refused),
        recheck_after=1.0,
    )


def _listed(slots: Sequence[int]) -> str:
    if len(slots) > 2 and slots[-1] - slots[0] == len(slots) - 1:
        return f"{slots[0]} to {slots[-1]}"
    more = f" and {len(slots) - SLOTS_NAMED} others" if len(slots) > SLOTS_NAMED else ""
    return ", ".join(map(str, slots[:SLOTS_NAMED])) + more


def _was_just_refused(world: World, slot: int) -> bool:
    """By the kubelet of its node, which the scheduler does not learn of: it may choose the same again. Pauses grow with the
    time that ranks have waited."""
    pod = world.newest.get(slot)
    if pod is None or pod.phase != "Failed" or pod.deleting or pod.exit_message:
        return False
    age = age_seconds(world, pod)
    if age < 0:  # the operator's clock is behind that of the API server
        return world.now.timestamp() % REFUSED_SECONDS >= TRIED_SECONDS
    return age < min(REFUSED_SECONDS, waited_seconds(world) / 2)


def age_seconds(world: World, pod: Pod) -> float:
    return (world.now - pod.created_at).total_seconds() if pod.created_at is not None else math.inf


def outdated(world: World) -> list[Pod]:
    """Of the dead, all but the newest of each slot, which is kept for its log unless a sidecar still holds its devices."""
    dead = sorted(
        (p for p in world.pods if p.phase in ("Failed", "Succeeded") and not p.deleting), key=lambda p: -p.incarnation
    )
    seen: set[int] = set()
    old = [pod for pod in world.pods if pod.done and pod.phase == "Running" and not pod.deleting]
    for pod in dead:
        if pod.slot in seen:
            old.append(pod)
        seen.add(pod.slot)
    return old


def waiting_pods(world: World) -> Plan | None:
    """Some agent is not here yet: say what the slowest pod waits for."""
    pods, agents = world.current, world.heard
    silent = [pod for slot, pod in pods.items() if slot not in agents or not agents[slot].connected]
    if not silent:
        return None
    status = world.job.status
    reason, message = min(
        (what_it_waits_for(world, pod) for pod in silent),
        key=lambda found: ORDER.index(found[0]),
    )
    message = f"{len(pods) - len(silent)}/{len(pods)} pods are ready; {message}"
    if (pod := _given_up(world)) is not None:
        return _replaced(world, pod)
    if (pod := next((pod for pod in silent if _is_paused(world, pod)), None)) is not None:
        return _not_paused_for(world, pod)
    if (stuck := next((pod for pod in silent if _is_held_up_by_its_node(world, pod)), None)) is not None:
        return _elsewhere(world, stuck, reason, message)
    soon = any(pod.exit_code is not None for pod in silent)
    return say(
        world,
        status,
        starting_state(status),
        reason,
        message,
        warning=reason in SOMEBODY_ACTS,
        recheck_after=1.0 if soon else 5.0,
    )


def _is_paused(world: World, pod: Pod) -> bool:
    """The kubelet starts a container again at once, after another ten minutes too, but else after 10 s, and later after up to five
    minutes; that it waits it says late. Where ranks were let go, one in a new pod starts at once, and each time counts as a
    restart. An agent that ends before that would do so there, too."""
    agent = world.agents.get(pod.uid)
    if agent is None or agent.report.state is AgentState.QUIESCED or pod.running_since is not None:
        return False
    again = pod.exit_code is not None and pod.restarts > 0 and pod.ran_seconds < FORGOTTEN_SECONDS
    waits = again and agent.heard_seconds_ago >= RESTARTED_SECONDS
    return (waits or pod.waiting_reason == "CrashLoopBackOff") and not is_lost_with(world, [pod])


def _not_paused_for(world: World, pod: Pod) -> Plan:
    status, why = world.job.status, "Kubernetes pauses before it starts the agent again"
    actions = (DeletePod(name=pod.name, uid=pod.uid, why=why),)
    message = f"replacing pod {pod.name}: {why}, which ended: {pod.exit_message}"
    return say(world, status, starting_state(status), Reason.CREATING_PODS, message, actions=actions, recheck_after=1.0)


def _is_held_up_by_its_node(world: World, pod: Pod) -> bool:
    """The others, which are made alike, run."""
    has_run = pod.running_since is not None or pod.restarts or pod.exit_message
    if has_run or pod.node is None or _is_node_blamed(world):
        return False
    if age_seconds(world, pod) < STARTING_SECONDS or 2 * len(world.heard) < world.job.spec.nodes:
        return False
    return what_it_waits_for(world, pod)[0] in (Reason.IMAGE_UNAVAILABLE, Reason.POD_CONFIG_ERROR)


def _is_node_blamed(world: World) -> bool:
    """Since the ranks are to start, for a pod that did not: the next time it may be no node's fault."""
    return bool(left_within(world, waited_seconds(world), ExclusionReason.POD_NOT_STARTED))


def _elsewhere(world: World, pod: Pod, reason: Reason, message: str) -> Plan:
    """The next pass makes it anew. Other pods of the job may be well on that node."""
    status = exclude_node(
        world,
        world.job.status,
        pod.node or "",
        ExclusionReason.POD_NOT_STARTED,
        "a pod did not start there",
        required=False,
    )
    message = f"{message}; it is tried on another node, if there is one"
    actions = (DeletePod(name=pod.name, uid=pod.uid, why="it does not start on its node"),)
    return say(world, status, starting_state(status), reason, message, actions=actions, warning=True, recheck_after=1.0)


def _given_up(world: World) -> Pod | None:
    """A pod that is not heard is waited for at first: its copies in memory go with it."""
    if not world.job.ends_living_ranks(Judgement.LOST_POD):
        return None
    patience = STARTING_SECONDS if store_is_behind(world) else UNREACHABLE_SECONDS
    waited = waited_seconds(world)
    return next((pod for pod in unreachable_pods(world) if min(waited, unheard_seconds(world, pod)) >= patience), None)


def _replaced(world: World, pod: Pod) -> Plan:
    why = "the operator does not hear its agent"
    fault = Fault(reason=Reason.POD_LOST, slot=pod.slot, node=pod.node, message=why, fingerprint=str(Reason.POD_LOST))
    heard_before = pod.uid in world.agents  # else the node may be no better than one with failures
    status = world.job.status if heard_before else last_choice(world.job.status)
    status, _, note = leaves_node(world, status, fault)
    return say(
        world,
        status,
        starting_state(status),
        Reason.AGENT_UNREACHABLE,
        f"{what_it_waits_for(world, pod)[1]}; it is replaced{note}",
        actions=(DeletePod(name=pod.name, uid=pod.uid, why=why),),
        urgent=True,
        warning=True,
        recheck_after=1.0,
    )


SOMEBODY_ACTS = (
    Reason.IMAGE_UNAVAILABLE,
    Reason.POD_CONFIG_ERROR,
    Reason.UNSCHEDULABLE,
    Reason.POD_FAILED,
    Reason.AGENT_UNREACHABLE,
)
ORDER = (*SOMEBODY_ACTS, Reason.WAITING_FOR_PODS, Reason.WAITING_FOR_AGENTS)


def what_it_waits_for(world: World, pod: Pod) -> tuple[Reason, str]:
    """Of a pod whose agent has not connected."""
    checkpoint, avoided, held_up = world.job.spec.checkpoint, world.job.keeps_off, world.held_up.get(pod.uid, "")
    secret = checkpoint.secret_name if checkpoint is not None else None
    if pod.waiting_reason in IMAGE_REASONS:
        return Reason.IMAGE_UNAVAILABLE, f"the image of pod {pod.name} can not be pulled: {pod.waiting_message}"
    if pod.waiting_reason in CONFIG_REASONS:
        message = f"pod {pod.name} can not be started: {pod.waiting_message}"
        if secret is not None and pod.waiting_message == f'secret "{secret}" not found':
            message += "; checkpoint.secretName names it: create it, and the pod starts"
        return Reason.POD_CONFIG_ERROR, message
    if held_up:
        return Reason.POD_CONFIG_ERROR, f"pod {pod.name} can not be started: {held_up}"
    if pod.unschedulable:
        beside = f"; it keeps off {', '.join(avoided)}" if avoided else ""
        return Reason.UNSCHEDULABLE, f"pod {pod.name} fits on no node: {pod.unschedulable}{beside}"
    if pod.waiting_reason == "CrashLoopBackOff" or pod.restarts > 1:
        return Reason.POD_FAILED, f"the agent in pod {pod.name} ends again and again: {pod.exit_message}"
    if unheard_seconds(world, pod) >= UNREACHABLE_SECONDS:
        message = (
            f"pod {pod.name} runs on node {pod.node}, and the operator has not heard its agent for more than a minute"
        )
        return Reason.AGENT_UNREACHABLE, message
    if pod.phase == "Running":
        return Reason.WAITING_FOR_AGENTS, f"the agent in pod {pod.name} has not connected yet"
    return Reason.WAITING_FOR_PODS, f"pod {pod.name} is {pod.waiting_reason or 'being scheduled'}"
