"""Decides which spare copies the final snapshot of a terminating pod, and when that makes waiting for the store unnecessary.

The copy and the upload run at the same time, and the drain ends when either is complete. See decision 0045.
"""

from collections.abc import Mapping

from ciuic_api.wire.messages import AgentState, Handoff
from ciuic_operator.core.model import Job, World
from ciuic_operator.diagnosis.faults import describe_unusable_pod

from .flush import find_terminating_agents
from .selection import find_complete_snapshots

SLOW_UPLOAD_SECONDS = 20.0
"""An extra pod is created for a handoff only if the upload takes longer than this, because the pod needs time to start."""


def uses_snapshots(job: Job) -> bool:
    """Return whether the job's checkpoints pass through the memory tier, from which other pods can read them."""
    return job.has_store and not job.capabilities.has_checkpoint_directory


def count_slow_drains(world: World) -> int:
    """Return the number of terminating pods whose final snapshot would probably reach a new pod sooner than the store."""
    if not uses_snapshots(world.job):
        return 0
    return sum(
        max(agent.report.upload.duration_seconds, agent.report.upload.waiting_seconds) > SLOW_UPLOAD_SECONDS
        for agent in find_terminating_agents(world).values()
    )


def assign_handoffs(world: World) -> Mapping[str, Handoff]:
    """Return the final snapshots that spares should copy, keyed by the UID of the spare."""
    if not world.spares or not uses_snapshots(world.job):
        return {}
    idle = (
        pod
        for pod in world.reachable_spares
        if pod not in world.handoff_spares.values() and not describe_unusable_pod(world.agents[pod.uid].report)
    )
    handoffs = {}
    for slot, agent in sorted(find_terminating_agents(world).items()):
        report = agent.report
        if report.state is not AgentState.EXITED or not report.local_checkpoints or report.listener is None:
            continue
        if spare := world.handoff_spares.get(slot) or next(idle, None):
            handoffs[spare.uid] = Handoff(slot=slot, checkpoint=max(report.local_checkpoints), source=report.listener)
    return handoffs


def is_handoff_complete(world: World) -> bool:
    """Return whether all ranks have exited and their last snapshot can be restored without any terminating pod."""
    nodes = world.job.nodes
    if not uses_snapshots(world.job) or len(world.current_pods) == nodes or world.stale_agents:
        return False
    reports = [agent.report for agent in (*find_terminating_agents(world).values(), *world.slot_agents.values())]
    if any(report.state is not AgentState.EXITED for report in reports):
        return False
    final = max((checkpoint for report in reports for checkpoint in report.local_checkpoints), default=None)
    staying = {slot: report for slot, report in world.reports.items() if not report.terminating}
    return final in find_complete_snapshots({**world.handoff_reports, **staying}, nodes)
