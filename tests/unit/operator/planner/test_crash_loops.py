"""Tests crash-loop detection, crash-loop backoff and the restart limit."""

from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

from ciuic_api.reasons import Reason
from ciuic_api.status.job import MAX_FAILURE_HISTORY, Failure, Repair, RepairAction, RestartBudget
from ciuic_api.wire.lineage import CheckpointId
from ciuic_operator import planner
from ciuic_operator.model.plan import Plan
from ciuic_operator.model.status import timestamp, update_status
from ciuic_operator.model.world import World
from ciuic_operator.planner.recovery.backoff import INITIAL_BACKOFF_SECONDS
from tests.support.builders import (
    NOW,
    PODS,
    AgentFailure,
    JobStatus,
    State,
    exited_report,
    job,
    status,
    training_report,
    world,
)


def failed(step: int, restored: int, fingerprint: str = "nccl", counted: bool = True) -> Failure:
    return Failure(
        at="2026-11-30T11:30:00Z",
        reason="RankFailed" if counted else "PodLost",
        fingerprint=fingerprint,
        counts_toward_limit=counted,
        step=step,
        restored=CheckpointId(step=restored, attempt=1),
        cause="",
    )


SETBACK = failed(1000, 500, counted=False)


@pytest.mark.parametrize(
    ("history", "step", "ends"),
    [
        ((failed(1000, 990), failed(995, 990)), 992, True),
        ((failed(1000, 990), failed(995, 990)), 1010, False),
        ((failed(1000, 990), SETBACK, failed(700, 690)), 900, False),
        ((failed(1000, 490), SETBACK, failed(700, 490)), 700, True),
        (tuple(failed(1000, 990, f"error {number % 2}") for number in range(6)), 1000, False),
        (tuple(failed(1000, 990, f"error {number % 2}") for number in range(7)), 1000, True),
        (tuple(failed(1000 + number, 990, f"error {number % 2}") for number in range(7)), 1007, False),
    ],
    ids=[
        "three identical failures",
        "with progress",
        "node loss restored an older step",
        "node loss did not restore an older step",
        "seven different failures",
        "eight different failures",
        "eight with progress",
    ],
)
def test_repeated_failures_without_progress_fail_the_job(history: tuple[Failure, ...], step: int, ends: bool) -> None:
    error = AgentFailure(reason="RankExited", message="", rank=0, fingerprint="nccl", at_seconds_ago=0.1)
    persisted = status(
        failure_history=history,
        highest_step=1000,
        restored=CheckpointId(step=500, attempt=1),
        start_time="2026-11-30T08:00:00Z",
    )
    base = world(
        job(persisted, training={"steps": 5000}),
        PODS,
        {0: exited_report(0, 1, step=step, failure=error), 1: training_report(1, step=step)},
    )
    assert (planner.plan(base).reason is Reason.CRASH_LOOP) == ends


FAILED_ONCE = status(
    State.RESTARTING, highest_step=17, failure_history=(failed(17, 16),), start_time="2026-11-30T08:00:00Z"
)
"""This job has made no progress since its last failure."""
LONG_AGO = failed(17, 16).model_copy(update={"at": "2026-11-30T10:00:00Z"})


def stale_handle_world(
    persisted: JobStatus, seconds: float = 0.0, *, step: int = 17, fingerprint: str = "nccl", **fields: Any
) -> World:
    """Build a world in which a rank failed with a stale file handle two seconds before NOW."""
    error = AgentFailure(
        reason="RankExited",
        message="",
        rank=1,
        fingerprint=fingerprint,
        cause="Stale file handle",
        at_seconds_ago=2 + seconds,
    )
    reports = {
        0: training_report(0, persisted.attempt, step),
        1: exited_report(1, 1, persisted.attempt, step, failure=error),
    }
    return replace(
        world(job(persisted, **fields or {"training": {"steps": 5000}}), PODS, reports),
        now=NOW + timedelta(seconds=seconds),
    )


def start_ranks(plan: Plan) -> JobStatus:
    return plan.status.model_copy(update={"ranks_started": True})


def test_last_attempt_of_a_crash_loop_backs_off_for_a_minute() -> None:
    delayed = planner.plan(stale_handle_world(FAILED_ONCE))
    assert (delayed.reason, delayed.status.state, delayed.status.attempt) == (Reason.RANK_FAILED, State.RESTARTING, 1)
    assert delayed.status.problem is not None and delayed.status.problem.cause.endswith(
        "The restart is delayed until 2026-11-30T12:01:00Z because the job has failed again without progress."
    )
    assert (
        delayed.urgent
        and delayed.recheck_after == INITIAL_BACKOFF_SECONDS
        and delayed.status.failure_history == FAILED_ONCE.failure_history
    )
    assert planner.plan(stale_handle_world(delayed.status, 59)).recheck_after == 1
    again = planner.plan(stale_handle_world(delayed.status, INITIAL_BACKOFF_SECONDS))
    assert (again.status.attempt, again.status.backoff) == (2, None)
    assert again.status.budget is not None and again.status.budget.used == 1, "the restart counts toward the limit"
    stages = again.status.failure_history[-1].stages
    assert stages is not None and (stages.detect, stages.decide) == (2100, 60000)
    replaced = Repair(slot=1, action=RepairAction.REPLACE_POD, incarnation=0, boot="", step=17, at=timestamp(NOW))
    ends = planner.plan(stale_handle_world(update_status(start_ranks(again), repairs=(replaced,)), 62))
    assert ends.reason is Reason.CRASH_LOOP, "there is only one backoff"


def test_manual_restart_skips_crash_loop_backoff() -> None:
    base = stale_handle_world(planner.plan(stale_handle_world(FAILED_ONCE)).status, 5)
    assert planner.plan(replace(base, job=replace(base.job, restart_request="now"))).status.attempt == 2


@pytest.mark.parametrize(
    ("description", "before", "fields"),
    [
        ("the job never made progress", {"highest_step": 0, "failure_history": (failed(0, 0),)}, {"step": 0}),
        ("progress between the failures", {}, {"step": 18}),
        ("a different failure", {}, {"fingerprint": "cuda"}),
        ("the first failure", {"failure_history": ()}, {}),
        ("a script with the same failure long ago", {"failure_history": (LONG_AGO,)}, {"command": ["x"]}),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_other_failures_restart_without_backoff(
    description: str, before: dict[str, Any], fields: dict[str, Any]
) -> None:
    assert planner.plan(stale_handle_world(FAILED_ONCE.model_copy(update=before), **fields)).status.attempt == 2, (
        description
    )


def test_script_past_minimum_uptime_backs_off() -> None:
    script = FAILED_ONCE.model_copy(
        update={"highest_step": 0, "min_uptime_reached": True, "failure_history": (failed(0, 0),)}
    )
    assert planner.plan(stale_handle_world(script, step=0, command=["x"])).status.backoff is not None


def test_restarts_with_future_timestamps_do_not_count() -> None:
    """Future timestamps appear when the clock is set back."""
    spent = status(budget=RestartBudget(times=("2026-12-01T12:00:00Z",) * 10))
    after = planner.plan(world(job(spent), PODS, {0: exited_report(0, 1), 1: training_report(1)})).status
    assert after.state is State.RESTARTING and after.budget == RestartBudget(times=("2026-11-30T12:00:00Z",))


@pytest.mark.parametrize(("recent", "reason"), [(9, Reason.RANK_FAILED), (10, Reason.RESTART_LIMIT_EXCEEDED)])
def test_restart_limit_uses_a_sliding_window(recent: int, reason: Reason) -> None:
    budget = RestartBudget(times=("2026-11-30T10:59:59Z", *["2026-11-30T11:59:00Z"] * recent))
    plan = planner.plan(stale_handle_world(status(budget=budget)))
    assert plan.reason is reason
    assert plan.status.budget is not None and plan.status.budget.used == recent + 1


def preempt_repeatedly(current: JobStatus) -> JobStatus:
    for _ in range(MAX_FAILURE_HISTORY + 1):
        plan = planner.plan(world(job(current), PODS[:1], {0: training_report(0, current.attempt)}))
        assert plan.reason is Reason.POD_DELETED
        current = start_ranks(plan)
    return current


@pytest.mark.parametrize(("setback", "is_loop"), [((), True), ((failed(17, 5, counted=False),), False)])
def test_preemptions_neither_hide_nor_create_a_crash_loop(setback: tuple[Failure, ...], is_loop: bool) -> None:
    before = FAILED_ONCE.model_copy(update={"failure_history": (failed(17, 16), failed(17, 16), *setback)})
    assert (planner.plan(stale_handle_world(preempt_repeatedly(before))).reason is Reason.CRASH_LOOP) == is_loop


def test_rollbacks_stay_in_the_history_after_many_other_failures() -> None:
    rollbacks = (failed(17, 16).model_copy(update={"reason": "RolledBack"}),) * 2
    before = FAILED_ONCE.model_copy(
        update={"failure_history": rollbacks + tuple(failed(step, 16) for step in range(20, 30))}
    )
    assert preempt_repeatedly(before).failure_history[:2] == rollbacks
