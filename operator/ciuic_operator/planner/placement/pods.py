"""Planner rules that create missing pods, replace unusable ones and explain why a pod is not ready."""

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
from ciuic_operator.planner.messages import format_count, join_sentences
from ciuic_operator.pods.builder import pod_template_hash

from .node_exclusion import exclude_node, fits_nowhere, last_choice, leaves_node, left_within

REFUSED_SECONDS = 120.0
"""This is the maximum backoff before recreating a pod that the kubelet rejected."""
TRIED_SECONDS = 6.0
"""If clock skew hides a rejected pod's age, it is retried during this part of each backoff period. The value must exceed the
reconcile interval."""
RESTARTED_SECONDS = 2.0
"""The kubelet restarts a container within this time unless it is applying crash-loop backoff."""
FORGOTTEN_SECONDS = 600.0
"""The kubelet resets its crash-loop backoff after a container has run for this long."""
SLOTS_NAMED = 8


def old_pods(world: World) -> Plan | None:
    """Wait for the pods of a deleted job with the same name to terminate. They may still be writing checkpoints."""
    if not world.foreign_pods:
        return None
    status = world.job.status
    names = ", ".join(sorted(world.foreign_pods)[:4])
    count = format_count(len(world.foreign_pods), "pod")
    message = f"Waiting for {count} of a deleted job with the same name to terminate: {names}."
    return say(world, status, starting_state(status), Reason.WAITING_FOR_OLD_PODS, message, recheck_after=1.0)


def surplus_pods(world: World) -> Plan | None:
    """Delete the older pod if a slot has two active pods, which can happen when pod creation is retried."""
    living = world.current
    if len(world.living) == len(living) + len(world.spares):
        return None
    extra = [pod for pod in world.living if pod.slot in living and pod.uid != living[pod.slot].uid]
    actions = tuple(DeletePod(name=pod.name, uid=pod.uid, why="its slot has a newer pod") for pod in extra)
    return keep_state(world, actions=actions)


def pods_elsewhere(world: World) -> Plan | None:
    """Before an attempt starts, replace the pods whose agents connect to another installation of the operator."""
    status = world.job.status
    if not world.elsewhere:
        return None
    actions = tuple(
        DeletePod(name=pod.name, uid=pod.uid, why="it is bound to another installation of the operator")
        for pod in world.elsewhere
    )
    message = f"Replacing {format_count(len(actions), 'pod')} bound to another installation of the operator."
    return say(world, status, starting_state(status), Reason.CREATING_PODS, message, actions=actions, recheck_after=1.0)


def avoided_pods(world: World) -> Plan | None:
    """Before an attempt starts, replace pods on excluded nodes and unscheduled pods whose node exclusions are outdated."""
    avoid, status = world.job.keeps_off, world.job.status
    stuck = [pod for pod in world.current.values() if fits_nowhere(world, pod)]
    if stuck:
        failed = ", ".join(one.node for one in status.excluded_nodes if not one.terminating)
        message = f"Pod {stuck[0].name} cannot be scheduled on any other node. Allowing {failed} again despite earlier failures."
        status = last_choice(status)
        return say(world, status, starting_state(status), Reason.CREATING_PODS, message, urgent=True, recheck_after=0.0)
    wrong = to_leave(world) + [pod for pod in world.current.values() if pod.node is None and pod.avoids != avoid]
    if wrong and is_lost_with(world, wrong):
        if (waits := saved_first(world, wrong)) is not None:
            return waits
        # The snapshot cannot be uploaded, so pods that can still run ranks are kept for one more attempt.
        wrong = [pod for pod in wrong if pod.node is None or is_ruined(world, pod)]
    if not wrong:
        return None
    why = f"excluded nodes: {', '.join(avoid) or 'none'}"
    actions = tuple(DeletePod(name=pod.name, uid=pod.uid, why=why) for pod in wrong)
    message = f"Replacing {format_count(len(wrong), 'pod')} to apply the current node exclusions ({why})."
    return say(world, status, starting_state(status), Reason.CREATING_PODS, message, actions=actions, recheck_after=1.0)


def missing_pods(world: World) -> Plan | None:
    """Create a pod for every slot that has no active one, and clean up old terminated pods."""
    job, status = world.job, world.job.status
    gone = [slot for slot in range(job.spec.nodes) if slot not in world.current]
    if not gone:
        return None
    missing = [slot for slot in gone if not _was_just_refused(world, slot)]
    if not missing:
        pod = world.newest[gone[0]]
        why = f"{pod.status_reason or 'no reason given'}: {pod.status_message}"
        message = f"Node {pod.node} rejected pod {pod.name} ({why})."
        if waited_seconds(world) >= UNREACHABLE_SECONDS and not _is_node_blamed(world):
            return _elsewhere(world, pod, Reason.POD_FAILED, message)
        return waits(world, Reason.POD_FAILED, f"{message} Retrying with backoff.")
    # After a refusal, one pod tests whether the API server accepts pods again.
    to_create = missing[:1] if world.refused else missing
    first = status.next_incarnation
    actions: list[Action] = [CreatePod(slot=slot, incarnation=first + index) for index, slot in enumerate(to_create)]
    actions += [DeletePod(name=pod.name, uid=pod.uid, why="it has terminated") for pod in outdated(world)]
    status = changed(
        status,
        next_incarnation=first + len(to_create),
        image=job.spec.image,
        pod_template_hash=status.pod_template_hash or pod_template_hash(job),
    )
    many = f"pods for slots {_listed(missing)}" if len(missing) > 1 else f"the pod for slot {missing[0]}"
    reason, message = Reason.CREATING_PODS, f"Creating {many}."
    if world.refused:
        reason, message = Reason.POD_CONFIG_ERROR, join_sentences(f"Cannot create {many}: {world.refused}")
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
    """Return whether a slot is in backoff because the kubelet rejected its last pod.

    The scheduler may pick the same node again, so the backoff grows with the time that the job has waited.
    """
    pod = world.newest.get(slot)
    if pod is None or pod.phase != "Failed" or pod.deleting or pod.exit_message:
        return False
    age = age_seconds(world, pod)
    if age < 0:  # The operator's clock is behind the API server's.
        return world.now.timestamp() % REFUSED_SECONDS >= TRIED_SECONDS
    return age < min(REFUSED_SECONDS, waited_seconds(world) / 2)


def age_seconds(world: World, pod: Pod) -> float:
    return (world.now - pod.created_at).total_seconds() if pod.created_at is not None else math.inf


def outdated(world: World) -> list[Pod]:
    """List the terminated pods to delete. Each slot keeps its newest for the logs, unless a sidecar keeps it running."""
    dead = sorted(
        (pod for pod in world.pods if pod.phase in ("Failed", "Succeeded") and not pod.deleting),
        key=lambda pod: -pod.incarnation,
    )
    seen: set[int] = set()
    old = [pod for pod in world.pods if pod.done and pod.phase == "Running" and not pod.deleting]
    for pod in dead:
        if pod.slot in seen:
            old.append(pod)
        seen.add(pod.slot)
    return old


def waiting_pods(world: World) -> Plan | None:
    """Wait for all agents to connect. Report the most serious cause of delay and replace pods that are stuck."""
    pods, agents = world.current, world.heard
    silent = [pod for slot, pod in pods.items() if slot not in agents or not agents[slot].connected]
    if not silent:
        return None
    status = world.job.status
    reason, message = min(
        (what_it_waits_for(world, pod) for pod in silent),
        key=lambda cause: ORDER.index(cause[0]),
    )
    message = join_sentences(f"{len(pods) - len(silent)}/{len(pods)} pods are ready.", message)
    unreachable = _given_up(world)
    if unreachable is not None:
        return _replaced(world, unreachable)
    for pod in silent:
        if _is_paused(world, pod):
            return _not_paused_for(world, pod)
    for pod in silent:
        if _is_held_up_by_its_node(world, pod):
            return _elsewhere(world, pod, reason, message)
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
    """Return whether a pod should be replaced to skip the kubelet's crash-loop backoff of up to five minutes.

    The kubelet reports CrashLoopBackOff late, so backoff is also inferred from the restart count. An agent that crashed before
    starting ranks is not replaced: it would crash in a new pod too, and no restart limit would end that loop.
    """
    agent = world.agents.get(pod.uid)
    if agent is None or agent.report.state is AgentState.QUIESCED or pod.running_since is not None:
        return False
    again = pod.exit_code is not None and pod.restarts > 0 and pod.ran_seconds < FORGOTTEN_SECONDS
    waits = again and agent.heard_seconds_ago >= RESTARTED_SECONDS
    return (waits or pod.waiting_reason == "CrashLoopBackOff") and not is_lost_with(world, [pod])


def _not_paused_for(world: World, pod: Pod) -> Plan:
    status, why = world.job.status, "its container is in crash-loop backoff"
    actions = (DeletePod(name=pod.name, uid=pod.uid, why=why),)
    message = join_sentences(f"Replacing pod {pod.name} because {why}. Last exit: {pod.exit_message}")
    return say(world, status, starting_state(status), Reason.CREATING_PODS, message, actions=actions, recheck_after=1.0)


def _is_held_up_by_its_node(world: World, pod: Pod) -> bool:
    """Return whether a pod's image or configuration error is probably caused by its node, since identical pods run."""
    has_run = pod.running_since is not None or pod.restarts or pod.exit_message
    if has_run or pod.node is None or _is_node_blamed(world):
        return False
    if age_seconds(world, pod) < STARTING_SECONDS or 2 * len(world.heard) < world.job.spec.nodes:
        return False
    return what_it_waits_for(world, pod)[0] in (Reason.IMAGE_UNAVAILABLE, Reason.POD_CONFIG_ERROR)


def _is_node_blamed(world: World) -> bool:
    """Return whether a node was already excluded during this startup because a pod did not start on it."""
    return bool(left_within(world, waited_seconds(world), ExclusionReason.POD_NOT_STARTED))


def _elsewhere(world: World, pod: Pod, reason: Reason, message: str) -> Plan:
    """Delete a pod that does not start and prefer another node for its replacement. Other pods on the node stay."""
    status = exclude_node(
        world,
        world.job.status,
        pod.node or "",
        ExclusionReason.POD_NOT_STARTED,
        "a pod failed to start on it",
        required=False,
    )
    message = f"{message} Retrying on another node if one is available."
    actions = (DeletePod(name=pod.name, uid=pod.uid, why="it does not start on its node"),)
    return say(world, status, starting_state(status), reason, message, actions=actions, warning=True, recheck_after=1.0)


def _given_up(world: World) -> Pod | None:
    """Find a pod that has been unreachable for long enough to replace it, even though its snapshots will be lost."""
    if not world.job.ends_living_ranks(Judgement.LOST_POD):
        return None
    patience = STARTING_SECONDS if store_is_behind(world) else UNREACHABLE_SECONDS
    waited = waited_seconds(world)
    return next((pod for pod in unreachable_pods(world) if min(waited, unheard_seconds(world, pod)) >= patience), None)


def _replaced(world: World, pod: Pod) -> Plan:
    why = "its agent is unreachable"
    fault = Fault(reason=Reason.POD_LOST, slot=pod.slot, node=pod.node, message=why, fingerprint=str(Reason.POD_LOST))
    # If the agent never connected, its node may be no better than those that were excluded earlier.
    heard_before = pod.uid in world.agents
    status = world.job.status if heard_before else last_choice(world.job.status)
    status, _, note = leaves_node(world, status, fault)
    return say(
        world,
        status,
        starting_state(status),
        Reason.AGENT_UNREACHABLE,
        join_sentences(what_it_waits_for(world, pod)[1], "Replacing the pod.", note),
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
    """Return a reason and a message fragment that explain why a pod's agent has not connected."""
    checkpoint, avoided, held_up = world.job.spec.checkpoint, world.job.keeps_off, world.held_up.get(pod.uid, "")
    secret = checkpoint.secret_name if checkpoint is not None else None
    if pod.waiting_reason in IMAGE_REASONS:
        return Reason.IMAGE_UNAVAILABLE, f"the image of pod {pod.name} cannot be pulled: {pod.waiting_message}"
    if pod.waiting_reason in CONFIG_REASONS:
        message = f"pod {pod.name} cannot start: {pod.waiting_message}"
        if secret is not None and pod.waiting_message == f'secret "{secret}" not found':
            message += ". Create the Secret named in checkpoint.secretName, and the pod will start"
        return Reason.POD_CONFIG_ERROR, message
    if held_up:
        return Reason.POD_CONFIG_ERROR, f"pod {pod.name} cannot start: {held_up}"
    if pod.unschedulable:
        exclusions = f" (excluded nodes: {', '.join(avoided)})" if avoided else ""
        return Reason.UNSCHEDULABLE, f"pod {pod.name} cannot be scheduled{exclusions}: {pod.unschedulable}"
    if pod.waiting_reason == "CrashLoopBackOff" or pod.restarts > 1:
        return Reason.POD_FAILED, f"the agent in pod {pod.name} keeps crashing: {pod.exit_message}"
    if unheard_seconds(world, pod) >= UNREACHABLE_SECONDS:
        message = (
            f"pod {pod.name} is running on node {pod.node}, but its agent has sent no heartbeat for more than a minute"
        )
        return Reason.AGENT_UNREACHABLE, message
    if pod.phase == "Running":
        return Reason.WAITING_FOR_AGENTS, f"the agent in pod {pod.name} has not connected yet"
    return Reason.WAITING_FOR_PODS, f"pod {pod.name} is {pod.waiting_reason or 'being scheduled'}"
