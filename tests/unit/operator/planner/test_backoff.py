"""Tests restart backoff when many jobs, or several nodes of one job, fail together."""

from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

from ciuic_api.reasons import Reason
from ciuic_api.status.job import CorrelatedFailure, Failure
from ciuic_operator import planner
from ciuic_operator.model.plan import Plan
from ciuic_operator.model.world import NamespaceHealth, Node, World
from ciuic_operator.planner.recovery.backoff import INITIAL_BACKOFF_SECONDS, count_failing_jobs
from tests.support.builders import (
    NOW,
    PODS,
    AgentFailure,
    JobStatus,
    State,
    committed,
    exited_report,
    job,
    pod,
    status,
    training_report,
    world,
)
from tests.unit.operator.planner_cases.fixtures import KILLED, ONE_DEAD

LATER = 1800.0
MANY_FAILING = NamespaceHealth(jobs=9, failing=5)
FAILED_LONG_AGO = AgentFailure(reason="RankExited", message="", rank=1, at_seconds_ago=62.0)


CORRELATED = {
    "at": "2026-11-30T11:59:00Z",
    "cause": "",
    "fingerprint": "k",
    "counts_toward_limit": False,
    "correlated": True,
    "step": 0,
}
"""These fields describe a correlated failure in the failure history."""
RESTARTED_ONCE = status(
    highest_step=1, failure_history=(Failure.model_validate(CORRELATED | {"reason": "RankKilled"}),)
)
"""This job had a correlated failure a minute ago and was restarted immediately."""


def plan_killed_rank(
    persisted: JobStatus, seconds: float = 0.0, fleet: NamespaceHealth = MANY_FAILING, **fields: Any
) -> Plan:
    """Plan a job in which one rank was killed."""
    base = world(job(persisted, **fields), PODS, ONE_DEAD, namespace_health=fleet)
    return planner.plan(replace(base, now=NOW + timedelta(seconds=seconds)))


def test_correlated_failure_restarts_after_backoff() -> None:
    delayed = plan_killed_rank(RESTARTED_ONCE)
    assert (delayed.reason, delayed.status.state, delayed.status.attempt) == (
        Reason.CORRELATED_FAILURE,
        State.RESTARTING,
        1,
    )
    assert "5 of 9 jobs in the namespace failed within a minute" in delayed.message and "SIGKILL" in delayed.message
    assert (
        delayed.urgent
        and delayed.recheck_after == INITIAL_BACKOFF_SECONDS
        and delayed.status.failure_history == RESTARTED_ONCE.failure_history
    )
    again = plan_killed_rank(delayed.status, 5, fleet=NamespaceHealth())
    assert again.reason is Reason.CORRELATED_FAILURE and again.status.backoff == delayed.status.backoff, (
        "backoff continues when other jobs stop failing"
    )
    assert not again.urgent
    restarted = plan_killed_rank(delayed.status, INITIAL_BACKOFF_SECONDS, fleet=NamespaceHealth())
    assert (restarted.reason, restarted.status.attempt, restarted.status.backoff) == (Reason.RANK_KILLED, 2, None)
    assert restarted.status.budget is None and restarted.status.restarts.disruption == 1, (
        "the restart is exempt from the limit"
    )


def test_first_correlated_failure_restarts_immediately() -> None:
    """The other failures may be unrelated, such as a broken hyperparameter sweep."""
    plan = plan_killed_rank(status())
    assert (plan.reason, plan.status.attempt) == (Reason.RANK_KILLED, 2)
    assert plan.status.budget is None and plan.status.failure_history[-1].correlated


def test_setting_the_clock_back_does_not_extend_backoff() -> None:
    delayed = plan_killed_rank(RESTARTED_ONCE, LATER)
    assert (
        delayed.reason is Reason.CORRELATED_FAILURE
        and plan_killed_rank(delayed.status, fleet=NamespaceHealth()).status.attempt == 2
    )


def fail_repeatedly(base: World) -> tuple[list[float], Plan]:
    """Repeat the failure until the job fails. Return the correlated backoffs in seconds and the last plan."""
    backoffs: list[float] = []
    for _ in range(40):
        plan = planner.plan(base)
        if plan.status.state is State.FAILED:
            return backoffs, plan
        if plan.reason is Reason.CORRELATED_FAILURE:
            backoffs.append(plan.recheck_after)
        running = plan.status.model_copy(update={"ranks_started": True, "attempt": 1, "state": State.RUNNING})
        base = replace(
            base, job=replace(base.job, status=running), now=base.now + timedelta(seconds=plan.recheck_after)
        )
    raise AssertionError("the crash loop never ended")


@pytest.mark.parametrize(
    ("limit_seconds", "expected"),
    [(3600, [60, 120, 240, 480, 900, 900, 840]), (200, [60, 80]), (0, [])],
)
@pytest.mark.parametrize("spec", [{}, {"command": ("python", "train.py")}], ids=["trainer", "script"])
def test_backoff_doubles_until_the_limit_and_ends_in_a_crash_loop(
    limit_seconds: int, expected: list[int], spec: dict[str, Any]
) -> None:
    base = world(
        job(status(), **spec),
        PODS,
        ONE_DEAD,
        namespace_health=MANY_FAILING,
        max_correlated_backoff_seconds=limit_seconds,
    )
    backoffs, last = fail_repeatedly(base)
    assert (backoffs, last.reason) == (expected, Reason.CRASH_LOOP)


@pytest.mark.parametrize(
    ("fields", "backs_off"),
    [({}, False), ({"last_committed": committed(10)}, True), ({"min_uptime_reached": True}, True)],
)
def test_only_jobs_that_made_progress_are_exempt(fields: dict[str, Any], backs_off: bool) -> None:
    dead = {0: training_report(0, step=0), 1: exited_report(1, -9, step=0, failure=KILLED.failure)}
    backoffs, last = fail_repeatedly(world(job(status(**fields)), PODS, dead, namespace_health=MANY_FAILING))
    assert (bool(backoffs), last.reason) == (backs_off, Reason.CRASH_LOOP)


def after_backoff(backoff_seconds: int, step: int) -> JobStatus:
    record = CorrelatedFailure(backoff_seconds=backoff_seconds, last_restart_time="2026-11-30T12:00:00Z", step=step)
    return status(correlated_failure=record)


@pytest.mark.parametrize(("seconds", "step", "counted"), [(60, 0, True), (90_000, 1000, True), (90_000, 0, False)])
def test_the_total_resets_only_after_a_window_and_progress(seconds: int, step: int, counted: bool) -> None:
    assert (
        plan_killed_rank(after_backoff(1800, step), seconds).status.failure_history[-1].counts_toward_limit == counted
    )


@pytest.mark.parametrize(("seconds", "step", "counted"), [(300, 1000, False), (300, 0, True), (700, 1000, True)])
def test_a_quick_recurrence_without_progress_is_still_correlated(seconds: int, step: int, counted: bool) -> None:
    assert (
        plan_killed_rank(after_backoff(60, step), seconds, fleet=NamespaceHealth())
        .status.failure_history[-1]
        .counts_toward_limit
        == counted
    )


def test_neither_a_backoff_nor_its_end_counts_as_a_new_failure() -> None:
    def count(persisted: JobStatus, seconds: int) -> int:
        return count_failing_jobs([job(persisted)], NOW + timedelta(seconds=seconds))[job().namespace].failing

    waiting = plan_killed_rank(RESTARTED_ONCE).status
    dead = {0: training_report(0), 1: exited_report(1, -9, failure=FAILED_LONG_AGO)}
    restarted = planner.plan(replace(world(job(waiting), PODS, dead), now=NOW + timedelta(seconds=60))).status
    assert (count(waiting, 1), count(waiting, 61), count(restarted, 61)) == (1, 0, 0)


@pytest.mark.parametrize(
    ("fleet", "waits"),
    [
        (NamespaceHealth(jobs=4, failing=4), False),
        (NamespaceHealth(jobs=50, failing=5), True),
        (NamespaceHealth(jobs=1000, failing=99), False),
    ],
)
def test_correlation_needs_a_minimum_count_and_fraction_of_jobs(fleet: NamespaceHealth, waits: bool) -> None:
    assert (plan_killed_rank(RESTARTED_ONCE, fleet=fleet).reason is Reason.CORRELATED_FAILURE) == waits


def test_manual_restart_skips_backoff() -> None:
    delayed = plan_killed_rank(RESTARTED_ONCE)
    base = world(replace(job(delayed.status), restart_request="now"), PODS, ONE_DEAD, namespace_health=MANY_FAILING)
    assert planner.plan(base).status.attempt == 2


def test_manual_restart_clears_backoff_while_ranks_are_running() -> None:
    """The ranks were stalled when the backoff began, so there is no rank failure that would clear it."""
    delayed = plan_killed_rank(RESTARTED_ONCE).status
    base = world(
        replace(job(delayed), restart_request="now"),
        PODS,
        {0: training_report(0), 1: training_report(1)},
        namespace_health=MANY_FAILING,
    )
    plan = planner.plan(base)
    assert (plan.reason, plan.status.attempt, plan.status.backoff) == (Reason.RESTART_REQUESTED, 2, None)


def test_backoff_does_not_count_as_detection_time() -> None:
    delayed = plan_killed_rank(RESTARTED_ONCE).status
    dead = {0: training_report(0), 1: exited_report(1, -9, failure=FAILED_LONG_AGO)}
    plan = planner.plan(replace(world(job(delayed), PODS, dead), now=NOW + timedelta(seconds=60)))
    entry = plan.status.failure_history[-1]
    assert plan.status.attempt == 2 and entry.stages is not None
    assert (entry.stages.detect, entry.stages.decide) == (2100, 60000)


def test_recovery_time_of_a_pod_failure_includes_backoff() -> None:
    gone = (pod(0, phase="Failed"), pod(1, phase="Failed"))
    delayed = planner.plan(world(job(RESTARTED_ONCE), gone, namespace_health=MANY_FAILING)).status
    plan = planner.plan(replace(world(job(delayed), gone), now=NOW + timedelta(seconds=60)))
    assert plan.status.failure_history[-1].failed_at == "2026-11-30T12:00:00.000Z"


def test_ranks_that_recover_during_backoff_are_not_restarted() -> None:
    """This happens when shared storage returns after an outage."""
    delayed = plan_killed_rank(RESTARTED_ONCE)
    base = world(
        job(delayed.status), PODS, {0: training_report(0), 1: training_report(1)}, namespace_health=MANY_FAILING
    )
    plan = planner.plan(base)
    assert (plan.reason, plan.status.state, plan.status.backoff) == (Reason.TRAINING, State.RUNNING, None)


def test_suspension_clears_backoff() -> None:
    delayed = plan_killed_rank(RESTARTED_ONCE).status
    stopped = plan_killed_rank(delayed, runPolicy={"suspend": True})
    assert stopped.reason is Reason.SUSPENDING
    assert plan_killed_rank(stopped.status).status.backoff is None, "backoff must not apply to later failures"


def test_job_without_watchdog_fails_without_backoff() -> None:
    assert plan_killed_rank(status(), watchdog=False).reason is Reason.WATCHDOG_OFF


def two_lost_nodes(persisted: JobStatus) -> World:
    lost = {name: Node(name=name, ready=False, unreachable=True) for name in ("node0", "node1")}
    return world(
        job(persisted, nodes=3),
        (pod(0, deleting=True), pod(1, deleting=True), pod(2)),
        {2: training_report(2)},
        nodes=lost,
    )


def test_repeated_multi_node_failure_backs_off() -> None:
    first = planner.plan(two_lost_nodes(status()))
    assert (first.reason, first.status.attempt) == (Reason.NODE_LOST, 2)
    assert first.status.failure_history[-1].node is None and "2 nodes failed at the same time" in first.message
    again = first.status.model_copy(update={"ranks_started": True, "state": State.RUNNING})
    delayed = planner.plan(two_lost_nodes(again))
    assert delayed.reason is Reason.CORRELATED_FAILURE and delayed.recheck_after == INITIAL_BACKOFF_SECONDS


def test_cascading_rank_failures_are_not_correlated() -> None:
    base = world(job(status()), PODS, {0: exited_report(0, 1), 1: KILLED})
    plan = planner.plan(base)
    assert plan.status.failure_history[-1].node == "node1" and not plan.status.failure_history[-1].correlated
