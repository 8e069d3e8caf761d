"""Uploads the newest snapshot to S3 before a pod that holds one of its shards is deleted.

This applies only while no ranks are running. Running ranks write a final checkpoint when they are drained.
"""

from collections.abc import Collection, Mapping, Sequence

from ciuic_api.conditions import ConditionKind
from ciuic_api.reasons import Reason
from ciuic_api.status.job import JobStatus, State
from ciuic_api.wire.lineage import CheckpointId, filter_by_lineage
from ciuic_api.wire.messages import Tier
from ciuic_operator.core.model import Agent, Plan, Pod, World
from ciuic_operator.core.plan_builders import say, starting_state, waits
from ciuic_operator.core.status import seconds_since
from ciuic_operator.diagnosis.faults import unusable
from ciuic_operator.diagnosis.gpu_faults import broken
from ciuic_operator.diagnosis.heartbeats import STARTING_SECONDS, UNREACHABLE_SECONDS
from ciuic_operator.pods.builder import GRACE_SECONDS

from .selection import known_attempts, quarantined, sound_copies

SAVED_AT_END_SECONDS = 300
STALE_SECONDS = 60.0
"""Uploads that have been failing for longer than this are reported, and pod replacement stops waiting for them."""


def in_memory_alone(world: World) -> CheckpointId | None:
    """Return the job's newest snapshot if it exists only in memory and still has to be uploaded to S3."""
    job, newest = world.job, world.job.status.last_checkpoint
    if newest is None or newest.tier != Tier.MEMORY or not job.has_store or job.status.rollback is not None:
        return None
    return CheckpointId(newest.step, newest.attempt)


def ending(world: World) -> Mapping[int, Agent]:
    """Return, by slot, the connected agents of terminating pods that have no replacement yet. They can still upload."""
    gone = (pod for pod in world.pods if pod.deleting and pod.slot in range(world.job.spec.nodes))
    last = (pod for pod in gone if world.newest[pod.slot] is pod and pod.uid in world.agents)
    return {pod.slot: agent for pod in last if (agent := world.agents[pod.uid]).fresh}


def saveable(world: World) -> CheckpointId | None:
    """Return the newest memory-only snapshot if every pod can upload its own shard. Peer replicas are never uploaded."""
    newest, agents = in_memory_alone(world), {**ending(world), **world.heard}.values()
    if newest is None or len(agents) < world.job.spec.nodes:
        return None
    everywhere = all(
        newest in one.report.local_checkpoints and one.heard_seconds_ago < UNREACHABLE_SECONDS for one in agents
    )
    return newest if everywhere else None


def wanted(world: World, status: JobStatus) -> CheckpointId | None:
    """Return the snapshot that agents should upload to S3 now, given the status that is about to be persisted."""
    if in_memory_alone(world) in quarantined(status):
        return None
    if status.state is State.FAILED:
        # A resubmitted job resumes from this snapshot, so it must not come from a diverged model.
        return saveable(world) if all(report.rollback is None for report in world.running) else None
    if status.state is State.SUSPENDING:
        return saveable(world) if not ranks_live(world) else None
    # During backoff, the failed attempt is still marked as started.
    stands = not status.ranks_started or status.backoff is not None
    return saveable(world) if stands and status.attempt > 0 and _may_go(world) else None


def finish_seconds(status: JobStatus) -> int:
    """Return how long agents may keep uploading after the job finishes. Only a failed job needs extra time."""
    return SAVED_AT_END_SECONDS if status.state is State.FAILED else GRACE_SECONDS


def ranks_live(world: World) -> bool:
    return any(rank.exit_code is None for report in world.running for rank in report.ranks)


def _may_go(world: World) -> bool:
    """Return whether any pod is terminating, has to leave its node, fails preflight or has a broken GPU."""
    return bool(ending(world) or to_leave(world)) or any(unusable(report) for report in world.reports.values())


def to_leave(world: World) -> list[Pod]:
    """Return the pods whose nodes are excluded or about to be terminated."""
    nodes = {*world.job.keeps_off, *(name for name, node in world.nodes.items() if node.leaving)}
    return [pod for pod in world.current.values() if pod.node in nodes] if nodes else []


def store_is_behind(world: World) -> bool:
    """Return whether the job uses checkpoints but S3 has none yet, or its uploads are slow or failing."""
    stale = any(
        one.type == ConditionKind.CHECKPOINT_STALE and one.status == "True" for one in world.job.status.conditions
    )
    return world.job.spec.checkpoint is not None and (world.job.status.last_committed is None or stale)


def uploads_fail(world: World) -> bool:
    """Return whether any pod's uploads keep failing. Slow uploads that still make progress do not count."""
    uploads = [report.upload for report in world.reports.values()]
    return any(one.failing_seconds > STALE_SECONDS and not one.progressing for one in uploads)


def waited_seconds(world: World) -> float:
    """Return how long the job has waited to start its ranks since its last state change or failure."""
    status = world.job.status
    failed_at = status.last_failure.at if status.last_failure is not None else None
    return min(
        (seconds_since(since, world.now) for since in (status.state_since, failed_at) if since is not None), default=0.0
    )


def tried_seconds(world: World) -> float:
    """Return how long the job has waited to start its ranks, counting only since upload health last changed."""
    stale = (one for one in world.job.status.conditions if one.type == ConditionKind.CHECKPOINT_STALE)
    return min([waited_seconds(world), *(seconds_since(one.last_transition_time, world.now) for one in stale)])


def is_lost_with(world: World, pods: Collection[Pod]) -> bool:
    """Return whether deleting these pods would force the job to restore an older checkpoint."""
    newest = in_memory_alone(world)
    if newest is None:
        return False
    status, going = world.job.status, {pod.slot for pod in pods}
    left = {slot: report for slot, report in world.reports.items() if slot not in going}
    tip = status.attempt if status.ranks_started else status.parent
    attempts = known_attempts(status, world.reports[0].run if 0 in world.reports else None)
    sound = sound_copies(status, left, world.job.spec.nodes)
    held = filter_by_lineage(sound, tip, attempts) if tip is not None else []
    return not held or held[0] < newest


def ending_pods(world: World) -> Plan | None:
    """Delay the replacement of terminating pods while they upload a snapshot that would otherwise be lost."""
    slots = ending(world)
    if not slots:
        return None
    going = [world.newest[slot] for slot in slots]
    return saved_first(world, going) if is_lost_with(world, going) else None


def saved_first(world: World, pods: Sequence[Pod]) -> Plan | None:
    """Return a plan that waits for the snapshot upload before `pods` are deleted, or None if waiting cannot help."""
    status, newest = world.job.status, in_memory_alone(world)
    if uploads_fail(world):
        ruined = next((pod for pod in pods if is_ruined(world, pod)), None)
        if ruined is None:
            return None
        message = (
            f"Pod {ruined.name} is unhealthy, but it holds a shard of checkpoint {newest} and uploads to S3 are failing."
            " The pod will be replaced when the upload succeeds. Check that S3 is reachable."
        )
        return waits(world, Reason.WAITING_FOR_STORE, message)
    if not world.reconnecting and (saveable(world) is None or tried_seconds(world) >= STARTING_SECONDS):
        return None
    message = f"Checkpoint {newest} exists only in memory. Uploading it to S3 before pod {pods[0].name} is replaced."
    return say(world, status, starting_state(status), Reason.SAVING_CHECKPOINT, message, recheck_after=1.0)


def is_ruined(world: World, pod: Pod) -> bool:
    """Return whether a pod has a broken GPU, a container that does not start, or two failures without progress."""
    status, agent = world.job.status, world.heard.get(pod.slot)
    if agent is None:
        return False
    silent = not agent.connected and agent.heard_seconds_ago >= UNREACHABLE_SECONDS
    if broken(agent.report) or (silent and pod.running_since is None and pod.waiting_reason):
        return True
    failed = {one.node for one in status.excluded_nodes if one.required and not one.terminating}
    last = [entry.step for entry in status.failure_history if entry.counts_toward_limit][-2:]
    return pod.node in failed and len(last) == 2 and last[1] <= last[0]
