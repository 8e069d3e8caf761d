"""Mutation tests: the seeded scenarios must detect each bug injected into the planner or supervisor."""

from collections.abc import Callable, Iterable
from dataclasses import replace

import pytest
from msgspec.structs import replace as changed

from ciuic.protocol.records import CheckpointId
from ciuic_agent import supervisor
from ciuic_agent.supervisor import Adopt, Effect, Facts, SupervisorState
from ciuic_api.reasons import Reason
from ciuic_api.status.job import JobStatus
from ciuic_api.wire.messages import AgentState, Directive, Report, StoreState
from ciuic_api.wire.pacing import HEARTBEAT_TIMEOUT_SECONDS
from ciuic_operator import planner
from ciuic_operator.model.plan import Plan
from ciuic_operator.model.world import Pod, World
from ciuic_operator.planner import JobPhase
from ciuic_operator.planner.checkpoints import selection
from ciuic_operator.planner.checkpoints.selection import CheckpointSelection, StartDecision
from ciuic_operator.planner.lifecycle import startup, suspension
from ciuic_operator.planner.lifecycle.directives import build_directives
from ciuic_operator.planner.recovery import fault_rules, hang, load_fallback
from ciuic_operator.watchdog import heartbeats
from ciuic_operator.watchdog.heartbeats import PodOutage
from tests.sim.mutations import Patch, treat_disconnect_as_failure
from tests.sim.scenarios import find_violation, generate_scenario

SEEDS = 60
"""At most this many seeds are tried for each mutation."""

Choose = Callable[[JobStatus, dict[int, Report], int, bool], CheckpointSelection]


def patch_selection(
    patch: Patch, broken: Callable[[Choose, JobStatus, dict[int, Report], int], CheckpointSelection]
) -> None:
    original = selection.select_checkpoint
    patch.setattr(
        load_fallback, "select_checkpoint", lambda status, reports, nodes, *_: broken(original, status, reports, nodes)
    )


def ignore_lineage(patch: Patch) -> None:
    def everything(candidates: Iterable[CheckpointId], _tip: int, _attempts: object) -> list[CheckpointId]:
        return sorted(candidates, reverse=True)

    patch.setattr(selection, "filter_by_lineage", everything)


def instead_of_waiting(patch: Patch, choice: CheckpointSelection) -> None:
    def broken(original: Choose, status: JobStatus, reports: dict[int, Report], nodes: int) -> CheckpointSelection:
        chosen = original(status, reports, nodes, True)
        return choice if chosen.verdict == StartDecision.WAIT else chosen

    patch_selection(patch, broken)


def start_from_zero_during_outage(patch: Patch) -> None:
    instead_of_waiting(
        patch, CheckpointSelection(verdict=StartDecision.START, reason=Reason.NO_CHECKPOINT_YET, message="")
    )


def fail_during_outage(patch: Patch) -> None:
    instead_of_waiting(
        patch, CheckpointSelection(verdict=StartDecision.FAIL, reason=Reason.CHECKPOINTS_LOST, message="")
    )


def treat_outage_as_empty_store(patch: Patch) -> None:
    def broken(original: Choose, status: JobStatus, reports: dict[int, Report], nodes: int) -> CheckpointSelection:
        run = reports[0].run
        assert run is not None
        return original(status, reports | {0: changed(reports[0], run=changed(run, store=StoreState.OK))}, nodes, True)

    patch_selection(patch, broken)


def restore_old_snapshot_during_outage(patch: Patch) -> None:
    def broken(original: Choose, status: JobStatus, reports: dict[int, Report], nodes: int) -> CheckpointSelection:
        run = reports[0].run
        if run is not None and run.store is not StoreState.OK:
            status = status.model_copy(update={"last_committed": None})
        return original(status, reports, nodes, True)

    patch_selection(patch, broken)


def accept_incomplete_snapshot(patch: Patch) -> None:
    def broken(original: Choose, status: JobStatus, reports: dict[int, Report], nodes: int) -> CheckpointSelection:
        snapshots = {copy for report in reports.values() for copy in report.local_checkpoints}
        reports = {slot: changed(report, local_checkpoints=tuple(snapshots)) for slot, report in reports.items()}
        return original(status, reports, nodes, True)

    patch_selection(patch, broken)


def ignore_snapshots(patch: Patch) -> None:
    def broken(original: Choose, status: JobStatus, reports: dict[int, Report], nodes: int) -> CheckpointSelection:
        return original(
            status, {slot: changed(report, local_checkpoints=()) for slot, report in reports.items()}, nodes, True
        )

    patch_selection(patch, broken)


def omit_step_zero_warning(patch: Patch) -> None:
    def broken(original: Choose, status: JobStatus, reports: dict[int, Report], nodes: int) -> CheckpointSelection:
        chosen = original(status, reports, nodes, True)
        if chosen.reason is Reason.NO_CHECKPOINT_YET:
            return replace(chosen, reason=Reason.RESTORING)
        return chosen

    patch_selection(patch, broken)


def ignore_rollback(patch: Patch) -> None:
    def broken(original: Choose, status: JobStatus, reports: dict[int, Report], nodes: int) -> CheckpointSelection:
        return original(status.model_copy(update={"rollback": None}), reports, nodes, True)

    patch_selection(patch, broken)


def forget_skipped_samples(patch: Patch) -> None:
    patch.setattr(startup, "collect_skips_since", lambda _restored, _attempts: ())


def accept_stale_scan(patch: Patch) -> None:
    def broken(world: World) -> Plan | None:
        agent = world.slot_agents[0]
        run = agent.report.run
        if run is None:
            return startup.start_ranks(world)
        run = changed(run, scanned_attempt=world.job.status.attempt)
        fresh = replace(agent, report=changed(agent.report, run=run))
        return startup.start_ranks(replace(world, agents={**world.agents, agent.pod_uid: fresh}))

    rules = tuple(broken if rule is startup.start_ranks else rule for rule in planner.RULES[JobPhase.PREPARING])
    patch.setitem(planner.RULES, JobPhase.PREPARING, rules)


def ignore_peer_reports(patch: Patch) -> None:
    def broken(world: World, pod: Pod) -> PodOutage:
        agent = world.slot_agents.get(pod.slot)
        return PodOutage(pod, agent.heartbeat_age_seconds if agent is not None else 0.0)

    patch.setattr(heartbeats, "_measure_outage", broken)


def patch_lost_pod_detection(patch: Patch, detect: Callable[[World, Pod], PodOutage]) -> None:
    def broken(world: World, seconds: float = HEARTBEAT_TIMEOUT_SECONDS) -> tuple[PodOutage, ...]:
        candidates = (detect(world, pod) for pod in world.current_pods.values())
        return tuple(item for item in candidates if item.seconds >= seconds)

    patch.setattr(fault_rules, "find_lost_pods", broken)


def most_pods_can_be_lost(patch: Patch) -> None:
    patch_lost_pod_detection(patch, heartbeats._measure_outage)


def ignore_heartbeats(patch: Patch) -> None:
    def detect(world: World, pod: Pod) -> PodOutage:
        others = {uid: agent for uid, agent in world.agents.items() if uid != pod.uid}
        return heartbeats._measure_outage(replace(world, agents=others), pod)

    patch_lost_pod_detection(patch, detect)


def keep_old_ranks_running(patch: Patch) -> None:
    def broken(
        local: SupervisorState, directive: Directive, facts: Facts, now: float
    ) -> tuple[SupervisorState, tuple[Effect, ...]]:
        local = replace(local, attempt=directive.attempt, state=AgentState.QUIESCED, since=now)
        return local, (Adopt(directive.attempt),)

    patch.setattr(supervisor, "_change_attempt", broken)


def ranks_are_started_again_after_a_restart_of_the_agent(patch: Patch) -> None:
    def broken(started: int, now: float) -> SupervisorState:
        return SupervisorState(since=now)

    patch.setattr(supervisor, "boot", broken)


def start_ranks_on_spare(patch: Patch) -> None:
    def broken(world: World, status: JobStatus) -> dict[str, Directive]:
        return {uid: changed(item, run=status.ranks_started) for uid, item in build_directives(world, status).items()}

    patch.setattr(planner, "build_directives", broken)


def reuse_attempt_after_suspend(patch: Patch) -> None:
    patch.setattr(suspension, "next_attempt", lambda _world, status: status)


def ignore_hangs(patch: Patch) -> None:
    rules = tuple(rule for rule in planner.RULES[JobPhase.ACTIVE] if rule is not hang.handle_hang)
    patch.setitem(planner.RULES, JobPhase.ACTIVE, rules)


def use_tiny_phase_timeout(patch: Patch) -> None:
    patch.setattr(World, "phase_timeout_seconds", lambda _world, _phase: 0.4)


DETECTING_SEEDS: dict[Callable[[Patch], None], int] = {
    ignore_lineage: 3,
    start_from_zero_during_outage: 0,
    fail_during_outage: 0,
    treat_outage_as_empty_store: 0,
    restore_old_snapshot_during_outage: 24,
    accept_incomplete_snapshot: 1,
    ignore_snapshots: 4,
    omit_step_zero_warning: 0,
    ignore_rollback: 11,
    forget_skipped_samples: 59,
    accept_stale_scan: 9,
    treat_disconnect_as_failure: 38,
    ignore_peer_reports: 32,
    ignore_heartbeats: 12,
    most_pods_can_be_lost: 28,
    keep_old_ranks_running: 0,
    ranks_are_started_again_after_a_restart_of_the_agent: 33,
    start_ranks_on_spare: 12,
    reuse_attempt_after_suspend: 49,
    ignore_hangs: 23,
    use_tiny_phase_timeout: 6,
}
"""Maps each mutation to a seed known to detect it, which runs first to save time."""


@pytest.mark.parametrize("broken", DETECTING_SEEDS, ids=lambda broken: broken.__name__)
def test_mutation_is_detected(broken: Callable[[Patch], None], monkeypatch: Patch) -> None:
    broken(monkeypatch)
    seeds = (DETECTING_SEEDS[broken], *range(SEEDS))
    violations = (find_violation(generate_scenario(seed, features=()).start()) for seed in seeds)
    violation = next(filter(None, violations), None)
    assert violation is not None, "no scenario detected the mutation"
    print(violation)
