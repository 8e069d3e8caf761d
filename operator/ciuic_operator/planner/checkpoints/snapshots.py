"""Knows where the shards of the newest snapshot are, and how to get them out of pods that are about to be deleted.

A snapshot reaches safety in one of three ways. Each pod uploads its own shards; a peer uploads its replica of shards
that were lost; or a spare copies the shards of a terminating pod, which is called a handoff. They run at the same time,
and the stop protocol ends its wait when any of them has succeeded. See docs/design/recovery.md.

An upload is requested as soon as a pod is at risk, even before a stop is recorded, because it never does harm.
"""

import enum
from collections.abc import Collection, Mapping

from ciuic.protocol.records import CheckpointId, StopSave
from ciuic_api.reasons import Reason
from ciuic_api.status.job import State
from ciuic_api.status.waits import Escalation
from ciuic_api.wire.lineage import filter_by_lineage
from ciuic_api.wire.messages import AgentState, Handoff, Report, Tier
from ciuic_operator.model.status import find_warning, get_lineage_tip, is_blocked, is_overdue, seconds_since
from ciuic_operator.model.world import Job, Pod, World, get_run
from ciuic_operator.watchdog.faults import describe_unusable_pod
from ciuic_operator.watchdog.gpu_faults import describe_failed_gpu
from ciuic_operator.watchdog.heartbeats import UNREACHABLE_SECONDS

from .selection import find_complete_snapshots, find_usable_snapshots, get_quarantined, merge_attempts

STALE_SECONDS = 60.0
"""Uploads that have been failing for longer than this are reported, and pod replacement stops waiting for them."""


# Where the newest snapshot is


def find_unsaved_snapshot(world: World) -> CheckpointId | None:
    """Return the job's newest snapshot if it exists only in memory and still has to be uploaded to the store."""
    job = world.job
    newest = world.job.status.last_checkpoint
    if newest is None or newest.tier == Tier.STORE or not job.has_store or job.status.rollback is not None:
        return None
    return CheckpointId(newest.step, newest.attempt)


def find_uploadable_snapshot(world: World) -> CheckpointId | None:
    """Return the newest memory-only snapshot if every pod can upload its own shard."""
    newest = find_unsaved_snapshot(world)
    if newest is None:
        return None
    agents = {**world.terminating_agents, **world.slot_agents}
    if len(agents) < world.job.nodes:
        return None
    for agent in agents.values():
        if newest not in agent.report.local_checkpoints or agent.heartbeat_age_seconds >= UNREACHABLE_SECONDS:
            return None
    return newest


def find_replicated_snapshot(world: World) -> CheckpointId | None:
    """Return the newest memory-only snapshot if it can be uploaded only with the help of peer replicas."""
    newest = find_unsaved_snapshot(world)
    if newest is None or find_uploadable_snapshot(world) is not None:
        return None
    if newest not in find_complete_snapshots(_get_reachable_reports(world), world.job.nodes):
        return None
    return newest


def _get_reachable_reports(world: World) -> dict[int, Report]:
    agents = world.slot_agents.items()
    return {slot: agent.report for slot, agent in agents if agent.heartbeat_age_seconds < UNREACHABLE_SECONDS}


def find_final_snapshot(world: World) -> CheckpointId | None:
    """Return the snapshot that must be uploaded before all pods are deleted."""
    return find_uploadable_snapshot(world) or find_replicated_snapshot(world)


def find_snapshot_to_save(world: World) -> CheckpointId | None:
    """Return the unsaved snapshot, unless the job has no use for it."""
    snapshot = find_unsaved_snapshot(world)
    status = world.job.status
    if snapshot is None or snapshot in get_quarantined(status) or status.state is State.COMPLETE:
        return None
    # A later attempt or a resubmitted job resumes from this snapshot, so it must not come from a diverged model.
    if any(report.rollback is not None for report in world.attempt_reports):
        return None
    return snapshot


# When to upload it


def select_snapshot_to_flush(world: World) -> CheckpointId | None:
    """Return the snapshot that agents should upload now.

    The world must have the status that is about to be persisted.
    """
    status = world.job.status
    snapshot = find_snapshot_to_save(world)
    if snapshot is None:
        return None
    if _is_newer_save_coming(world):
        return None  # It would have to wait for this upload.
    if status.capacity_wait is not None or (is_blocked(status) and not status.ranks_started):
        # The job may shrink or release its pods, and the wait itself can be long.
        return snapshot
    if status.state is State.FAILED or (status.stop is not None and not has_running_ranks(world)):
        return find_final_snapshot(world)
    if _is_training_over(world) and _may_lose_pod(world):
        return find_uploadable_snapshot(world)
    return None


def _is_newer_save_coming(world: World) -> bool:
    """Return whether all ranks have saved for a stop, and an agent is still collecting their files."""
    agents = (*world.terminating_agents.values(), *world.slot_agents.values())
    has_saved_for_stop = all(agent.report.saves and agent.report.saves.stop is StopSave.SAVED for agent in agents)
    return has_saved_for_stop and any(agent.fresh and agent.report.is_collecting for agent in agents)


def _is_training_over(world: World) -> bool:
    """Return whether the ranks of the current attempt will write no further snapshot."""
    status = world.job.status
    if not status.ranks_started:
        return True
    has_failed = any(report.failure is not None for report in world.terminating_reports.values())
    return status.stop is not None and has_failed


def list_replica_uploaders(world: World, snapshot: CheckpointId) -> list[int]:
    """Return the slots that hold the only copy of the previous slot's shards of a snapshot."""
    nodes = world.job.nodes
    reports = _get_reachable_reports(world)
    owners = {slot for slot, report in reports.items() if snapshot in report.local_checkpoints}
    return [
        slot
        for slot, report in reports.items()
        if snapshot in report.replica_checkpoints and (slot - 1) % nodes not in owners
    ]


def has_running_ranks(world: World) -> bool:
    """Return whether any rank of the current attempt runs, even in a terminating pod."""
    if not world.job.status.ranks_started:
        return False
    reports = (*world.attempt_reports, *world.terminating_reports.values())
    return any(rank.exit_code is None for report in reports for rank in report.ranks)


def _may_lose_pod(world: World) -> bool:
    """Return whether any pod is terminating, has to leave its node, is blocked, fails preflight or has a broken GPU."""
    wait = world.job.status.wait
    if wait is not None and wait.kind.escalation is Escalation.REPLACE_PODS and is_overdue(wait, world.now):
        return True
    if world.terminating_agents or list_pods_to_move(world):
        return True
    return any(describe_unusable_pod(report) for report in world.reports.values())


# Whether pods can be given up


class UploadHealth(enum.StrEnum):
    """The findings of the CheckpointStale warning."""

    SLOW = "UploadsSlow"
    FAILING = "UploadsFailing"


def list_pods_to_move(world: World) -> list[Pod]:
    """Return the pods whose nodes are excluded or about to be terminated."""
    nodes = {*world.job.excluded_nodes, *(name for name, node in world.nodes.items() if node.termination)}
    if not nodes:
        return []
    return [pod for pod in world.current_pods.values() if pod.node in nodes and pod.slot in world.working_slots]


def is_store_stale(world: World) -> bool:
    """Return whether the job uses checkpoints but the store has none yet, or its uploads are slow or failing."""
    stale = find_warning(world.job.status, Reason.CHECKPOINT_STALE) is not None
    return world.job.spec.checkpoint is not None and (world.job.status.last_committed is None or stale)


def are_uploads_failing(world: World) -> bool:
    """Return whether any pod's uploads keep failing. Slow uploads that still make progress do not count."""
    uploads = [report.upload for report in world.reports.values()]
    return any(upload.failing_seconds > STALE_SECONDS and not upload.progressing for upload in uploads)


def startup_wait_seconds(world: World) -> float:
    """Return how long the job has waited to start its ranks since its last state change, failure or backoff."""
    status = world.job.status
    times = [status.state_since]
    if seconds_since(status.next_start_time, world.now) >= 0:
        times.append(status.next_start_time)
    if status.last_failure is not None:
        times.append(status.last_failure.at)
    return min((seconds_since(since, world.now) for since in times if since is not None), default=0.0)


def would_lose_snapshot(world: World, pods: Collection[Pod]) -> bool:
    """Return whether deleting these pods would force the job to restore an older checkpoint."""
    newest = find_unsaved_snapshot(world)
    if newest is None:
        return False
    status = world.job.status
    deleted_slots = {pod.slot for pod in pods}
    remaining = {slot: report for slot, report in world.reports.items() if slot not in deleted_slots}
    remaining |= world.handoff_reports
    tip = get_lineage_tip(status)
    if tip is None:
        return True
    snapshots = find_usable_snapshots(status, remaining, world.job.nodes)
    restorable = filter_by_lineage(snapshots, tip, merge_attempts(status, get_run(world.reports)))
    return not restorable or restorable[0] < newest


def is_pod_unhealthy(world: World, pod: Pod) -> bool:
    """Return whether a pod has a broken GPU, a container that does not start, or two failures without progress."""
    status = world.job.status
    agent = world.slot_agents.get(pod.slot)
    if agent is None:
        return False
    is_unreachable = not agent.connected and agent.heartbeat_age_seconds >= UNREACHABLE_SECONDS
    cannot_start = is_unreachable and pod.running_since is None and bool(pod.waiting_reason)
    if describe_failed_gpu(agent.report) or cannot_start:
        return True
    return pod.node in world.job.failed_nodes and status.failures_without_progress > 1


# Handoffs


def uses_snapshots(job: Job) -> bool:
    """Return whether the job's checkpoints pass through the memory tier on their way to the store."""
    return job.has_store and not job.capabilities.has_checkpoint_directory


def shares_snapshots(job: Job) -> bool:
    """Return whether pods can copy checkpoints from each other.

    Of a script's saves, these are only the automatic ones.
    """
    return uses_snapshots(job) or job.makes_automatic_saves


def _find_handoff_snapshot(job: Job, report: Report) -> CheckpointId | None:
    """Return a pod's final checkpoint if another pod can copy it. A script's own save must go through the store."""
    if report.state is not AgentState.EXITED or report.is_collecting:
        return None
    newest = max(report.local_checkpoints, default=None)
    if job.capabilities.has_checkpoint_directory and newest not in report.automatic_checkpoints:
        return None
    return newest


def assign_handoffs(world: World) -> Mapping[str, Handoff]:
    """Return the final snapshots that spares should copy, keyed by the UID of the spare."""
    if not world.spares or not shares_snapshots(world.job):
        return {}
    idle = []
    for pod in world.reachable_spares:
        is_busy = pod in world.handoff_spares.values()
        if not is_busy and not describe_unusable_pod(world.agents[pod.uid].report):
            idle.append(pod)
    handoffs = {}
    for slot, report in sorted(world.terminating_reports.items()):
        final = _find_handoff_snapshot(world.job, report)
        if final is None or report.listener is None:
            continue
        unassigned = (pod for pod in idle if pod.uid not in handoffs)
        spare = world.handoff_spares.get(slot) or next(unassigned, None)
        if spare is not None:
            handoffs[spare.uid] = Handoff(slot=slot, checkpoint=final, source=report.listener)
    return handoffs


def is_handoff_complete(world: World) -> bool:
    """Return whether all ranks have exited and their last snapshot can be restored without any terminating pod."""
    nodes = world.job.nodes
    if not shares_snapshots(world.job) or len(world.current_pods) == nodes or world.stale_agents:
        return False
    reports = [*world.terminating_reports.values(), *world.reports.values()]
    if any(report.state is not AgentState.EXITED or report.is_collecting for report in reports):
        return False
    final = max((checkpoint for report in reports for checkpoint in report.local_checkpoints), default=None)
    is_automatic = any(final in report.automatic_checkpoints for report in reports)
    if world.job.capabilities.has_checkpoint_directory and not is_automatic:
        return False
    staying = {slot: report for slot, report in world.reports.items() if not report.terminating}
    return final in find_complete_snapshots({**world.handoff_reports, **staying}, nodes)
