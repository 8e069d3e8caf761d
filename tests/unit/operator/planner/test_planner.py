"""Runs the planner's table of test cases and checks properties that hold for every plan."""

import sys
from itertools import chain
from types import FrameType
from typing import Any

import pytest

from ciuic.protocol.phases import Phase
from ciuic.protocol.records import CheckpointId
from ciuic_api.reasons import Reason
from ciuic_api.wire.lineage import Attempt, filter_by_lineage
from ciuic_operator import planner
from ciuic_operator.model.world import World
from ciuic_operator.outputs.alerts.triggers import detect_alerts
from ciuic_operator.planner.checkpoints.selection import select_tier
from tests.support.builders import (
    KINDS,
    PODS,
    RankState,
    State,
    as_kind,
    checkpoint,
    committed,
    exited_report,
    job,
    pod,
    quiesced_report,
    replace,
    restarting,
    run_state,
    status,
    training_report,
    world,
)
from tests.unit.operator.planner_cases.catalog import CASES
from tests.unit.operator.planner_cases.fixtures import HEALTHY, NEW_STATUS, Case


def find_mismatch(case: Case) -> str | None:
    """Describe how the plan differs from what the case expects, or return None if it matches."""
    try:
        plan = planner.plan(case.world)
    except LookupError as error:
        return f"no plan: {error!r}"
    if plan.reason is not case.reason:
        return f"{plan.reason}: {plan.message}"
    return None if case.check(plan) else f"check failed: {plan.message} {plan.actions} {plan.status.state}"


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_case(case: Case) -> None:
    assert find_mismatch(case) is None


@pytest.mark.parametrize("rule", list(dict.fromkeys(chain(*planner.RULES.values()))), ids=lambda rule: rule.__name__)
def test_no_rule_can_be_removed(rule: object, monkeypatch: pytest.MonkeyPatch) -> None:
    for phase, rules in planner.RULES.items():
        monkeypatch.setitem(planner.RULES, phase, tuple(other for other in rules if other is not rule))
    assert any(find_mismatch(case) for case in CASES)


@pytest.mark.parametrize("kind", KINDS)
def test_plans_preserve_counters_and_the_committed_checkpoint(kind: str) -> None:
    """Attempt and incarnation numbers never decrease, and the last committed checkpoint is never cleared."""
    for case in CASES:
        before = case.world.job.status
        after = planner.plan(as_kind(case.world, kind)).status
        assert after.attempt >= before.attempt and after.next_incarnation >= before.next_incarnation, case.name
        assert before.last_committed is None or after.last_committed is not None, case.name


def needs_built_in_trainer(case: Case) -> bool:
    """Return whether a case is about something that only the built-in trainer has or guarantees."""
    observed = case.world
    has_stopping_pod = any(not item.active for item in observed.pods) or len(observed.pods) < observed.job.nodes
    return (
        observed.job.spec.elastic is not None
        or (observed.producers is not None and observed.job.spec.training is not None)  # It has the input.
        or bool(observed.schedulers)  # The groups in the cases were built from the trainer's spec.
        or (observed.job.status.ranks_started and has_stopping_pod)  # Script ranks do not stop together.
        or any(rank.phase is not Phase.STEP for rank in observed.ranks if rank.exit_code in (None, 0))
        or any(rank.step == 0 for rank in observed.ranks)  # A script counts as training before its first step.
        or case.reason in (Reason.INVALID_SPEC, Reason.CHECKPOINT_INCOMPATIBLE, Reason.COMPLETED)
    )


def test_scripts_with_a_store_get_the_same_decisions_and_alerts() -> None:
    def decide(observed: World) -> tuple[Reason, list[str]]:
        observed = replace(observed, job=replace(observed.job, has_explicit_run=True))  # Default runs differ by design.
        plan = planner.plan(observed)
        alerts = detect_alerts(replace(observed.job, status=plan.status), observed.job.status, observed.now)
        return plan.reason, [str(alert.kind) for alert in alerts]

    cases = [case for case in CASES if not needs_built_in_trainer(case)]
    assert len(cases) > len(CASES) / 2
    assert {case.name: decide(as_kind(case.world, "script with a directory")) for case in cases} == {
        case.name: decide(case.world) for case in cases
    }


def test_planning_is_deterministic() -> None:
    assert planner.plan(HEALTHY) == planner.plan(HEALTHY)


def count_instructions(world: World) -> int:
    """Count the bytecode instructions of one planner pass, as a machine-independent measure of its cost."""
    count = 0

    def trace(frame: FrameType, event: str, _: Any) -> Any:
        nonlocal count
        frame.f_trace_opcodes = True
        count += event == "opcode"
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        planner.plan(world)
    finally:
        sys.settrace(before)
    return count


def large_world(situation: str, nodes: int) -> World:
    pods = [*map(pod, range(nodes))]
    reports = {slot: training_report(slot) for slot in range(nodes)}
    persisted = status()
    match situation:
        case "created":
            persisted = NEW_STATUS
            pods = []
        case "starting ranks":
            persisted = restarting(last_committed=committed(10))
            reports = {slot: quiesced_report(slot, 2, local_checkpoints=(checkpoint(17),)) for slot in range(nodes)}
        case "a rank dies":
            reports[1] = exited_report(1, -9)
        case "half are lost":
            pods = pods[::2]
    present = {item.slot: reports[item.slot] for item in pods}
    return world(job(persisted, nodes=nodes), tuple(pods), present)


@pytest.mark.parametrize("situation", ["created", "starting ranks", "training", "a rank dies", "half are lost"])
def test_planning_cost_is_linear_in_the_pod_count(situation: str) -> None:
    """A job can have 4096 pods, so a quadratic pass would block all jobs for seconds."""
    assert count_instructions(large_world(situation, 256)) <= 4 * count_instructions(large_world(situation, 64))


def test_highest_step_is_the_one_that_all_ranks_completed() -> None:
    ranks = (RankState(rank=1, phase=Phase.STEP, step=16),)
    plan = planner.plan(
        world(job(status()), PODS, {0: training_report(0, step=17), 1: training_report(1, ranks=ranks)})
    )
    assert plan.status.highest_step == 16


def test_old_peer_report_does_not_lower_the_highest_step() -> None:
    """A crash is reported at once, so the other reports are older."""
    plan = planner.plan(world(job(status()), PODS, {0: training_report(0, step=17), 1: exited_report(1, -9, step=20)}))
    assert plan.status.highest_step == 20


def test_checkpoint_stays_on_the_lineage_after_many_failed_attempts() -> None:
    """There are more attempts than the status has lineage entries. Each loses a pod before it commits a checkpoint."""
    persisted = restarting(last_committed=committed(20))
    for number in range(2, 40):
        run = run_state(number, manifests=(checkpoint(20),), attempts=(Attempt(attempt=1),))
        started = planner.plan(
            world(job(persisted), PODS, {0: quiesced_report(0, number, run=run), 1: quiesced_report(1, number)})
        )
        assert (started.reason, started.status.restored) == (Reason.RESTORING, CheckpointId(step=20, attempt=1))
        lineage = started.directives["pod-0-0"].lineage
        assert filter_by_lineage([checkpoint(20)], number, lineage) == [checkpoint(20)], "agents see it on the lineage"
        lost = planner.plan(world(job(started.status), (pod(0),), {0: training_report(0, number, 21)}))
        assert lost.reason is Reason.POD_DELETED
        persisted = lost.status


def test_new_job_fails_if_the_checkpoints_of_its_run_were_deleted() -> None:
    """The remaining attempt records prove that checkpoints once existed."""
    run = {"attempts": (Attempt(attempt=3),), "owner": None}
    numbered = planner.plan(
        world(job(NEW_STATUS), PODS, {0: quiesced_report(0, 0, run=run_state(0, **run)), 1: quiesced_report(1, 0)})
    ).status
    assert (numbered.attempt, numbered.ranks_started) == (4, False)
    plan = planner.plan(
        world(job(numbered), PODS, {0: quiesced_report(0, 4, run=run_state(4, **run)), 1: quiesced_report(1, 4)})
    )
    assert (plan.reason, plan.status.state) == (Reason.CHECKPOINTS_LOST, State.FAILED)


def test_peer_that_has_not_reconnected_is_assumed_to_have_a_replica() -> None:
    """Otherwise the slot would search only S3 and report a memory-only snapshot as unrestorable."""
    reports = {0: quiesced_report(0, 2, local_checkpoints=(checkpoint(17),)), 1: quiesced_report(1, 2)}
    assert [select_tier(checkpoint(17), slot, reports, nodes=3) for slot in (0, 1)] == ["Memory", "Peer"]
    assert select_tier(checkpoint(17), 1, reports | {2: quiesced_report(2, 2)}, nodes=3) == "Store"
