"""Builds each agent's directive, which is its desired state, from the job status."""

import hmac

from msgspec.structs import replace

from ciuic_api.names import SPARE
from ciuic_api.spec.job import CleanPodPolicy
from ciuic_api.status.job import TERMINAL, JobStatus, State
from ciuic_api.wire.lineage import CheckpointId
from ciuic_api.wire.messages import AgentState, Directive, LogPattern, Owner, Peer, Restore, RetentionPolicy
from ciuic_operator.core.model import World
from ciuic_operator.diagnosis.heartbeats import distances
from ciuic_operator.diagnosis.log_rules import followed
from ciuic_operator.planner.checkpoints.flush import ending, finish_seconds, wanted
from ciuic_operator.planner.checkpoints.selection import known_attempts, tier
from ciuic_operator.pods.builder import grace_seconds, memory_peers

from .suspend import STOP_SECONDS


def directives(world: World, status: JobStatus) -> dict[str, Directive]:
    """Build the directives for active pods, spares and terminating pods that must upload a snapshot, keyed by pod UID.

    `status` must be persisted before the directives are sent.
    """
    first = world.reports.get(0)
    rendezvous = first.rendezvous if first is not None and first.attempt == status.attempt else None
    common = _common(world, status, rendezvous or "")
    checkpoint = None
    if status.ranks_started and status.restored is not None:
        checkpoint = CheckpointId(status.restored.step, status.restored.attempt)
    slots, reports, nodes = world.current, world.reports, world.job.spec.nodes
    if common.run and rendezvous is None:
        # Ranks cannot start until slot 0 reconnects and reports the rendezvous address.
        slots = {
            slot: pod
            for slot, pod in slots.items()
            if slot in reports and reports[slot].state is not AgentState.QUIESCED
        }
    restores = {}
    if checkpoint is not None:
        restores = {slot: Restore(checkpoint=checkpoint, tier=tier(checkpoint, slot, reports, nodes)) for slot in slots}
    beside = _neighbours(world)
    told = {
        pod.uid: replace(common, slot=slot, restore=restores.get(slot), peers=beside.get(slot, ()))
        for slot, pod in slots.items()
    }
    if 0 in slots:
        told[slots[0].uid] = replace(told[slots[0].uid], claim=_claims(world, status))
    if common.save is not None:
        claims = _claims(world, status)
        told |= {
            agent.pod_uid: replace(common, run=False, slot=slot, claim=claims and slot == 0)
            for slot, agent in ending(world).items()
            if slot not in slots
        }
    waits = Directive(attempt=status.attempt, run=False, slot=SPARE, finish=common.finish)
    return told | {pod.uid: waits for pod in world.spares}


def _claims(world: World, status: JobStatus) -> bool:
    """Return whether the agent in slot 0 should record in S3 that this job owns the run."""
    return status.attempt > 0 and world.job.has_store


def _neighbours(world: World) -> dict[int, tuple[Peer, ...]]:
    """Return the peers of each slot in the heartbeat ring."""
    current, reports, nodes = world.current, world.reports, world.job.spec.nodes
    known = [
        Peer(slot=slot, incarnation=pod.incarnation, listener=reports[slot].listener if slot in reports else None)
        if (pod := current.get(slot)) is not None
        else None
        for slot in range(nodes)
    ]
    if nodes == 1:
        return {0: ()}
    # Rotating the whole list is faster than a lookup per slot, which matters with thousands of slots.
    beside = zip(*(known[away:] + known[:away] for away in distances(nodes)), strict=True)
    return {slot: tuple(filter(None, found)) if None in found else found for slot, found in enumerate(beside)}


def _common(world: World, status: JobStatus, rendezvous: str) -> Directive:
    """Build the part of the agent directive that is the same for all slots."""
    job = world.job
    checkpoint = job.spec.checkpoint
    first = world.reports.get(0)
    run = first.run if first is not None else None
    over = status.state in TERMINAL
    suspending = status.state in (State.SUSPENDING, State.SUSPENDED)
    finish = over and job.spec.run_policy.clean_pod_policy is not CleanPodPolicy.NONE
    if suspending:
        grace_period_seconds = STOP_SECONDS
    elif finish:
        grace_period_seconds = finish_seconds(status)
    else:
        grace_period_seconds = grace_seconds(job)
    return Directive(
        attempt=status.attempt,
        run=status.ranks_started and not over and not suspending,
        slot=SPARE,
        parent=status.parent,
        rendezvous=rendezvous,
        lineage=known_attempts(status, run)[-32:],
        take_over=takeable(world, run.owner if run is not None else None),
        stop=status.ranks_started and (suspending or (over and not finish)),
        grace_seconds=grace_period_seconds,
        keep=RetentionPolicy(last=checkpoint.keep.last, every_steps=checkpoint.keep.every_steps)
        if checkpoint
        else RetentionPolicy(),
        save=wanted(world, status),
        diagnostics_request_id=status.diagnostics_request_id if status.diagnostics_request_time is not None else 0,
        log_patterns=tuple(
            LogPattern(name=rule.name, pattern=rule.pattern, stop=rule.stop_pattern or "", report_absence=rule.waits)
            for rule in followed(job)
        ),
        token=_token(world, status.attempt) if memory_peers(job) else "",
        finish=finish,
    )


def _token(world: World, attempt: int) -> str:
    """Derive the secret token with which an attempt's agents authenticate to each other. It survives operator restarts."""
    return hmac.new(world.secret, f"{world.job.uid}/{attempt}".encode(), "sha256").hexdigest()


def takeable(world: World, owner: Owner | None) -> str:
    """Return the UID of the run's owner if this job may take the run over, or an empty string."""
    if owner is None or owner.uid == world.job.uid or lacks_takeover_annotation(world, owner):
        return ""
    # Whether a job in another cluster still exists cannot be checked, so the annotation alone decides.
    return owner.uid if owner.cluster != world.cluster or world.owner_alive is False else ""


def lacks_takeover_annotation(world: World, owner: Owner) -> bool:
    """Return whether the owner is in another namespace or cluster and this job's annotation does not name it."""
    is_foreign = (owner.cluster, owner.namespace) != (world.cluster, world.job.namespace)
    return is_foreign and world.job.take_over != owner.uid
