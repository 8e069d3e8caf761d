"""Drains pods: a terminating pod's grace period is used for a final checkpoint, and then the job restarts.

A drain begins when a pod terminates gracefully, whoever deleted it. The operator begins one itself to move a pod off a
terminating or excluded node. All ranks are then asked to stop. Their exit codes mean neither success nor failure,
because a script may exit with any code on SIGTERM, so the restart is attributed to the pod in the stop record. See
docs/design/recovery.md.
"""

from dataclasses import replace

from ciuic.protocol.phases import Phase
from ciuic.protocol.records import STOPPED_EXIT_CODE
from ciuic_api.reasons import Reason
from ciuic_api.status.job import State
from ciuic_api.status.waits import DrainedPod, StopCause, WaitKind
from ciuic_api.wire.messages import AgentState
from ciuic_operator.model.plan import DeletePod, Plan, build_problem, make_plan, make_wait_plan
from ciuic_operator.model.status import seconds_since
from ciuic_operator.model.world import Pod, World
from ciuic_operator.planner.checkpoints.snapshots import (
    find_unsaved_snapshot,
    startup_wait_seconds,
)
from ciuic_operator.planner.placement.flagged_nodes import should_leave_now
from ciuic_operator.planner.placement.pods import name_pods
from ciuic_operator.planner.placement.spares import (
    count_expected_spares,
    get_termination,
    has_time_to_prepare,
    list_planned_moves,
    list_warm_spares,
    must_leave_first,
)
from ciuic_operator.planner.stop import (
    STARTUP_PHASES,
    StopResult,
    assess_checkpoint,
    get_step_seconds,
    list_attempt_pods,
    may_have_ranks,
    rank_grace_seconds,
    wait_for_checkpoint,
)
from ciuic_operator.watchdog.faults import Fault, classify_pod_fault, find_faults, received_sigterm

from .failure_policy import restart_or_fail

GRACEFUL_REASONS = frozenset({Reason.POD_DELETED, Reason.POD_EVICTED, Reason.RESOURCES_EXCEEDED})


def drain_pods(world: World) -> Plan | None:
    """Stop all ranks when a pod terminates, and end the attempt once their checkpoint is saved or impossible."""
    status = world.job.status
    recorded = status.stop.pod if status.stop is not None else None
    pod = recorded or _find_drained_pod(world)
    if pod is None:
        return None
    assessment = assess_checkpoint(world, StopCause.DRAIN)
    if assessment.outcome is StopResult.PENDING:
        return wait_for_checkpoint(world, assessment, pod.describe(with_remedy=False), pod=pod)
    if recorded is None:
        return None  # There was never anything to wait for, so this is an ordinary failure.
    # Training has stopped for the whole drain, so the recovery time includes the final checkpoint.
    drain_seconds = max(0.0, seconds_since(assessment.stop.since, world.now))
    return restart_or_fail(world, status, replace(_build_fault(world, recorded), seconds_ago=drain_seconds))


def _find_drained_pod(world: World) -> DrainedPod | None:
    """Return a pod that is terminating gracefully. Lost and force-deleted pods are replaced without a drain."""
    if len(world.current_pods) == world.job.nodes and not any(report.terminating for report in world.reports.values()):
        return None
    fault = _find_graceful_termination(world)
    if fault is None or fault.slot is None:
        return None
    return DrainedPod(**dict(build_problem(world, fault.reason, fault.to_notice())), incarnation=fault.incarnation)


def _find_graceful_termination(world: World) -> Fault | None:
    for pod in list_attempt_pods(world):
        is_leaving = not pod.active or received_sigterm(world, pod)
        if is_leaving and pod.deletion_grace_seconds != 0 and pod.slot in world.working_slots:
            fault = classify_pod_fault(world, pod.slot, pod)
            if fault.reason in GRACEFUL_REASONS:
                return fault
    if _have_stopped_together(world) and (faults := find_faults(world)):
        return faults[0]  # The pod terminated while the operator was away.
    return None


def _have_stopped_together(world: World) -> bool:
    have_stopped = bool(world.ranks) and all(rank.exit_code == STOPPED_EXIT_CODE for rank in world.ranks)
    return have_stopped and world.job.capabilities.has_managed_loop


def _build_fault(world: World, drained: DrainedPod) -> Fault:
    """Return the cause of a drain. The kubelet explains an eviction only after the pod has failed."""
    if drained.slot is not None and drained.slot in world.newest_pods:
        pod = world.newest_pods[drained.slot]
        if pod.incarnation == drained.incarnation and pod.status_reason:
            return classify_pod_fault(world, pod.slot, pod)
    return Fault(
        reason=Reason.parse(drained.reason),
        cause=drained.cause,
        remedy=drained.remedy,
        pod=drained.pod,
        slot=drained.slot,
        node=drained.node,
        incarnation=drained.incarnation,
    )


def wait_for_terminating_ranks(world: World) -> Plan | None:
    """Delay a new attempt while a replaced pod still reports running ranks, which may be writing to a shared volume."""
    if world.job.capabilities.has_managed_loop:
        return None  # Such ranks write only to the memory tier.
    # The agent kills its ranks after the grace period.
    remaining_seconds = 2 * rank_grace_seconds(world) - abs(startup_wait_seconds(world))
    for pod in world.pods:
        is_connected = pod.uid in world.agents and world.agents[pod.uid].fresh
        if pod.deleting and is_connected and remaining_seconds >= 0 and may_have_ranks(world, pod):
            message = f"Waiting for the old ranks in terminating pod {pod.name} to exit."
            return make_wait_plan(world, WaitKind.TERMINATION, Reason.PREPARING_PODS, message, recheck_after=1.0)
    return None


# Planned moves


def move_pods(world: World) -> Plan | None:
    """Gracefully delete the pods that must leave their nodes, as soon as their replacements are ready.

    A terminating node may shut down without evicting its pods, so they leave earlier if there is no capacity or time.
    """
    status = world.job.status
    pods = list_planned_moves(world)
    if not pods:
        return None
    if find_unsaved_snapshot(world) is not None and _is_starting(world):
        return None  # The ranks must restore the snapshot before they can write a final checkpoint.
    has_spares = len(list_warm_spares(world)) >= len(pods)
    may_leave = has_spares or must_leave_first(world, pods) or should_leave_now(world, pods)
    if not may_leave or not can_save_checkpoint(world):
        pods = [pod for pod in pods if get_termination(world, pod)]
        if not pods or _should_wait_for_replacements(world, pods):
            return None
    message = (
        f"Node {pods[0].node} {_describe_node(world, pods[0])}. Draining {name_pods(pods)} with a final checkpoint."
    )
    actions = tuple(
        DeletePod(name=pod.name, uid=pod.uid, message=f"its node {_describe_node(world, pod)}") for pod in pods
    )
    return make_plan(world, status, status.state, Reason.DRAINING, message, actions=actions, urgent=True)


def _describe_node(world: World, pod: Pod) -> str:
    node = world.get_node(pod)
    if node is not None and node.termination is not None:
        return f"is about to be terminated ({node.termination.describe()})"
    if node is not None and node.fault_signal is not None:
        return f"is flagged ({node.fault_signal.describe()})"
    return "is excluded"


def _should_wait_for_replacements(world: World, pods: list[Pod]) -> bool:
    """Return whether pods on terminating nodes should keep training, because their replacements may be ready in
    time."""
    return (
        world.job.status.state is State.RUNNING
        and len(list_warm_spares(world)) < len(pods) <= count_expected_spares(world)
        and all(has_time_to_prepare(world, pod) for pod in pods)
    )


def can_save_checkpoint(world: World) -> bool:
    """Return whether the job is known to be training and uploading normally, so that a drain should lose nothing."""
    status = world.job.status
    if status.state is not State.RUNNING or status.diagnostics_request_time is not None:
        return False
    if world.stale_agents or world.unreported_pods or world.has_halted_rank:
        return False
    grace = rank_grace_seconds(world)
    if get_step_seconds(world) > grace or any(rank.phase is Phase.EVAL for rank in world.ranks):
        return False
    if any(rank.stalled_seconds > grace and rank.phase is not Phase.SCRIPT for rank in world.ranks):
        return False
    return not any(report.upload.failing_seconds for report in world.reports.values())


def _is_starting(world: World) -> bool:
    """Return whether any rank may still be initializing, restoring or compiling."""
    reports = world.reports.values()
    return (
        world.reconnecting
        or any(report.state in (AgentState.QUIESCED, AgentState.RESTORING) for report in reports)
        or any(rank.phase in (*STARTUP_PHASES, Phase.COMPILE) for report in reports for rank in report.ranks)
    )
