"""Mutation tests: the seeded scenarios must detect each bug injected into the planner or supervisor."""

from collections.abc import Callable, Iterable
from dataclasses import replace

import pytest
from msgspec.structs import replace as changed

from ciuic_api.reasons import Reason
from ciuic_api.status.job import JobStatus
from ciuic_api.wire.lineage import CheckpointId
from ciuic_api.wire.messages import AgentState, Directive, Report, StoreState
from ciuic_operator import planner
from ciuic_operator.core.model import Plan, Pod, World
from ciuic_operator.diagnosis import faults, heartbeats
from ciuic_operator.diagnosis.faults import Fault
from ciuic_operator.diagnosis.heartbeats import PodOutage
from ciuic_operator.planner import JobPhase
from ciuic_operator.planner.checkpoints import selection
from ciuic_operator.planner.checkpoints.selection import Selection, Verdict
from ciuic_operator.planner.lifecycle import startup, suspend
from ciuic_operator.planner.lifecycle.directives import build_directives
from ciuic_operator.planner.recovery import failure_policy, hang, lost_pod
from ciuic_trainer.agent import supervisor
from ciuic_trainer.agent.supervisor import Adopt, Effect, Facts, SupervisorState
from tests.sim.scenarios import begin, what_is_wrong

SEEDS = 60
"""At most this many seeds are tried for each mutation."""

Patch = pytest.MonkeyPatch
Choose = Callable[[JobStatus, dict[int, Report], int, bool], Selection]


def choosing(patch: Patch, broken: Callable[[Choose, JobStatus, dict[int, Report], int], Selection]) -> None:
    sound = selection.select_checkpoint
    patch.setattr(
        startup, "select_checkpoint", lambda status, reports, nodes, has_store: broken(sound, status, reports, nodes)
    )


def dead_branches_count(patch: Patch) -> None:
    def everything(found: Iterable[CheckpointId], _tip: int, _attempts: object) -> list[CheckpointId]:
        return sorted(found, reverse=True)

    patch.setattr(selection, "filter_by_lineage", everything)


def instead_of_waiting(patch: Patch, choice: Selection) -> None:
    def broken(sound: Choose, status: JobStatus, reports: dict[int, Report], nodes: int) -> Selection:
        chosen = sound(status, reports, nodes, True)
        return choice if chosen.verdict == Verdict.WAIT else chosen

    choosing(patch, broken)


def a_store_that_is_away_means_step_0(patch: Patch) -> None:
    instead_of_waiting(patch, Selection(verdict=Verdict.START, reason=Reason.NO_CHECKPOINT_YET, message=""))


def a_store_that_is_away_ends_the_job(patch: Patch) -> None:
    instead_of_waiting(patch, Selection(verdict=Verdict.FAIL, reason=Reason.CHECKPOINTS_LOST, message=""))


def a_store_that_is_away_is_taken_for_empty(patch: Patch) -> None:
    def broken(sound: Choose, status: JobStatus, reports: dict[int, Report], nodes: int) -> Selection:
        run = reports[0].run
        assert run is not None
        return sound(status, reports | {0: changed(reports[0], run=changed(run, store=StoreState.OK))}, nodes, True)

    choosing(patch, broken)


def an_older_copy_will_do_while_the_store_is_away(patch: Patch) -> None:
    def broken(sound: Choose, status: JobStatus, reports: dict[int, Report], nodes: int) -> Selection:
        run = reports[0].run
        if run is not None and run.store is not StoreState.OK:
            status = status.model_copy(update={"last_committed": None})
        return sound(status, reports, nodes, True)

    choosing(patch, broken)


def a_copy_in_one_slot_is_enough(patch: Patch) -> None:
    def broken(sound: Choose, status: JobStatus, reports: dict[int, Report], nodes: int) -> Selection:
        held = {copy for report in reports.values() for copy in report.local_checkpoints}
        reports = {slot: changed(report, local_checkpoints=tuple(held)) for slot, report in reports.items()}
        return sound(status, reports, nodes, True)

    choosing(patch, broken)


def memory_is_not_looked_at(patch: Patch) -> None:
    def broken(sound: Choose, status: JobStatus, reports: dict[int, Report], nodes: int) -> Selection:
        return sound(
            status, {slot: changed(report, local_checkpoints=()) for slot, report in reports.items()}, nodes, True
        )

    choosing(patch, broken)


def step_0_is_chosen_in_silence(patch: Patch) -> None:
    def broken(sound: Choose, status: JobStatus, reports: dict[int, Report], nodes: int) -> Selection:
        chosen = sound(status, reports, nodes, True)
        if chosen.reason is Reason.NO_CHECKPOINT_YET:
            return replace(chosen, reason=Reason.RESTORING)
        return chosen

    choosing(patch, broken)


def a_model_that_diverged_goes_on_from_the_newest(patch: Patch) -> None:
    def broken(sound: Choose, status: JobStatus, reports: dict[int, Report], nodes: int) -> Selection:
        return sound(status.model_copy(update={"rollback": None}), reports, nodes, True)

    choosing(patch, broken)


def bad_samples_come_back_after_another_failure(patch: Patch) -> None:
    patch.setattr(startup, "collect_skips_since", lambda _restored, _attempts: ())


def an_old_look_at_the_run_will_do(patch: Patch) -> None:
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


def silence_is_a_fault(patch: Patch) -> None:
    def broken(world: World) -> list[Fault]:
        silent = [slot for slot, agent in world.slot_agents.items() if not agent.connected]
        lost = [Fault(reason=Reason.NODE_LOST, slot=slot, message=f"slot {slot} is silent") for slot in silent]
        return faults.find_faults(world) + lost

    patch.setattr(failure_policy, "find_faults", broken)


def neighbours_are_not_asked(patch: Patch) -> None:
    def broken(world: World, pod: Pod) -> PodOutage:
        agent = world.slot_agents.get(pod.slot)
        return PodOutage(pod, agent.heartbeat_age_seconds if agent is not None else 0.0)

    patch.setattr(heartbeats, "_measure_outage", broken)


def losing_by(patch: Patch, judge: Callable[[World, Pod], PodOutage]) -> None:
    def broken(world: World, seconds: float = heartbeats.HEARTBEAT_TIMEOUT_SECONDS) -> tuple[PodOutage, ...]:
        found = (judge(world, pod) for pod in world.current_pods.values())
        return tuple(one for one in found if one.seconds >= seconds)

    patch.setattr(lost_pod, "find_lost_pods", broken)


def most_pods_can_be_lost(patch: Patch) -> None:
    losing_by(patch, heartbeats._measure_outage)


def neighbours_are_believed_alone(patch: Patch) -> None:
    def judge(world: World, pod: Pod) -> PodOutage:
        others = {uid: agent for uid, agent in world.agents.items() if uid != pod.uid}
        return heartbeats._measure_outage(replace(world, agents=others), pod)

    losing_by(patch, judge)


def old_ranks_live_on(patch: Patch) -> None:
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


def a_spare_is_told_to_run(patch: Patch) -> None:
    def broken(world: World, status: JobStatus) -> dict[str, Directive]:
        return {uid: changed(one, run=status.ranks_started) for uid, one in build_directives(world, status).items()}

    patch.setattr(planner, "build_directives", broken)


def a_suspended_job_goes_on_as_the_same_attempt(patch: Patch) -> None:
    patch.setattr(suspend, "next_attempt", lambda _world, status: status)


def ranks_that_hang_are_left_alone(patch: Patch) -> None:
    rules = tuple(rule for rule in planner.RULES[JobPhase.ACTIVE] if rule is not hang.handle_hang)
    patch.setitem(planner.RULES, JobPhase.ACTIVE, rules)


def a_pause_is_a_hang(patch: Patch) -> None:
    patch.setattr(World, "phase_timeout_seconds", lambda _world, _phase: 0.4)


NOTICED_BY: dict[Callable[[Patch], None], int] = {
    dead_branches_count: 3,
    a_store_that_is_away_means_step_0: 21,
    a_store_that_is_away_ends_the_job: 21,
    a_store_that_is_away_is_taken_for_empty: 21,
    an_older_copy_will_do_while_the_store_is_away: 24,
    a_copy_in_one_slot_is_enough: 1,
    memory_is_not_looked_at: 7,
    step_0_is_chosen_in_silence: 0,
    a_model_that_diverged_goes_on_from_the_newest: 5,
    bad_samples_come_back_after_another_failure: 59,
    an_old_look_at_the_run_will_do: 6,
    silence_is_a_fault: 38,
    neighbours_are_not_asked: 32,
    neighbours_are_believed_alone: 11,
    most_pods_can_be_lost: 28,
    old_ranks_live_on: 1,
    ranks_are_started_again_after_a_restart_of_the_agent: 33,
    a_spare_is_told_to_run: 12,
    a_suspended_job_goes_on_as_the_same_attempt: 49,
    ranks_that_hang_are_left_alone: 23,
    a_pause_is_a_hang: 6,
}
"""Maps each mutation to a seed known to detect it, which runs first to save time."""


@pytest.mark.parametrize("broken", NOTICED_BY, ids=lambda broken: broken.__name__)
def test_mutation_is_detected(broken: Callable[[Patch], None], monkeypatch: Patch) -> None:
    broken(monkeypatch)
    stories = (NOTICED_BY[broken], *range(SEEDS))
    wrong = next((said for seed in stories if (said := what_is_wrong(begin(seed))) is not None), None)
    assert wrong is not None, "no scenario detected the mutation"
    print(wrong)
