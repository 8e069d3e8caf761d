"""When a job that fails again and again ends or waits, and when it has got somewhere in between."""

from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

from ciuic_api.reasons import Reason
from ciuic_api.status.job import MAX_FAILURE_HISTORY, CheckpointRef, FailureRecord, RestartBudget
from ciuic_operator import planner
from ciuic_operator.core.model import Plan, World
from ciuic_operator.planner.recovery.backoff import INITIAL_BACKOFF_SECONDS
from tests.support.builders import NOW, PODS, AgentFailure, JobStatus, State, ended, job, status, trains, world


def failed(step: int, restored: int, fingerprint: str = "nccl", counted: bool = True) -> FailureRecord:
    return FailureRecord(
        at="2026-11-30T11:30:00Z",
        reason="RankFailed" if counted else "PodLost",
        fingerprint=fingerprint,
        counts_toward_limit=counted,
        step=step,
        restored=CheckpointRef(step=restored, attempt=1),
    )


THROWN_BACK = failed(1000, 500, counted=False)


@pytest.mark.parametrize(
    ("ledger", "step", "ends"),
    [
        ((failed(1000, 990), failed(995, 990)), 992, True),
        ((failed(1000, 990), failed(995, 990)), 1010, False),
        ((failed(1000, 990), THROWN_BACK, failed(700, 690)), 900, False),
        ((failed(1000, 490), THROWN_BACK, failed(700, 490)), 700, True),
        (tuple(failed(1000, 990, f"error {number % 2}") for number in range(6)), 1000, False),
        (tuple(failed(1000, 990, f"error {number % 2}") for number in range(7)), 1000, True),
        (tuple(failed(1000 + number, 990, f"error {number % 2}") for number in range(7)), 1007, False),
    ],
    ids=[
        "the same three times",
        "with progress",
        "a lost node threw it back further",
        "a lost node threw it back no further",
        "seven different ones",
        "eight different ones",
        "eight with progress",
    ],
)
def test_a_job_that_gets_nowhere_ends(ledger: tuple[FailureRecord, ...], step: int, ends: bool) -> None:
    error = AgentFailure(reason="RankExited", message="", rank=0, fingerprint="nccl", at_seconds_ago=0.1)
    now = status(
        failure_history=ledger,
        highest_step=1000,
        restored=CheckpointRef(step=500, attempt=1),
        start_time="2026-11-30T08:00:00Z",
    )
    of = world(
        job(now, training={"steps": 5000}), PODS, {0: ended(0, 1, step=step, failure=error), 1: trains(1, step=step)}
    )
    assert (planner.plan(of).reason is Reason.CRASH_LOOP) == ends


RAN = status(State.RESTARTING, highest_step=17, failure_history=(failed(17, 16),), start_time="2026-11-30T08:00:00Z")
"""Its ranks have not got anywhere since the failure."""
LONG_AGO = failed(17, 16).model_copy(update={"at": "2026-11-30T10:00:00Z"})


def stale(now: JobStatus, seconds: float = 0.0, *, step: int = 17, fingerprint: str = "nccl", **fields: Any) -> World:
    """A rank could not read its data two seconds before."""
    error = AgentFailure(
        reason="RankExited",
        message="",
        rank=1,
        fingerprint=fingerprint,
        cause="Stale file handle",
        at_seconds_ago=2 + seconds,
    )
    reports = {0: trains(0, now.attempt, step), 1: ended(1, 1, now.attempt, step, failure=error)}
    return replace(
        world(job(now, **fields or {"training": {"steps": 5000}}), PODS, reports), now=NOW + timedelta(seconds=seconds)
    )


def goes_on(plan: Plan) -> JobStatus:
    return plan.status.model_copy(update={"ranks_started": True})


def test_the_last_try_waits_a_minute() -> None:
    held = planner.plan(stale(RAN))
    assert (held.reason, held.status.state, held.status.attempt) == (Reason.RANK_FAILED, State.RESTARTING, 1)
    assert held.message.endswith(
        "Stale file handle; the same failure came twice without progress: the restart waits until 2026-11-30T12:01:00Z"
    )
    assert (
        held.urgent
        and held.recheck_after == INITIAL_BACKOFF_SECONDS
        and held.status.failure_history == RAN.failure_history
    )
    assert planner.plan(stale(held.status, 59)).recheck_after == 1
    again = planner.plan(stale(held.status, INITIAL_BACKOFF_SECONDS))
    assert (again.status.attempt, again.status.backoff) == (2, None)
    assert again.status.budget is not None and again.status.budget.used == 1, "it was the job's own"
    stages = again.status.failure_history[-1].stages
    assert stages is not None and (stages.detect, stages.decide) == (2100, 60000)
    ends = planner.plan(stale(goes_on(again), 62))
    assert ends.reason is Reason.CRASH_LOOP, "it has waited"


def test_who_asks_for_a_restart_does_not_wait() -> None:
    seen = stale(planner.plan(stale(RAN)).status, 5)
    assert planner.plan(replace(seen, job=replace(seen.job, restart_asked="now"))).status.attempt == 2


@pytest.mark.parametrize(
    ("why", "before", "fields"),
    [
        ("it has never got anywhere", {"highest_step": 0, "failure_history": (failed(0, 0),)}, {"step": 0}),
        ("it got further in between", {}, {"step": 18}),
        ("another failure", {}, {"fingerprint": "cuda"}),
        ("the first one", {"failure_history": ()}, {}),
        ("a script that failed alike long ago", {"failure_history": (LONG_AGO,)}, {"command": ["x"]}),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_all_others_are_made_at_once(why: str, before: dict[str, Any], fields: dict[str, Any]) -> None:
    assert planner.plan(stale(RAN.model_copy(update=before), **fields)).status.attempt == 2, why


def test_a_script_that_has_run_for_long_waits_too() -> None:
    script = RAN.model_copy(update={"highest_step": 0, "min_uptime_reached": True, "failure_history": (failed(0, 0),)})
    assert planner.plan(stale(script, step=0, command=["x"])).status.backoff is not None


def test_a_budget_from_a_time_to_come_is_none() -> None:
    """The clock was put back since."""
    spent = status(budget=RestartBudget(times=("2026-12-01T12:00:00Z",) * 10))
    after = planner.plan(world(job(spent), PODS, {0: ended(0, 1), 1: trains(1)})).status
    assert after.state is State.RESTARTING and after.budget == RestartBudget(times=("2026-11-30T12:00:00Z",))


@pytest.mark.parametrize(("recent", "reason"), [(9, Reason.RANK_FAILED), (10, Reason.RESTART_LIMIT_EXCEEDED)])
def test_restart_limit_uses_a_sliding_window(recent: int, reason: Reason) -> None:
    budget = RestartBudget(times=("2026-11-30T10:59:59Z", *["2026-11-30T11:59:00Z"] * recent))
    plan = planner.plan(stale(status(budget=budget)))
    assert plan.reason is reason
    assert plan.status.budget is not None and plan.status.budget.used == recent + 1


def preempt_repeatedly(current: JobStatus) -> JobStatus:
    for _ in range(MAX_FAILURE_HISTORY + 1):
        plan = planner.plan(world(job(current), PODS[:1], {0: trains(0, current.attempt)}))
        assert plan.reason is Reason.POD_DELETED
        current = goes_on(plan)
    return current


@pytest.mark.parametrize(("setback", "is_loop"), [((), True), ((failed(17, 5, counted=False),), False)])
def test_preemptions_neither_hide_nor_create_a_crash_loop(setback: tuple[FailureRecord, ...], is_loop: bool) -> None:
    before = RAN.model_copy(update={"failure_history": (failed(17, 16), failed(17, 16), *setback)})
    assert (planner.plan(stale(preempt_repeatedly(before))).reason is Reason.CRASH_LOOP) == is_loop


def test_rollbacks_stay_in_the_history_after_many_other_failures() -> None:
    rollbacks = (failed(17, 16).model_copy(update={"reason": "RolledBack"}),) * 2
    before = RAN.model_copy(update={"failure_history": rollbacks + tuple(failed(step, 16) for step in range(20, 30))})
    assert preempt_repeatedly(before).failure_history[:2] == rollbacks
