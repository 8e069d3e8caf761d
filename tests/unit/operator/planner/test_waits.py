"""Tests the timers of waits and stops over long periods, without simulating every second."""

from collections.abc import Callable, Iterator
from datetime import timedelta

import pytest

from ciuic.protocol.records import STOPPED_EXIT_CODE
from ciuic_api.reasons import Reason
from ciuic_api.status.job import TERMINAL, State
from ciuic_api.status.waits import Escalation, StopCause, WaitKind
from ciuic_operator import planner
from ciuic_operator.model.plan import DeletePod, Plan
from ciuic_operator.model.status import find_warning, is_blocked
from ciuic_operator.model.world import World
from ciuic_operator.planner.stop import POLICIES, UPLOAD_LIMIT_SECONDS
from ciuic_operator.planner.waits import SERIES_LIMIT_SECONDS
from tests.support.builders import (
    NOW,
    PATH,
    PODS,
    agent_warnings,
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
from tests.unit.operator.planner_cases.fixtures import Case

SCRIPT = job(restarting(), command=["python", "train.py"], checkpoint={"path": PATH, "run": "team/x"})
UNVERIFIED = world(SCRIPT, PODS, {0: quiesced_report(0, 2), 1: quiesced_report(1, 2, preflight=None)})
UNSCANNED = world(SCRIPT, PODS, {0: quiesced_report(0, 2, run=run_state(1)), 1: quiesced_report(1, 2)})


def run(observe: Callable[[int], World], times: range) -> Iterator[tuple[int, Plan]]:
    """Plan at each of the times, in seconds from now, and carry the status over. No action has any effect."""
    persisted = observe(times[0]).job.status
    for seconds in times:
        plan = planner.plan(replace(observe(seconds).with_status(persisted), now=NOW + timedelta(seconds=seconds)))
        persisted = plan.status
        yield seconds, plan


def list_deletions(plans: Iterator[tuple[int, Plan]]) -> list[tuple[int, str]]:
    return [(seconds, item.name) for seconds, plan in plans for item in plan.actions if isinstance(item, DeletePod)]


def is_overdue(plan: Plan) -> bool:
    return find_warning(plan.status, Reason.WAIT_OVERDUE) is not None


def test_every_cause_of_a_stop_has_a_policy() -> None:
    assert set(POLICIES) == set(StopCause)


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.name)
def test_job_in_a_frozen_cluster_ends_up_with_an_alert(case: Case) -> None:
    """Whatever the situation, a job for which nothing changes any more is training, finished, parked or reported."""
    base = replace(case.world, server_uptime_seconds=1e9)
    *_, (_, plan) = run(lambda _: base, range(0, 3 * SERIES_LIMIT_SECONDS + 1, SERIES_LIMIT_SECONDS // 2))
    wait = plan.status.wait
    if base.job.deleting or plan.status.state in (State.RUNNING, *TERMINAL):
        return
    assert wait is not None
    assert wait.kind.escalation is Escalation.NONE or is_blocked(plan.status) or is_overdue(plan), wait


@pytest.mark.parametrize(("base", "blocked"), [(UNVERIFIED, "tiny-1-1"), (UNSCANNED, "tiny-0-0")])
def test_blocked_pod_is_replaced_once_and_stays_reported(base: World, blocked: str) -> None:
    plans = list(run(lambda _: base, range(0, 7200, 60)))
    assert list_deletions(iter(plans)) == [(300, blocked)]
    assert all(is_overdue(plan) == (seconds >= 300) for seconds, plan in plans)


def test_restarted_operator_does_not_escalate_at_once() -> None:
    plans = run(lambda seconds: replace(UNVERIFIED, server_uptime_seconds=max(0, seconds - 600)), range(0, 700, 10))
    assert list_deletions(plans) == [(660, "tiny-1-1")]


def test_alternating_short_waits_are_reported() -> None:
    disconnected = replace(UNVERIFIED, agents={})
    plans = run(lambda seconds: disconnected if seconds % 200 else UNVERIFIED, range(0, 4000, 100))
    assert next(seconds for seconds, plan in plans if is_overdue(plan)) == SERIES_LIMIT_SECONDS


def test_time_with_an_alert_does_not_count_against_later_waits() -> None:
    pending = world(SCRIPT, (PODS[0], pod(1, node=None, phase="Pending", unschedulable="0/2 nodes")))
    *_, (_, plan) = run(lambda seconds: pending if seconds < 600 else UNVERIFIED, range(0, 900, 100))
    wait = plan.status.wait
    assert wait is not None and (wait.kind, plan.status.wait_series_since) == (
        WaitKind.QUIESCENCE,
        "2026-11-30T12:10:00Z",
    )


def test_active_uploads_extend_a_stop_up_to_its_limit() -> None:
    reports = {slot: exited_report(slot, STOPPED_EXIT_CODE, upload_idle_seconds=0.0) for slot in (0, 1)}
    base = world(job(status(), runPolicy={"suspend": True}), PODS, reports)
    plans = list(run(lambda _: base, range(0, UPLOAD_LIMIT_SECONDS + 1, 20)))
    assert {seconds for seconds, _ in list_deletions(iter(plans))} == {UPLOAD_LIMIT_SECONDS}
    assert [seconds for seconds, plan in plans if is_overdue(plan)] == [UPLOAD_LIMIT_SECONDS]


def test_stop_begins_again_if_the_clock_is_set_back() -> None:
    base = world(job(status(), runPolicy={"suspend": True}), PODS, {0: training_report(0), 1: training_report(1)})
    (_, first), (_, second) = run(lambda _: base, range(0, -7201, -7200))
    assert first.status.stop is not None and second.status.stop is not None
    assert (first.status.stop.deadline, second.status.stop.deadline) == ("2026-11-30T12:05:00Z", "2026-11-30T10:05:00Z")


def test_blocked_volume_is_named_while_a_restart_waits_for_it() -> None:
    warnings = agent_warnings("VolumeBlocked", "The volume of /output is not responding.")
    reports = {0: quiesced_report(0, 2), 1: quiesced_report(1, 2, preflight=None, warnings=warnings)}
    blocked = planner.plan(world(SCRIPT, PODS, reports)).status
    warning = find_warning(blocked, Reason.VOLUME_BLOCKED)
    assert warning is not None and "/output" in warning.cause
    assert find_warning(planner.plan(UNVERIFIED.with_status(blocked)).status, Reason.VOLUME_BLOCKED) is None
