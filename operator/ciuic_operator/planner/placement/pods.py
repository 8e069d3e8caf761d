"""Planner rules that create missing pods, replace unusable ones and explain why a pod is not ready."""

import math
from collections.abc import Sequence
from datetime import datetime, timedelta

from ciuic_api.plurals import format_count
from ciuic_api.reasons import Reason
from ciuic_api.spec.watchdog import Detector
from ciuic_api.status.job import ExclusionReason
from ciuic_api.status.waits import StopCause, WaitKind
from ciuic_api.wire.messages import AgentState
from ciuic_operator.model.plan import (
    Action,
    CreatePod,
    Notice,
    Plan,
    delete_pods,
    keep_state,
    make_blocked_plan,
    make_plan,
    make_wait_plan,
    starting_state,
)
from ciuic_operator.model.status import join_sentences, seconds_since, update_status
from ciuic_operator.model.world import STUCK_POD_SECONDS, Pod, World
from ciuic_operator.planner.checkpoints.snapshots import (
    is_pod_unhealthy,
    is_store_stale,
    list_pods_to_move,
    startup_wait_seconds,
    would_lose_snapshot,
)
from ciuic_operator.planner.stop import (
    Assessment,
    Obstacle,
    StopResult,
    assess_checkpoint,
    wait_for_checkpoint,
)
from ciuic_operator.watchdog.faults import Fault
from ciuic_operator.watchdog.heartbeats import (
    FIRST_CONNECT_TIMEOUT_SECONDS,
    UNREACHABLE_SECONDS,
    disconnected_seconds,
    find_unreachable_pods,
)
from ciuic_operator.watchdog.pending_pods import (
    ACTION_REQUIRED_REASONS,
    REASON_PRIORITY,
    explain_pending_pod,
    find_rejection_remedy,
    is_stranded,
)

from .flagged_nodes import keep_pods_without_destination
from .node_exclusion import (
    decide_exclusion,
    exclude_node,
    is_blocked_by_exclusions,
    list_recent_exclusions,
    relax_exclusions,
)

MAX_REJECTION_BACKOFF_SECONDS = 120.0
"""This is the maximum backoff before recreating a pod that the kubelet rejected."""
RETRY_WINDOW_SECONDS = 6.0
"""If clock skew hides a rejected pod's age, it is retried during this part of each backoff period. The value must
exceed the reconcile interval."""
KUBELET_RESTART_SECONDS = 2.0
"""The kubelet restarts a container within this time unless it is applying crash-loop backoff."""
KUBELET_BACKOFF_RESET_SECONDS = 600.0
"""The kubelet resets its crash-loop backoff after a container has run for this long."""
QUOTA_UPDATE_SECONDS = 10.0
MAX_LISTED_SLOTS = 8


def wait_for_old_pods(world: World) -> Plan | None:
    """Wait for the pods of a deleted job with the same name to terminate. They may still be writing checkpoints."""
    if not world.foreign_pods:
        return None
    names = ", ".join(sorted(world.foreign_pods)[:4])
    count = format_count(len(world.foreign_pods), "pod")
    message = f"Waiting for {count} of a deleted job with the same name to terminate: {names}."
    return make_wait_plan(world, WaitKind.TERMINATION, Reason.WAITING_FOR_PODS, message, recheck_after=1.0)


def delete_duplicate_pods(world: World) -> Plan | None:
    """Delete the pods that no slot needs: the older of two after a retried creation, or those left after shrinking."""
    current = world.current_pods
    if len(world.active_pods) == len(current) + len(world.spares):
        return None
    extra = [pod for pod in world.active_pods if pod.slot in current and pod.uid != current[pod.slot].uid]
    actions = delete_pods(extra, "a newer pod has replaced it") + delete_pods(world.surplus_pods, "the job has shrunk")
    return keep_state(world, actions=actions)


def replace_mismatched_pods(world: World) -> Plan | None:
    """Before an attempt starts, replace the pods whose agents connect to another installation of the operator."""
    status = world.job.status
    if not world.other_operator_pods:
        return None
    actions = delete_pods(world.other_operator_pods, "it is bound to another installation of the operator")
    message = f"Replacing {format_count(len(actions), 'pod')} bound to another installation of the operator."
    return make_plan(world, status, starting_state(status), Reason.CREATING_PODS, message, actions=actions)


def flush_terminating_pods(world: World) -> Plan | None:
    """Delay the replacement of terminating pods while they upload a snapshot that would otherwise be lost."""
    terminating = [world.newest_pods[slot] for slot in world.terminating_agents]
    if not terminating:
        return None
    return _delay_replacement(world, assess_checkpoint(world, StopCause.REPLACEMENT, terminating), terminating)


def _delay_replacement(world: World, assessment: Assessment, pods: Sequence[Pod]) -> Plan | None:
    """Return a plan that waits for an upload before `pods` are replaced, or None if waiting cannot help."""
    if assessment.outcome is StopResult.PENDING:
        return wait_for_checkpoint(world, assessment, f"Pod {pods[0].name} is about to be replaced.")
    unhealthy = next((pod for pod in pods if is_pod_unhealthy(world, pod)), None)
    if assessment.obstacle is not Obstacle.STORE_FAILING or unhealthy is None:
        return None
    message = (
        f"Pod {unhealthy.name} is unhealthy, but it holds a shard of the newest checkpoint and uploads to the store are"
        " failing. The pod will be replaced when the upload succeeds."
    )
    return make_blocked_plan(world, Reason.WAITING_FOR_STORE, message)


def get_termination_deadline(pods: Sequence[Pod]) -> datetime | None:
    """Return when a wait for pods to terminate is overdue, if known. It ends earlier, when they all count as stuck."""
    deadlines = [pod.deletion_deadline for pod in pods if pod.deletion_deadline is not None]
    if not deadlines:
        return None
    return max(deadlines) + timedelta(seconds=2 * STUCK_POD_SECONDS)


def apply_node_exclusions(world: World) -> Plan | None:
    """Before an attempt starts, replace pods on excluded nodes and unscheduled pods whose node exclusions are
    outdated."""
    excluded = world.job.excluded_nodes
    status = world.job.status
    stuck = [pod for pod in world.current_pods.values() if is_blocked_by_exclusions(world, pod)]
    if stuck:
        failed = ", ".join(exclusion.node for exclusion in status.excluded_nodes if not exclusion.terminating)
        message = (
            f"Pod {stuck[0].name} cannot be scheduled on any other node. Allowing {failed} again as a last resort."
        )
        status = relax_exclusions(status)
        return make_plan(world, status, starting_state(status), Reason.CREATING_PODS, message, urgent=True)
    misplaced = keep_pods_without_destination(world, list_pods_to_move(world))
    misplaced += [pod for pod in world.current_pods.values() if pod.node is None and pod.excluded_nodes != excluded]
    cause = f"the nodes that the job can use have changed (excluded nodes: {', '.join(excluded) or 'none'})"
    return replace_idle_pods(world, misplaced, cause)


def replace_idle_pods(world: World, pods: Sequence[Pod], cause: str) -> Plan | None:
    """Delete pods between attempts, once that loses no checkpoint. `cause` is a clause that follows "because"."""
    if not pods:
        return None
    assessment = assess_checkpoint(world, StopCause.REPLACEMENT, pods)
    if (plan := _delay_replacement(world, assessment, pods)) is not None:
        return plan
    if assessment.outcome is StopResult.IMPOSSIBLE:  # Pods that can still run ranks are kept for one more attempt.
        pods = [pod for pod in pods if pod.node is None or is_pod_unhealthy(world, pod)]
    if not pods:
        return None
    status = world.job.status
    actions = delete_pods(pods, cause)
    message = f"Replacing {format_count(len(pods), 'pod')} because {cause}."
    return make_plan(world, status, starting_state(status), Reason.CREATING_PODS, message, actions=actions)


def create_missing_pods(world: World) -> Plan | None:
    """Create a pod for every slot that has no active one, and clean up old terminated pods."""
    job = world.job
    status = world.job.status
    empty_slots = [slot for slot in range(job.nodes) if slot not in world.current_pods]
    if not empty_slots:
        return None
    missing = [slot for slot in empty_slots if not _is_in_rejection_backoff(world, slot)]
    if not missing:
        return _report_rejected_pod(world, world.newest_pods[empty_slots[0]])
    # After a refusal, one pod tests whether the API server accepts pods again.
    to_create = missing[:1] if world.pod_rejection else missing
    first = status.next_incarnation
    actions: list[Action] = [CreatePod(slot=slot, incarnation=first + index) for index, slot in enumerate(to_create)]
    actions += delete_pods(list_obsolete_pods(world), "it has terminated")
    status = update_status(
        status,
        next_incarnation=first + len(to_create),
        image=job.spec.image,
        agent_image=job.agent_image or None,
    )
    description = _name_slots(missing)
    if not world.pod_rejection:
        state = starting_state(status)
        message = f"Creating {description}."
        return make_plan(world, status, state, Reason.CREATING_PODS, message, actions=tuple(actions), urgent=True)
    kind = WaitKind.INTERVENTION
    reason = Reason.POD_CONFIG_ERROR
    cause = join_sentences(f"Cannot create {description}: {world.pod_rejection}")
    explanation: str | Notice = Notice(cause, remedy=find_rejection_remedy(world.pod_rejection))
    if _may_quota_be_outdated(world):
        kind = WaitKind.PODS
        reason = Reason.CREATING_PODS
        explanation = f"Creating {description}."
    return make_wait_plan(
        world,
        kind,
        reason,
        explanation,
        status=status,
        actions=tuple(actions),
        urgent=True,
        recheck_after=1.0,
    )


def _report_rejected_pod(world: World, pod: Pod) -> Plan:
    """Report a pod that the kubelet has rejected. If that has gone on for a minute, try another node once."""
    cause = f"{pod.status_reason or 'no reason given'}: {pod.status_message}"
    message = f"Node {pod.node} rejected pod {pod.name} ({cause})."
    if startup_wait_seconds(world) >= UNREACHABLE_SECONDS and not has_tried_another_node(world):
        return _retry_on_another_node(world, pod, Reason.POD_FAILED, message)
    return make_blocked_plan(world, Reason.POD_FAILED, f"{message} Retrying with backoff.")


def _may_quota_be_outdated(world: World) -> bool:
    """Return whether a ResourceQuota may still be counting a pod of the previous attempt that has just been removed."""
    wait = world.job.status.wait
    if wait is None or not world.exceeds_quota or world.job.status.attempt <= 1:
        return False
    if wait.kind is WaitKind.PODS:
        return seconds_since(wait.since, world.now) < QUOTA_UPDATE_SECONDS
    return wait.kind is not WaitKind.INTERVENTION


def name_pods(pods: Sequence[Pod]) -> str:
    """Name the first pod and count the others, as in "pod demo-0-1 and 2 other pods"."""
    if len(pods) == 1:
        return f"pod {pods[0].name}"
    return f"pod {pods[0].name} and {format_count(len(pods) - 1, 'other pod')}"


def _name_slots(slots: Sequence[int]) -> str:
    if len(slots) == 1:
        return f"pod {slots[0]}"
    if len(slots) > 2 and slots[-1] - slots[0] == len(slots) - 1:
        return f"pods {slots[0]} to {slots[-1]}"
    listed = ", ".join(map(str, slots[:MAX_LISTED_SLOTS]))
    if len(slots) > MAX_LISTED_SLOTS:
        listed += f" and {len(slots) - MAX_LISTED_SLOTS} others"
    return f"pods {listed}"


def _is_in_rejection_backoff(world: World, slot: int) -> bool:
    """Return whether a slot is in backoff because the kubelet rejected its last pod.

    The scheduler may pick the same node again, so the backoff grows with the time that the job has waited.
    """
    pod = world.newest_pods.get(slot)
    if pod is None or pod.phase != "Failed" or pod.deleting or pod.exit_message:
        return False
    age = pod_age_seconds(world, pod)
    if age < 0:  # The operator's clock is behind the API server's.
        return world.now.timestamp() % MAX_REJECTION_BACKOFF_SECONDS >= RETRY_WINDOW_SECONDS
    return age < min(MAX_REJECTION_BACKOFF_SECONDS, startup_wait_seconds(world) / 2)


def pod_age_seconds(world: World, pod: Pod) -> float:
    if pod.created_at is None:
        return math.inf
    return (world.now - pod.created_at).total_seconds()


def list_obsolete_pods(world: World) -> list[Pod]:
    """List the terminated pods to delete.

    Each slot keeps its newest for the logs, unless a sidecar keeps it running.
    """
    terminated = sorted(
        (pod for pod in world.pods if pod.has_terminated and not pod.deleting),
        key=lambda pod: -pod.incarnation,
    )
    seen: set[int] = set()
    old = [pod for pod in world.pods if pod.done and pod.phase == "Running" and not pod.deleting]
    for pod in terminated:
        if pod.slot in seen:
            old.append(pod)
        seen.add(pod.slot)
    return old


def wait_for_agents(world: World) -> Plan | None:
    """Wait for all agents to connect. Report the most serious cause of delay and replace pods that are stuck."""
    pods = world.current_pods
    agents = world.slot_agents
    disconnected = [pod for slot, pod in pods.items() if slot not in agents or not agents[slot].connected]
    if not disconnected:
        return None
    worst = min(disconnected, key=lambda pod: REASON_PRIORITY.index(explain_pending_pod(world, pod).reason))
    reason, cause, remedy = explain_pending_pod(world, worst)
    message = join_sentences(cause, f"Waiting for {len(disconnected)} of {format_count(len(pods), 'pod')}.")
    if world.job.status.failed_starts:
        message += f" Restart {world.job.status.failures_without_progress} of {world.job.watchdog_config.restarts.max}."
    unreachable = _find_unreachable_pod(world)
    if unreachable is not None:
        return _replace_unreachable_pod(world, unreachable)
    for pod in disconnected:
        if _should_skip_kubelet_backoff(world, pod):
            return _replace_crashed_pod(world, pod)
    for pod in disconnected:
        if _is_blocked_by_node(world, pod):
            return _retry_on_another_node(world, pod, reason, message)
    recheck_seconds = 1.0 if any(pod.exit_code is not None for pod in disconnected) else 5.0
    kind = WaitKind.PODS if reason is Reason.WAITING_FOR_PODS else WaitKind.AGENTS
    report: str | Notice = message
    if reason in ACTION_REQUIRED_REASONS:
        kind = WaitKind.INTERVENTION
        report = Notice(message, worst.slot, remedy=remedy)
    return make_wait_plan(world, kind, reason, report, pods=disconnected, recheck_after=recheck_seconds)


def _should_skip_kubelet_backoff(world: World, pod: Pod) -> bool:
    """Return whether a pod should be replaced to skip the kubelet's crash-loop backoff of up to five minutes.

    The kubelet reports CrashLoopBackOff late, so backoff is also inferred from the restart count. An agent that crashed
    before starting ranks is not replaced: it would crash in a new pod too.
    """
    agent = world.agents.get(pod.uid)
    if agent is None or agent.report.state is AgentState.QUIESCED or pod.running_since is not None:
        return False
    crashed_again = pod.exit_code is not None and pod.restarts > 0 and pod.ran_seconds < KUBELET_BACKOFF_RESET_SECONDS
    is_restart_delayed = crashed_again and agent.heartbeat_age_seconds >= KUBELET_RESTART_SECONDS
    return (is_restart_delayed or pod.waiting_reason == "CrashLoopBackOff") and not would_lose_snapshot(world, [pod])


def _replace_crashed_pod(world: World, pod: Pod) -> Plan:
    status = world.job.status
    cause = "its container is in crash-loop backoff"
    actions = delete_pods([pod], cause)
    message = join_sentences(
        f"Replacing pod {pod.name} because {cause}. Last exit: {pod.init_error or pod.exit_message}"
    )
    return make_plan(world, status, starting_state(status), Reason.CREATING_PODS, message, actions=actions)


def _is_blocked_by_node(world: World, pod: Pod) -> bool:
    """Return whether a new pod's node keeps it from starting.

    Either the node is unavailable, or the pod has an image or configuration error although identical pods run.
    """
    has_run = pod.running_since is not None or pod.restarts or pod.exit_message
    if has_run or pod.node is None or has_tried_another_node(world):
        return False
    if is_stranded(world, pod):  # Kubernetes would evict it only after another five minutes.
        return world.job.restarts_on(Detector.LOST_POD) and not world.reconnecting
    if pod_age_seconds(world, pod) < FIRST_CONNECT_TIMEOUT_SECONDS or 2 * len(world.slot_agents) < world.job.nodes:
        return False
    reason = explain_pending_pod(world, pod).reason
    return bool(pod.init_error) or reason in (Reason.IMAGE_UNAVAILABLE, Reason.POD_CONFIG_ERROR)


def has_tried_another_node(world: World) -> bool:
    """Return whether a node was already excluded during this startup because a pod did not start on it."""
    return bool(list_recent_exclusions(world, startup_wait_seconds(world), ExclusionReason.POD_NOT_STARTED))


def _retry_on_another_node(world: World, pod: Pod, reason: Reason, message: str) -> Plan:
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
    actions = delete_pods([pod], "it does not start on its node")
    return make_plan(world, status, starting_state(status), reason, message, actions=actions)


def _find_unreachable_pod(world: World) -> Pod | None:
    """Find a pod that has been unreachable for long enough to replace it, even though its snapshots will be lost."""
    if not world.job.restarts_on(Detector.LOST_POD):
        return None
    timeout_seconds = FIRST_CONNECT_TIMEOUT_SECONDS if is_store_stale(world) else UNREACHABLE_SECONDS
    waited = startup_wait_seconds(world)
    for pod in find_unreachable_pods(world):
        if min(waited, disconnected_seconds(world, pod)) >= timeout_seconds:
            return pod
    return None


def _replace_unreachable_pod(world: World, pod: Pod) -> Plan:
    cause = "its agent is unreachable"
    fault = Fault(reason=Reason.POD_LOST, slot=pod.slot, node=pod.node, cause=cause)
    status = world.job.status
    if pod.uid not in world.agents:
        # The agent never connected, so its node may be no better than those that were excluded earlier.
        status = relax_exclusions(status)
    status, _, note = decide_exclusion(world, status, fault)
    return make_plan(
        world,
        status,
        starting_state(status),
        Reason.AGENT_UNREACHABLE,
        join_sentences(explain_pending_pod(world, pod).cause, "Replacing the pod.", note),
        actions=delete_pods([pod], cause),
        urgent=True,
    )
