"""Drains pods from terminating nodes and uses their grace period to write a final checkpoint.

A terminating pod signals its ranks. All ranks of the job then stop after the same step and write a checkpoint. Restarting them
immediately would lose the steps since the previous checkpoint.
"""

from ciuic_api.plurals import format_count
from ciuic_api.reasons import Reason
from ciuic_api.spec.watchdog import Detector
from ciuic_api.wire.messages import STOPPED_EXIT_CODE, AgentState
from ciuic_api.wire.phases import Phase
from ciuic_operator.core.model import RECONNECT_SECONDS, DeletePod, Plan, World
from ciuic_operator.core.plan_builders import make_plan
from ciuic_operator.diagnosis.faults import EVICTIONS, received_sigterm
from ciuic_operator.planner.checkpoints.flush import find_unsaved_snapshot
from ciuic_operator.pods.builder import grace_seconds

STARTUP_PHASES = (Phase.INIT, Phase.RESTORE)
"""Ranks in these phases have no training state to save yet."""


def drain_terminating_nodes(world: World) -> Plan | None:
    """Gracefully delete pods on nodes with a termination taint, because such a node may shut down without evicting them."""
    status = world.job.status
    if not world.job.restarts_on(Detector.NODE_TERMINATION):
        return None
    taints = {name: node.termination_taint for name, node in world.nodes.items() if node.termination_taint}
    draining = [(pod, taints[pod.node]) for pod in world.current_pods.values() if pod.node in taints] if taints else []
    if not draining:
        return None
    if find_unsaved_snapshot(world) is not None and _is_starting(world):
        return None  # The ranks must restore the snapshot before they can write a final checkpoint.
    pod, taint = draining[0]
    others = f" and {format_count(len(draining) - 1, 'other pod')}" if len(draining) > 1 else ""
    message = f"Node {pod.node} is about to be terminated (taint {taint}). Draining pod {pod.name}{others} with a final checkpoint."
    actions = tuple(
        DeletePod(name=pod.name, uid=pod.uid, message=f"its node is about to be terminated (taint {taint})")
        for pod, taint in draining
    )
    return make_plan(
        world, status, status.state, Reason.DRAINING, message, actions=actions, urgent=True, recheck_after=1.0
    )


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
    if not job.has_store:
        return ""
    terminating = {
        pod.slot: world.agents[pod.uid]
        for pod in world.pods
        if pod.slot in range(job.spec.nodes)
        and pod.uid in world.agents
        and (pod.deleting or pod.status_reason in EVICTIONS or received_sigterm(world, pod))
        and world.agents[pod.uid].fresh
    }
    agents = {**terminating, **world.slot_agents}
    ranks = [rank for agent in agents.values() for rank in agent.report.ranks]
    if not terminating and len(world.slot_agents) == job.spec.nodes:
        return ""  # No pod is terminating, so no snapshot is at risk.
    for agent in agents.values():
        report = agent.report
        if not agent.fresh or report.attempt != status.attempt or report.failure is not None or not report.ranks:
            return ""
    grace = grace_seconds(job)
    for rank in ranks:
        can_save = rank.exit_code in (None, STOPPED_EXIT_CODE) and rank.phase not in STARTUP_PHASES
        idle_seconds = (
            rank.stalled_seconds if rank.exit_code is None else max(rank.stalled_seconds, rank.no_output_seconds)
        )
        if not can_save or idle_seconds > grace:
            return ""
    if _is_reconnecting(world):
        return "A pod is terminating. Waiting for all agents to reconnect in case the ranks are writing a final checkpoint."
    stopped = all(rank.exit_code == STOPPED_EXIT_CODE for rank in ranks)
    if len(agents) < job.spec.nodes and not stopped:
        return ""  # The checkpoint cannot be completed without the missing pod.
    if stopped and all(agent.report.uploads_done for agent in agents.values()):
        return ""
    return "A pod is terminating. All ranks are stopping after the same step to write a final checkpoint."


def _is_reconnecting(world: World) -> bool:
    """Return whether any running pod, including a terminating one, has yet to reconnect after an operator restart."""
    newest = (pod for slot, pod in world.newest_pods.items() if slot in range(world.job.spec.nodes))
    return world.server_uptime_seconds < RECONNECT_SECONDS and any(
        pod.phase == "Running" and pod.uid not in world.agents for pod in newest
    )
