"""Drains pods from terminating or excluded nodes and uses their grace period to write a final checkpoint.

A terminating pod signals its ranks. All ranks of the job then stop after the same step and write a checkpoint. Restarting them
immediately would lose the steps since the previous checkpoint.
"""

from ciuic.protocol.phases import Phase
from ciuic_api.plurals import format_count
from ciuic_api.reasons import Reason
from ciuic_api.status.job import State
from ciuic_api.wire.messages import STOPPED_EXIT_CODE, AgentState
from ciuic_operator.core.model import RECONNECT_SECONDS, DeletePod, Plan, Pod, World
from ciuic_operator.core.plan_builders import make_plan
from ciuic_operator.diagnosis.faults import EVICTIONS, received_sigterm
from ciuic_operator.planner.checkpoints.flush import find_unsaved_snapshot
from ciuic_operator.planner.checkpoints.handoff import is_handoff_complete
from ciuic_operator.planner.placement.moves import (
    get_termination_taint,
    has_time_to_prepare,
    list_planned_moves,
    must_leave_first,
)
from ciuic_operator.planner.placement.spares import count_expected_spares, count_warm_spares
from ciuic_operator.pods.builder import drain_timeout_seconds, grace_seconds, termination_grace_seconds

STEPS_PER_STOP = 3
"""Ranks should get the time of this many steps to agree on a stop, finish their step and take a snapshot."""
COMMIT_SECONDS = 15.0
"""Slot 0 commits a checkpoint within this time after its last shard was uploaded."""
STARTUP_PHASES = (Phase.INIT, Phase.RESTORE)
"""Ranks in these phases have no training state to save yet."""


def move_pods(world: World) -> Plan | None:
    """Gracefully delete the pods that must leave their nodes, as soon as their replacements are ready.

    A terminating node may shut down without evicting its pods, so they leave earlier if there is no capacity or time.
    """
    status, pods = world.job.status, list_planned_moves(world)
    if not pods:
        return None
    if find_unsaved_snapshot(world) is not None and _is_starting(world):
        return None  # The ranks must restore the snapshot before they can write a final checkpoint.
    has_replacements = count_warm_spares(world) >= len(pods)
    if not (has_replacements or must_leave_first(world, pods)) or not can_save_checkpoint(world):
        pods = [pod for pod in pods if get_termination_taint(world, pod)]
        if not pods or _should_wait_for_replacements(world, pods):
            return None
    others = f" and {format_count(len(pods) - 1, 'other pod')}" if len(pods) > 1 else ""
    message = f"Node {pods[0].node} {_describe_node(world, pods[0])}. Draining pod {pods[0].name}{others} with a final checkpoint."
    actions = tuple(
        DeletePod(name=pod.name, uid=pod.uid, message=f"its node {_describe_node(world, pod)}") for pod in pods
    )
    return make_plan(
        world, status, status.state, Reason.DRAINING, message, actions=actions, urgent=True, recheck_after=1.0
    )


def _describe_node(world: World, pod: Pod) -> str:
    taint = get_termination_taint(world, pod)
    return f"is about to be terminated (taint {taint})" if taint else "is excluded"


def _should_wait_for_replacements(world: World, pods: list[Pod]) -> bool:
    """Return whether pods on terminating nodes should keep training, because their replacements may be ready in time."""
    return (
        world.job.status.state is State.RUNNING
        and count_warm_spares(world) < len(pods) <= count_expected_spares(world)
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


def get_step_seconds(world: World) -> float:
    """Return the measured duration of a training step, or 0 if it is unknown. Slot 0 reports it even while terminating."""
    leader = world.newest_pods.get(0)
    agent = world.agents.get(leader.uid) if leader is not None else None
    metrics = agent.report.metrics if agent is not None else None
    return 1 / metrics.steps_per_second if metrics is not None and metrics.steps_per_second else 0.0


def rank_grace_seconds(world: World) -> int:
    """Return the time that ranks get to stop. With slow steps, ranks that save get half of the pod's grace period."""
    job, grace = world.job, grace_seconds(world.job)
    if job.capabilities.saves_on_request and STEPS_PER_STOP * get_step_seconds(world) > grace:
        return max(grace, termination_grace_seconds(job) // 2)
    return grace


def is_upload_active(world: World, pod: Pod) -> bool:
    """Return whether a pod is uploading its own part of a checkpoint, or finished so recently that a commit may follow.

    Slot 0 also waits for shards that will never arrive, so unfinished uploads alone do not justify a long wait. Failing
    uploads count only in a terminating pod, which gets no later chance.
    """
    agent = world.agents.get(pod.uid)
    if agent is None or not agent.fresh:
        return False
    report, is_terminating = agent.report, pod.deleting or agent.report.terminating
    if report.upload.failing_seconds and not report.upload.progressing and not is_terminating:
        return False
    if world.job.capabilities.has_checkpoint_directory:
        return is_terminating  # It keeps running until the drain ends, unless its grace period is over.
    return report.upload_idle_seconds is not None and report.upload_idle_seconds < COMMIT_SECONDS


def _is_starting(world: World) -> bool:
    """Return whether any rank may still be initializing, restoring or compiling."""
    reports = world.reports.values()
    return (
        world.reconnecting
        or any(report.state in (AgentState.QUIESCED, AgentState.RESTORING) for report in reports)
        or any(rank.phase in (*STARTUP_PHASES, Phase.COMPILE) for report in reports for rank in report.ranks)
    )


def describe_drain_wait(world: World) -> str:
    """Return a status message if the restart should wait for a final checkpoint, or an empty string if it can proceed."""
    job, status = world.job, world.job.status
    if not job.has_store or is_handoff_complete(world):
        return ""
    terminating = {
        pod.slot: world.agents[pod.uid]
        for pod in world.pods
        if pod.slot in range(job.nodes)
        and pod.uid in world.agents
        and (pod.deleting or pod.status_reason in EVICTIONS or received_sigterm(world, pod))
        and world.agents[pod.uid].fresh
    }
    agents = {**terminating, **world.slot_agents}
    ranks = [rank for agent in agents.values() for rank in agent.report.ranks]
    if not terminating and len(world.slot_agents) == job.nodes:
        return ""  # No pod is terminating, so no snapshot is at risk.
    for agent in agents.values():
        report = agent.report
        if not agent.fresh or report.attempt != status.attempt or report.failure is not None or not report.ranks:
            return ""
    grace = rank_grace_seconds(world)
    is_uploading = _is_reconnecting(world) or any(is_upload_active(world, pod) for pod in world.newest_pods.values())
    upload_seconds = drain_timeout_seconds(job) if is_uploading else grace
    for rank in ranks:
        if rank.exit_code not in (None, STOPPED_EXIT_CODE) or rank.phase in STARTUP_PHASES:
            return ""
        if rank.exit_code is None and rank.stalled_seconds > grace:
            return ""
        if rank.exit_code is not None and max(rank.stalled_seconds, rank.no_output_seconds) > upload_seconds:
            return ""
    if _is_reconnecting(world):
        return "A pod is terminating. Waiting for all agents to reconnect in case the ranks are writing a final checkpoint."
    stopped = all(rank.exit_code == STOPPED_EXIT_CODE for rank in ranks)
    if len(agents) < job.nodes and not stopped:
        return ""  # The checkpoint cannot be completed without the missing pod.
    if stopped and all(agent.report.uploads_done for agent in agents.values()):
        return ""
    return "A pod is terminating. All ranks are stopping after the same step to write a final checkpoint."


def _is_reconnecting(world: World) -> bool:
    """Return whether any running pod, including a terminating one, has yet to reconnect after an operator restart."""
    newest = (pod for slot, pod in world.newest_pods.items() if slot in range(world.job.nodes))
    return world.server_uptime_seconds < RECONNECT_SECONDS and any(
        pod.phase == "Running" and pod.uid not in world.agents for pod in newest
    )
