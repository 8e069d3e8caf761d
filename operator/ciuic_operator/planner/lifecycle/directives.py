"""Builds each agent's directive, which is its desired state, from the job status."""

import functools
import hmac

from msgspec.structs import replace

from ciuic_api.launchers import LaunchMode
from ciuic_api.names import SPARE
from ciuic_api.spec.job import CleanPodPolicy
from ciuic_api.spec.watchdog import DivergenceAction
from ciuic_api.status.job import INACTIVE_STATES, TERMINAL, JobStatus, State
from ciuic_api.status.waits import StopCause, WaitKind
from ciuic_api.wire.lineage import CheckpointId
from ciuic_api.wire.messages import (
    AgentState,
    Directive,
    FinalState,
    LogPattern,
    Owner,
    Peer,
    Restore,
    RetentionPolicy,
)
from ciuic_operator.diagnosis.heartbeats import get_peer_offsets
from ciuic_operator.diagnosis.log_rules import get_active_rules
from ciuic_operator.model.plan import Plan
from ciuic_operator.model.world import World, get_counting_origin
from ciuic_operator.planner.checkpoints.requests import (
    estimate_failure_interval_seconds,
    get_pending_request,
    get_save_cost_milliseconds,
    prefers_automatic_save,
)
from ciuic_operator.planner.checkpoints.selection import list_holders, merge_attempts, select_tier
from ciuic_operator.planner.checkpoints.snapshots import (
    assign_handoffs,
    find_replicated_snapshot,
    find_terminating_agents,
    list_replica_uploaders,
    select_snapshot_to_flush,
)
from ciuic_operator.planner.preflight.gate import get_selected_interface
from ciuic_operator.planner.recovery.divergence import find_step_to_pin
from ciuic_operator.planner.recovery.escalation import find_containers_to_restart
from ciuic_operator.planner.recovery.load_fallback import has_abandoned_resumes, order_pins
from ciuic_operator.planner.recovery.warm_restart import has_run_out_of_memory, is_warm, should_keep_warm
from ciuic_operator.planner.stop import (
    POLICIES,
    final_upload_seconds,
    is_stopping_for,
    rank_grace_seconds,
    requested_save_seconds,
)


def build_directives(world: World, status: JobStatus) -> dict[str, Directive]:
    """Build the directives for active pods, spares and pods that are being drained, keyed by pod UID.

    `status` must be persisted before the directives are sent.
    """
    was_waiting_for_peers = _waits_for_peers(world, world.job.status)
    world = world.with_status(status)
    leader = world.reports.get(0)
    rendezvous = leader.rendezvous if leader is not None and leader.attempt == status.attempt else None
    common = _build_common_directive(world, rendezvous or "")
    checkpoint = status.restored if status.ranks_started else None
    slots, reports, nodes = world.current_pods, world.reports, world.job.nodes
    if common.run and rendezvous is None:
        # Ranks cannot start until slot 0 reconnects and reports the rendezvous address.
        slots = {
            slot: pod
            for slot, pod in slots.items()
            if slot in reports and reports[slot].state is not AgentState.QUIESCED
        }
    restores = {}
    if checkpoint is not None:
        restores = {
            slot: Restore(checkpoint=checkpoint, tier=select_tier(checkpoint, slot, reports, nodes)) for slot in slots
        }
    if status.resume is not None and status.resume.is_automatic and status.resume.checkpoint == checkpoint:
        restores = _add_automatic_save(world, restores, status.resume.base)
    peers = _assign_peers(world)
    by_pod = {
        pod.uid: replace(common, slot=slot, restore=restores.get(slot), peers=peers.get(slot, ()))
        for slot, pod in slots.items()
    }
    for slot, boot in find_containers_to_restart(world).items():
        by_pod[slots[slot].uid] = replace(by_pod[slots[slot].uid], restart_boot=boot)
    if 0 in slots:
        by_pod[slots[0].uid] = replace(
            by_pod[slots[0].uid], claim=_should_claim_run(world), failed_pods=_list_failed_pods(world)
        )
    if common.save is not None and (status.capacity_wait is not None or find_replicated_snapshot(world) is not None):
        for slot in list_replica_uploaders(world, common.save):
            # The pod that uploads the shards of slot 0 commits the checkpoint, for which it must claim the run.
            uid = slots[slot].uid
            by_pod[uid] = replace(by_pod[uid], save_replicas=True, claim=by_pod[uid].claim or slot == 1)
    # Terminating agents keep waiting for the shards of other pods while they receive directives.
    # The pass that ends a drain still has to tell the terminating agents that they may exit.
    if common.save is not None or _is_saving(status) or was_waiting_for_peers:
        should_claim = _should_claim_run(world)
        by_pod |= {
            agent.pod_uid: replace(common, run=False, slot=slot, claim=should_claim and slot == 0)
            for slot, agent in find_terminating_agents(world).items()
            if slot not in slots
        }
    spare_directive = Directive(
        attempt=status.attempt,
        run=False,
        slot=SPARE,
        nodes=common.nodes,
        parent=common.parent,
        run_start=common.run_start,
        path_key=common.path_key,
        finish=common.finish,
        per_node=common.per_node,
        keeps_warm=common.keeps_warm,
        preflight_mode=common.preflight_mode,
    )
    by_pod |= {pod.uid: spare_directive for pod in world.spares}
    if status.ranks_started and status.state not in INACTIVE_STATES:
        for uid, handoff in assign_handoffs(world).items():
            by_pod[uid] = replace(spare_directive, handoff=handoff, token=common.token)
    return by_pod


def _add_automatic_save(world: World, restores: dict[int, Restore], base: CheckpointId | None) -> dict[int, Restore]:
    """Describe the restore of an automatic save. The list of its holders is long, so only the pods that still need it get it."""
    reports, holders = world.reports, None
    completed = {}
    for slot, restore in restores.items():
        completed[slot] = replace(restore, is_automatic=True, base=base)
        if slot in reports and reports[slot].state in (AgentState.QUIESCED, AgentState.RESTORING):
            holders = holders or list_holders(restore.checkpoint, reports, world.job.nodes)
            completed[slot] = replace(completed[slot], holders=holders)
    return completed


def add_requests(plan: Plan, directives: dict[str, Directive]) -> dict[str, Directive]:
    """Return the directives with the preflight probes and benchmarks that a plan requests, or its permission to be quiet."""
    if plan.idle_limit_seconds:
        return {
            uid: directive
            if directive.slot == SPARE
            else replace(directive, idle_limit_seconds=plan.idle_limit_seconds)
            for uid, directive in directives.items()
        }
    if not plan.probes and not plan.benchmarks:
        return directives
    return {
        uid: replace(
            directive, probes=plan.probes.get(directive.slot, ()), benchmark=plan.benchmarks.get(directive.slot)
        )
        for uid, directive in directives.items()
    }


def _is_saving(status: JobStatus) -> bool:
    return status.wait is not None and status.wait.kind is WaitKind.FINAL_CHECKPOINT


def _waits_for_peers(world: World, status: JobStatus) -> bool:
    """Return whether a script may be writing a final checkpoint to its directory, which needs a part from every pod."""
    is_draining = is_stopping_for(status, StopCause.DRAIN) and _is_saving(status)
    return is_draining and world.job.capabilities.has_checkpoint_directory


def _should_claim_run(world: World) -> bool:
    """Return whether the agent in slot 0 should record in the store that this job owns the run."""
    return world.job.status.attempt > 0 and world.job.has_store


def _list_failed_pods(world: World) -> tuple[tuple[int, int], ...]:
    failures = world.job.status.failure_history if world.job.has_store else ()
    return tuple((failure.attempt, failure.slot) for failure in failures if failure.slot is not None)


def _assign_peers(world: World) -> dict[int, tuple[Peer, ...]]:
    """Return the peers of each slot in the heartbeat ring."""
    current, reports, nodes = world.current_pods, world.reports, world.job.nodes
    if len(current) < nodes and world.job.status.ranks_started:
        # A terminating pod stays in the ring, so that its final snapshot is replicated.
        terminating = find_terminating_agents(world)
        current = {slot: world.newest_pods[slot] for slot in terminating} | dict(current)
        reports = {slot: agent.report for slot, agent in terminating.items()} | dict(reports)
    ring = [
        Peer(slot=slot, incarnation=pod.incarnation, listener=reports[slot].listener if slot in reports else None)
        if (pod := current.get(slot)) is not None
        else None
        for slot in range(nodes)
    ]
    if nodes == 1:
        return {0: ()}
    # Rotating the whole list is faster than a lookup per slot, which matters with thousands of slots.
    peers_by_slot = zip(*(ring[offset:] + ring[:offset] for offset in get_peer_offsets(nodes)), strict=True)
    return {slot: tuple(filter(None, peers)) if None in peers else peers for slot, peers in enumerate(peers_by_slot)}


def _build_common_directive(world: World, rendezvous: str) -> Directive:
    """Build the part of the agent directive that is the same for all slots."""
    job, status = world.job, world.job.status
    checkpoint = job.spec.checkpoint
    leader = world.reports.get(0)
    run = leader.run if leader is not None else None
    is_finished = status.state in TERMINAL
    starts_ray = job.spec.launch_mode is LaunchMode.RAY
    stopping = status.stop is not None or status.state in (State.SUSPENDING, State.SUSPENDED)
    finish = is_finished and job.spec.run_policy.clean_pod_policy is not CleanPodPolicy.NONE
    if status.stop is not None and status.ranks_started:
        grace_period_seconds = POLICIES[status.stop.cause].get_timeouts(world).ranks
    elif finish:
        grace_period_seconds = final_upload_seconds(status)
    else:
        grace_period_seconds = rank_grace_seconds(world)
    request = get_pending_request(status)
    pins = order_pins(status, is_resume_judged=job.capabilities.has_checkpoint_directory)
    pins = replace(pins, finite_step=find_step_to_pin(world))
    return Directive(
        attempt=status.attempt,
        run=status.ranks_started and not is_finished and not stopping,
        slot=SPARE,
        nodes=job.nodes if job.spec.elastic is not None else 0,
        parent=status.parent,
        run_start=status.run_start or 0,
        rendezvous=rendezvous,
        per_node=status.launch_mode is LaunchMode.PER_NODE or starts_ray,
        is_warm=is_warm(status),
        keeps_warm=should_keep_warm(world),
        injects_resume=(checkpoint is None or checkpoint.automatic_resume) and not has_abandoned_resumes(status),
        rolls_back=job.watchdog_config.on_divergence is not DivergenceAction.WARN,
        may_fork=not has_run_out_of_memory(status),
        keeps_mode=job.spec.launch_mode is not LaunchMode.AUTO,
        starts_ray=starts_ray,
        has_driver_succeeded=not stopping and world.has_driver_succeeded,
        lineage=merge_attempts(status, run)[-32:],
        take_over=get_takeover_uid(world, run.owner if run is not None else None),
        stop=status.ranks_started and (stopping or (is_finished and not finish)),
        grace_seconds=grace_period_seconds,
        save_seconds=requested_save_seconds(world),
        prefers_automatic=prefers_automatic_save(world),
        failure_interval_seconds=estimate_failure_interval_seconds(world) if job.makes_automatic_saves else 0,
        save_cost_seconds=(get_save_cost_milliseconds(status) or 0) / 1000,
        save_request=request.id if request is not None and request.step is None else "",
        wait_for_peers=_waits_for_peers(world, status),
        keep=RetentionPolicy(last=checkpoint.keep.last, every_steps=checkpoint.keep.every_steps, pins=pins)
        if checkpoint
        else RetentionPolicy(),
        save=select_snapshot_to_flush(world) or (request.snapshot if request is not None else None),
        diagnostics_request_id=status.diagnostics_request_id if status.diagnostics_request_time is not None else 0,
        log_patterns=tuple(
            LogPattern(
                name=rule.name, pattern=rule.pattern, stop=rule.stop_pattern or "", report_absence=rule.expects_line
            )
            for rule in get_active_rules(job)
        ),
        token=_derive_peer_token(world, status.attempt),
        path_key=_derive_path_key(world) if job.capabilities.has_checkpoint_directory else "",
        preflight_mode=job.spec.preflight.mode,
        interface=get_selected_interface(status),
        finish=finish,
        outcome=FinalState(state=status.state, reason=status.reason or "", message=status.message or "")
        if job.has_store and (is_finished or status.state in (State.SUSPENDING, State.SUSPENDED))
        else None,
        step_origin=get_counting_origin(status),
    )


def _derive_peer_token(world: World, attempt: int) -> str:
    """Derive the secret token with which an attempt's agents authenticate to each other. It survives operator restarts."""
    return _sign(world.secret, f"{world.job.uid}/{attempt}")


def _derive_path_key(world: World) -> str:
    """Derive the namespace's key for signing paths. Stored checkpoints depend on it, so this formula must never change."""
    return _sign(world.path_secret, f"paths/{world.job.namespace}")[:32]


@functools.lru_cache(maxsize=8192)
def _sign(secret: bytes, text: str) -> str:
    return hmac.new(secret, text.encode(), "sha256").hexdigest()


def get_takeover_uid(world: World, owner: Owner | None) -> str:
    """Return the UID of the run's owner if this job may take the run over, or an empty string."""
    if owner is None or owner.uid == world.job.uid or lacks_takeover_annotation(world, owner):
        return ""
    # Whether a job in another cluster still exists cannot be checked, so the annotation alone decides.
    return owner.uid if owner.cluster != world.cluster or world.owner_alive is False else ""


def lacks_takeover_annotation(world: World, owner: Owner) -> bool:
    """Return whether the owner is in another namespace or cluster and this job's annotation does not name it."""
    is_foreign = (owner.cluster, owner.namespace) != (world.cluster, world.job.namespace)
    return is_foreign and world.job.take_over != owner.uid
