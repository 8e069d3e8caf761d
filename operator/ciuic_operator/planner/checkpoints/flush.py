"""Uploads the newest snapshot to S3 before a pod that holds one of its shards is deleted.

This applies only while no ranks are running. Running ranks write a final checkpoint when they are drained.
"""

from collections.abc import Collection, Mapping, Sequence

from ciuic_api.conditions import ConditionKind
from ciuic_api.reasons import Reason
from ciuic_api.status.job import JobStatus, State
from ciuic_api.wire.lineage import CheckpointId, filter_by_lineage
from ciuic_api.wire.messages import Report, Tier
from ciuic_operator.core.model import Agent, Plan, Pod, World
from ciuic_operator.core.plan_builders import make_blocked_plan, make_plan, starting_state
from ciuic_operator.core.status import seconds_since
from ciuic_operator.diagnosis.faults import describe_unusable_pod
from ciuic_operator.diagnosis.gpu_faults import describe_failed_gpu
from ciuic_operator.diagnosis.heartbeats import FIRST_CONNECT_TIMEOUT_SECONDS, UNREACHABLE_SECONDS
from ciuic_operator.pods.builder import GRACE_SECONDS, termination_grace_seconds

from .selection import find_complete_snapshots, find_usable_snapshots, get_quarantined, merge_attempts

FAILED_JOB_UPLOAD_SECONDS = 300
STALE_SECONDS = 60.0
"""Uploads that have been failing for longer than this are reported, and pod replacement stops waiting for them."""


def find_unsaved_snapshot(world: World) -> CheckpointId | None:
    """Return the job's newest snapshot if it exists only in memory and still has to be uploaded to S3."""
    job, newest = world.job, world.job.status.last_checkpoint
    if newest is None or newest.tier == Tier.S3 or not job.has_store or job.status.rollback is not None:
        return None
    return CheckpointId(newest.step, newest.attempt)


def find_terminating_agents(world: World) -> Mapping[int, Agent]:
    """Return, by slot, the connected agents of terminating pods that have no replacement yet. They can still upload."""
    terminating = (pod for pod in world.pods if pod.deleting and pod.slot in range(world.job.nodes))
    unreplaced = (pod for pod in terminating if world.newest_pods[pod.slot] is pod and pod.uid in world.agents)
    return {pod.slot: agent for pod in unreplaced if (agent := world.agents[pod.uid]).fresh}


def find_uploadable_snapshot(world: World) -> CheckpointId | None:
    """Return the newest memory-only snapshot if every pod can upload its own shard."""
    newest, agents = find_unsaved_snapshot(world), {**find_terminating_agents(world), **world.slot_agents}.values()
    if newest is None or len(agents) < world.job.nodes:
        return None
    is_complete = all(
        newest in agent.report.local_checkpoints and agent.heartbeat_age_seconds < UNREACHABLE_SECONDS
        for agent in agents
    )
    return newest if is_complete else None


def find_replicated_snapshot(world: World) -> CheckpointId | None:
    """Return the newest memory-only snapshot if it can be uploaded only with the help of peer replicas."""
    newest = find_unsaved_snapshot(world)
    if newest is None or find_uploadable_snapshot(world) is not None:
        return None
    return newest if newest in find_complete_snapshots(_get_reachable_reports(world), world.job.nodes) else None


def _get_reachable_reports(world: World) -> dict[int, Report]:
    agents = world.slot_agents.items()
    return {slot: agent.report for slot, agent in agents if agent.heartbeat_age_seconds < UNREACHABLE_SECONDS}


def find_final_snapshot(world: World) -> CheckpointId | None:
    """Return the snapshot that must be uploaded before all pods are deleted."""
    return find_uploadable_snapshot(world) or find_replicated_snapshot(world)


def select_snapshot_to_flush(world: World, status: JobStatus) -> CheckpointId | None:
    """Return the snapshot that agents should upload to S3 now, given the status that is about to be persisted."""
    if find_unsaved_snapshot(world) in get_quarantined(status):
        return None
    if status.state is State.FAILED:
        # A resubmitted job resumes from this snapshot, so it must not come from a diverged model.
        return (
            find_uploadable_snapshot(world)
            if all(report.rollback is None for report in world.attempt_reports)
            else None
        )
    if status.state is State.SUSPENDING:
        return find_final_snapshot(world) if not has_running_ranks(world) else None
    if status.capacity_wait is not None:  # The job may shrink or release its pods, and the wait itself can be long.
        return find_unsaved_snapshot(world)
    # During backoff, the failed attempt is still marked as started.
    is_idle = not status.ranks_started or status.backoff is not None
    if status.drain is not None:  # No final snapshot will follow if a rank in the terminating pod has failed.
        is_idle |= any(agent.report.failure is not None for agent in find_terminating_agents(world).values())
    return find_uploadable_snapshot(world) if is_idle and status.attempt > 0 and _may_lose_pod(world) else None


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


def final_upload_seconds(status: JobStatus) -> int:
    """Return how long agents may keep uploading after the job finishes. Only a failed job needs extra time."""
    return FAILED_JOB_UPLOAD_SECONDS if status.state is State.FAILED else GRACE_SECONDS


def has_running_ranks(world: World) -> bool:
    return any(rank.exit_code is None for report in world.attempt_reports for rank in report.ranks)


def _may_lose_pod(world: World) -> bool:
    """Return whether any pod is terminating, has to leave its node, fails preflight or has a broken GPU."""
    return bool(find_terminating_agents(world) or list_pods_to_move(world)) or any(
        describe_unusable_pod(report) for report in world.reports.values()
    )


def list_pods_to_move(world: World) -> list[Pod]:
    """Return the pods whose nodes are excluded or about to be terminated."""
    nodes = {*world.job.excluded_nodes, *(name for name, node in world.nodes.items() if node.termination_taint)}
    return [pod for pod in world.current_pods.values() if pod.node in nodes] if nodes else []


def is_store_stale(world: World) -> bool:
    """Return whether the job uses checkpoints but S3 has none yet, or its uploads are slow or failing."""
    stale = any(
        condition.type == ConditionKind.CHECKPOINT_STALE and condition.status == "True"
        for condition in world.job.status.conditions
    )
    return world.job.spec.checkpoint is not None and (world.job.status.last_committed is None or stale)


def are_uploads_failing(world: World) -> bool:
    """Return whether any pod's uploads keep failing. Slow uploads that still make progress do not count."""
    uploads = [report.upload for report in world.reports.values()]
    return any(upload.failing_seconds > STALE_SECONDS and not upload.progressing for upload in uploads)


def startup_wait_seconds(world: World) -> float:
    """Return how long the job has waited to start its ranks since its last state change or failure."""
    status = world.job.status
    failed_at = status.last_failure.at if status.last_failure is not None else None
    return min(
        (seconds_since(since, world.now) for since in (status.state_since, failed_at) if since is not None), default=0.0
    )


def flush_wait_seconds(world: World) -> float:
    """Return how long the job has waited to start its ranks, counting only since upload health last changed."""
    stale = (condition for condition in world.job.status.conditions if condition.type == ConditionKind.CHECKPOINT_STALE)
    return min(
        [
            startup_wait_seconds(world),
            *(seconds_since(condition.last_transition_time, world.now) for condition in stale),
        ]
    )


def would_lose_snapshot(world: World, pods: Collection[Pod]) -> bool:
    """Return whether deleting these pods would force the job to restore an older checkpoint."""
    newest = find_unsaved_snapshot(world)
    if newest is None:
        return False
    status, deleted_slots = world.job.status, {pod.slot for pod in pods}
    remaining = {slot: report for slot, report in world.reports.items() if slot not in deleted_slots}
    remaining |= world.handoff_reports
    tip = status.attempt if status.ranks_started else status.parent
    attempts = merge_attempts(status, world.reports[0].run if 0 in world.reports else None)
    snapshots = find_usable_snapshots(status, remaining, world.job.nodes)
    restorable = filter_by_lineage(snapshots, tip, attempts) if tip is not None else []
    return not restorable or restorable[0] < newest


def flush_terminating_pods(world: World) -> Plan | None:
    """Delay the replacement of terminating pods while they upload a snapshot that would otherwise be lost."""
    slots = find_terminating_agents(world)
    if not slots:
        return None
    terminating = [world.newest_pods[slot] for slot in slots]
    return wait_for_flush(world, terminating) if would_lose_snapshot(world, terminating) else None


def wait_for_flush(world: World, pods: Sequence[Pod]) -> Plan | None:
    """Return a plan that waits for the snapshot upload before `pods` are deleted, or None if waiting cannot help."""
    status, newest = world.job.status, find_unsaved_snapshot(world)
    if are_uploads_failing(world):
        unhealthy = next((pod for pod in pods if is_pod_unhealthy(world, pod)), None)
        if unhealthy is None:
            return None
        message = (
            f"Pod {unhealthy.name} is unhealthy, but it holds a shard of checkpoint {newest} and uploads to the store are failing."
            " The pod will be replaced when the upload succeeds. Check that the store is reachable."
        )
        return make_blocked_plan(world, Reason.WAITING_FOR_STORE, message)
    timeout_seconds = max(FIRST_CONNECT_TIMEOUT_SECONDS, termination_grace_seconds(world.job))
    if not world.reconnecting and (
        find_uploadable_snapshot(world) is None or flush_wait_seconds(world) >= timeout_seconds
    ):
        return None
    message = (
        f"Checkpoint {newest} exists only in memory. Uploading it to the store before pod {pods[0].name} is replaced."
    )
    return make_plan(world, status, starting_state(status), Reason.SAVING_CHECKPOINT, message, recheck_after=1.0)


def is_pod_unhealthy(world: World, pod: Pod) -> bool:
    """Return whether a pod has a broken GPU, a container that does not start, or two failures without progress."""
    status, agent = world.job.status, world.slot_agents.get(pod.slot)
    if agent is None:
        return False
    is_unreachable = not agent.connected and agent.heartbeat_age_seconds >= UNREACHABLE_SECONDS
    if describe_failed_gpu(agent.report) or (is_unreachable and pod.running_since is None and pod.waiting_reason):
        return True
    failed_nodes = {
        exclusion.node for exclusion in status.excluded_nodes if exclusion.required and not exclusion.terminating
    }
    failure_steps = [entry.step for entry in status.failure_history if entry.counts_toward_limit][-2:]
    return pod.node in failed_nodes and len(failure_steps) == 2 and failure_steps[1] <= failure_steps[0]
