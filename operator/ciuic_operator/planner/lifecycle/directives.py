"""Builds each agent's directive, which is its desired state, from the job status.

Most of a directive is the same for all pods and is built once. Each pod then gets its slot, its peers and the source of
its checkpoint. A directive describes a state and not a change, so an agent that misses one loses nothing.
"""

import functools
import hmac

from msgspec.structs import replace

from ciuic.protocol.records import AutomaticResume
from ciuic_api.launchers import LaunchMode
from ciuic_api.names import SPARE
from ciuic_api.reasons import Reason
from ciuic_api.spec.job import CleanPodPolicy
from ciuic_api.spec.watchdog import DivergenceAction
from ciuic_api.status.job import INACTIVE_STATES, TERMINAL, JobStatus, State
from ciuic_api.status.waits import StopCause, WaitKind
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
from ciuic_operator.model.plan import Plan
from ciuic_operator.model.world import World, get_counting_origin, get_run
from ciuic_operator.planner.checkpoints.requests import (
    estimate_failure_interval_seconds,
    get_pending_request,
    get_save_cost_milliseconds,
    prefers_automatic_save,
)
from ciuic_operator.planner.checkpoints.selection import merge_attempts, select_tier
from ciuic_operator.planner.checkpoints.snapshots import (
    assign_handoffs,
    find_replicated_snapshot,
    list_replica_uploaders,
    select_snapshot_to_flush,
)
from ciuic_operator.planner.preflight.gate import get_selected_interface
from ciuic_operator.planner.recovery.divergence import find_step_to_pin
from ciuic_operator.planner.recovery.failure_history import has_lacked_memory
from ciuic_operator.planner.recovery.load_fallback import order_pins
from ciuic_operator.planner.recovery.local_restarts import allows_all_restarts
from ciuic_operator.planner.recovery.repairs import find_containers_to_restart
from ciuic_operator.planner.recovery.warm_restart import has_run_out_of_memory, is_warm, should_keep_warm
from ciuic_operator.planner.stop import (
    final_upload_seconds,
    is_stopping_for,
    planned_stop_seconds,
    rank_grace_seconds,
    requested_save_seconds,
)
from ciuic_operator.watchdog.heartbeats import get_peer_offsets
from ciuic_operator.watchdog.log_rules import get_active_rules


def build_directives(world: World, status: JobStatus) -> dict[str, Directive]:
    """Build the directives for active pods, spares and pods that are being drained, keyed by pod UID.

    This is the last step of every pass. `status` must be persisted before the directives are sent.
    """
    was_waiting_for_peers = _waits_for_peers(world)
    world = world.with_status(status)
    common = _build_common_directive(world)
    by_slot = _build_slot_directives(world, common)
    by_pod = {world.current_pods[slot].uid: directive for slot, directive in by_slot.items()}

    # Terminating agents keep waiting for the shards of other pods while they receive directives.
    # The pass that ends a drain still has to tell the terminating agents that they may exit.
    if common.save is not None or _is_saving(status) or was_waiting_for_peers or common.wait_for_peers:
        for slot, agent in world.terminating_agents.items():
            if slot not in by_slot:
                should_claim = slot == 0 and _should_claim_run(world)
                by_pod[agent.pod_uid] = replace(common, run=False, slot=slot, claim=should_claim)
    if world.spares:
        by_pod |= _build_spare_directives(world, common)
    return by_pod


def add_requests(plan: Plan, directives: dict[str, Directive]) -> dict[str, Directive]:
    """Return the directives with the preflight probes and benchmarks that a plan requests, or its permission to be
    quiet."""
    if not (plan.idle_limit_seconds or plan.probes or plan.benchmarks):
        return directives
    extended = dict(directives)
    for uid, directive in directives.items():
        slot = directive.slot
        if not plan.idle_limit_seconds:
            extended[uid] = replace(directive, probes=plan.probes.get(slot, ()), benchmark=plan.benchmarks.get(slot))
        elif slot != SPARE:
            extended[uid] = replace(directive, idle_limit_seconds=plan.idle_limit_seconds)
    return extended


# The parts that differ between pods


def _build_slot_directives(world: World, common: Directive) -> dict[int, Directive]:
    """Return the directives of the pods that run ranks, keyed by slot."""
    status = world.job.status
    reports = world.reports
    slots = list(world.current_pods)
    leader = world.get_leader_report(status.attempt)
    if common.run and (leader is None or leader.rendezvous is None):
        # Ranks cannot start until slot 0 reconnects and reports the rendezvous address.
        slots = [slot for slot in slots if slot in reports and reports[slot].state is not AgentState.QUIESCED]

    restores = _assign_restores(world, slots)
    peers = _assign_peers(world)
    by_slot = {
        slot: replace(common, slot=slot, restore=restores.get(slot), peers=peers.get(slot, ())) for slot in slots
    }
    if status.ranks_started and world.job.nodes > 1 and world.job.capabilities.has_checkpoint_directory:
        listeners = tuple(reports[slot].listener if slot in reports else None for slot in range(world.job.nodes))
        for slot in by_slot:
            if slot == 0 or _is_restoring(world, slot):
                by_slot[slot] = replace(by_slot[slot], listeners=listeners)
    for slot, boot in find_containers_to_restart(world).items():
        by_slot[slot] = replace(by_slot[slot], restart_boot=boot)
    if 0 in by_slot:
        by_slot[0] = replace(by_slot[0], claim=_should_claim_run(world), failed_pods=_list_failed_pods(world))
    if common.save is not None and (status.capacity_wait is not None or find_replicated_snapshot(world) is not None):
        for slot in by_slot.keys() & list_replica_uploaders(world, common.save):
            # The pod that uploads the shards of slot 0 commits the checkpoint, for which it must claim the run.
            by_slot[slot] = replace(by_slot[slot], save_replicas=True, claim=by_slot[slot].claim or slot == 1)
    return by_slot


def _build_spare_directives(world: World, common: Directive) -> dict[str, Directive]:
    """Return the directives of the spares, keyed by pod UID.

    A spare only prepares itself, or copies a final snapshot.
    """
    status = world.job.status
    spare_directive = Directive(
        attempt=status.attempt,
        run=False,
        slot=SPARE,
        nodes=common.nodes,
        parent=common.parent,
        run_start=common.run_start,
        path_key=common.path_key,
        directory=common.directory,
        finish=common.finish,
        per_node=common.per_node,
        keeps_warm=common.keeps_warm,
        preflight_mode=common.preflight_mode,
    )
    by_pod = {pod.uid: spare_directive for pod in world.spares}
    if status.ranks_started and status.state not in INACTIVE_STATES:
        for uid, handoff in assign_handoffs(world).items():
            by_pod[uid] = replace(spare_directive, handoff=handoff, token=common.token)
    return by_pod


def _assign_restores(world: World, slots: list[int]) -> dict[int, Restore]:
    """Tell each slot which checkpoint to restore, and from which tier."""
    status = world.job.status
    reports = world.reports
    nodes = world.job.nodes
    checkpoint = status.restored
    resume = status.resume
    if checkpoint is None or not status.ranks_started:
        return {}
    restores = {
        slot: Restore(checkpoint=checkpoint, tier=select_tier(checkpoint, slot, reports, nodes)) for slot in slots
    }
    if resume is None or not resume.is_automatic or resume.checkpoint != checkpoint:
        return restores
    return {slot: replace(restore, is_automatic=True, base=resume.base) for slot, restore in restores.items()}


def _is_restoring(world: World, slot: int) -> bool:
    return slot in world.reports and world.reports[slot].state in (AgentState.QUIESCED, AgentState.RESTORING)


def _is_saving(status: JobStatus) -> bool:
    return status.wait is not None and status.wait.kind is WaitKind.FINAL_CHECKPOINT


def _waits_for_peers(world: World) -> bool:
    """Return whether a terminating pod is still needed for the job's completion, or for a script's final checkpoint."""
    status = world.job.status
    if status.wait is not None and status.wait.kind is WaitKind.RESULTS:
        return True
    is_draining = is_stopping_for(status, StopCause.DRAIN) and _is_saving(status)
    return is_draining and world.job.capabilities.has_checkpoint_directory


def _are_all_collecting(world: World) -> bool:
    """Return whether the agents of a job with several pods can still agree on a checkpoint."""
    reports = world.reports.values()
    return world.job.nodes > 1 and len(reports) == world.job.nodes and all(report.is_collecting for report in reports)


def _should_claim_run(world: World) -> bool:
    """Return whether the agent in slot 0 should record in the store that this job owns the run."""
    return world.job.status.attempt > 0 and world.job.has_store


def _list_failed_pods(world: World) -> tuple[tuple[int, int], ...]:
    if not world.job.has_store:
        return ()
    return tuple((entry.attempt, entry.slot) for entry in world.job.status.failure_history if entry.slot is not None)


def _assign_peers(world: World) -> dict[int, tuple[Peer, ...]]:
    """Return the peers of each slot in the heartbeat ring."""
    current = world.current_pods
    reports = world.reports
    nodes = world.job.nodes
    if nodes == 1:
        return {0: ()}
    if len(current) < nodes and world.job.status.ranks_started:
        # A terminating pod stays in the ring, so that its final snapshot is replicated.
        current = {slot: world.newest_pods[slot] for slot in world.terminating_agents} | dict(current)
        reports = world.terminating_reports | dict(reports)
    ring: list[Peer | None] = [None] * nodes
    for slot in range(nodes):
        if slot in current:
            listener = reports[slot].listener if slot in reports else None
            ring[slot] = Peer(slot=slot, incarnation=current[slot].incarnation, listener=listener)
    # Rotating the whole list is faster than a lookup per slot, which matters with thousands of slots.
    peers_by_slot = zip(*(ring[offset:] + ring[:offset] for offset in get_peer_offsets(nodes)), strict=True)
    return {slot: tuple(filter(None, peers)) for slot, peers in enumerate(peers_by_slot)}


# The part that all pods share


def _build_common_directive(world: World) -> Directive:
    """Build the part of the directive that is the same for all slots."""
    directive = _build_run_orders(world)
    directive = _add_launch_settings(world, directive)
    directive = _add_checkpoint_orders(world, directive)
    return _add_monitoring(world, directive)


def _build_run_orders(world: World) -> Directive:
    """Say which attempt is current, whether its ranks run or stop, and whether the agent exits."""
    job = world.job
    status = world.job.status
    is_finished = status.state in TERMINAL
    is_suspended = status.state in (State.SUSPENDING, State.SUSPENDED)
    is_stopping = is_suspended or status.stop is not None
    should_exit = is_finished and job.spec.run_policy.clean_pod_policy is not CleanPodPolicy.NONE

    outcome = None
    if is_finished or (job.has_store and is_suspended):
        outcome = FinalState(state=status.state, reason=status.reason or "", message=status.message or "")
    elif job.has_store and status.success is not None and status.success.uploaded_at is not None:
        outcome = FinalState(state=State.COMPLETE, reason=Reason.COMPLETED, message=status.success.message)
    return Directive(
        attempt=status.attempt,
        slot=SPARE,
        run=status.ranks_started and not is_finished and not is_stopping,
        stop=status.ranks_started and (is_stopping or (is_finished and not should_exit)),
        grace_seconds=final_upload_seconds(world) if should_exit else rank_grace_seconds(world),
        stop_seconds=planned_stop_seconds(status.stop) if status.stop is not None and status.ranks_started else 0,
        finish=should_exit,
        outcome=outcome,
        has_driver_succeeded=not is_stopping and world.has_driver_succeeded,
    )


def _add_launch_settings(world: World, directive: Directive) -> Directive:
    """Say how the ranks are started, and how they find each other."""
    spec = world.job.spec
    status = world.job.status
    leader = world.get_leader_report(status.attempt)
    if leader is not None and leader.rendezvous:
        directive = replace(directive, rendezvous=leader.rendezvous)
    if spec.elastic is not None:
        directive = replace(directive, nodes=world.job.nodes)
    has_switched = status.launch_mode not in (None, spec.initial_launch_mode)
    starts_ray = spec.launch_mode is LaunchMode.RAY
    return replace(
        directive,
        per_node=status.launch_mode is LaunchMode.PER_NODE or starts_ray,
        keeps_mode=spec.launch_mode is not LaunchMode.AUTO or (has_switched and spec.nodes == 1),
        starts_ray=starts_ray,
        is_warm=is_warm(status),
        keeps_warm=should_keep_warm(world),
        may_fork=not has_run_out_of_memory(status),
        has_lacked_memory=spec.command is None and has_lacked_memory(status),
        preflight_mode=spec.preflight.mode,
        interface=get_selected_interface(status),
        # The agents of an attempt authenticate each other with this token. It survives operator restarts.
        token=_sign(world.secret, f"{world.job.uid}/{status.attempt}"),
    )


def _add_checkpoint_orders(world: World, directive: Directive) -> Directive:
    """Say which checkpoints belong to the run, which of them to keep, and what to save now."""
    job = world.job
    status = world.job.status
    settings = world.job.spec.checkpoint
    run = get_run(world.reports)
    if run is not None:
        directive = replace(directive, take_over=get_takeover_uid(world, run.owner))
    if settings is not None:
        pins = order_pins(status, is_resume_judged=job.capabilities.has_checkpoint_directory)
        pins = replace(pins, finite_step=find_step_to_pin(world))
        keep = RetentionPolicy(pins=pins)
        if settings.keep is not None:
            keep = replace(keep, last=settings.keep.last, every_steps=settings.keep.every_steps, follows_script=False)
        directive = replace(directive, keep=keep)
    if job.capabilities.has_checkpoint_directory:
        # Stored checkpoints are signed with the namespace's key, so this formula must never change.
        path_key = _sign(world.path_secret, f"paths/{job.namespace}")[:32]
        directive = replace(directive, path_key=path_key, directory=job.status.discovered_directory or "")
    if world.local_command is not None:
        is_from_store = status.restored is not None and status.last_failure is None  # A new machine has no status.
        directive = replace(
            directive, has_trained=bool(status.has_trained) or is_from_store, must_resume=not allows_all_restarts(job)
        )
    if job.makes_automatic_saves or job.capabilities.has_managed_loop:
        directive = replace(directive, failure_interval_seconds=estimate_failure_interval_seconds(world))

    snapshot = select_snapshot_to_flush(world)
    request = get_pending_request(status)
    if request is not None:
        snapshot = snapshot or request.snapshot
        # A script answers with a step. The built-in trainer only saves, once for each request.
        if request.step is None or job.capabilities.has_managed_loop:
            directive = replace(directive, save_request=request.id)
    return replace(
        directive,
        parent=status.parent,
        run_start=status.run_start or 0,
        lineage=merge_attempts(status, run)[-32:],
        automatic_resume=settings.automatic_resume if settings else AutomaticResume.ENABLED,
        accepts_changes=status.accepts_changes,
        save=snapshot,
        save_seconds=requested_save_seconds(world),
        save_cost_seconds=(get_save_cost_milliseconds(status) or 0) / 1000,
        prefers_automatic=prefers_automatic_save(world),
        wait_for_peers=_waits_for_peers(world),
        are_all_collecting=_are_all_collecting(world),
    )


def _add_monitoring(world: World, directive: Directive) -> Directive:
    """Say what the agent watches for, and whether it must collect stack traces now."""
    job = world.job
    status = world.job.status
    if status.diagnostics_request_time is not None:
        directive = replace(directive, diagnostics_request_id=status.diagnostics_request_id)
    patterns = tuple(
        LogPattern(name=rule.name, pattern=rule.pattern, stop=rule.stop_pattern or "", report_absence=rule.expects_line)
        for rule in get_active_rules(job)
    )
    rolls_back = job.watchdog_config.on_divergence is not DivergenceAction.WARN
    return replace(directive, log_patterns=patterns, rolls_back=rolls_back, step_origin=get_counting_origin(status))


@functools.lru_cache(maxsize=8192)
def _sign(secret: bytes, text: str) -> str:
    return hmac.new(secret, text.encode(), "sha256").hexdigest()


def get_takeover_uid(world: World, owner: Owner | None) -> str:
    """Return the UID of the run's owner if this job may take the run over, or an empty string."""
    if owner is None or owner.uid == world.job.uid or lacks_takeover_annotation(world, owner):
        return ""
    # Whether a job in another cluster still exists cannot be checked, so the annotation alone decides.
    if owner.cluster != world.cluster or world.owner_alive is False:
        return owner.uid
    return ""


def lacks_takeover_annotation(world: World, owner: Owner) -> bool:
    """Return whether the owner is in another namespace or cluster and this job's annotation does not name it."""
    is_foreign = (owner.cluster, owner.namespace) != (world.cluster, world.job.namespace)
    return is_foreign and world.job.take_over != owner.uid
