"""Tests that all ranks of a custom script get the grace period, and that attempts do not overlap."""

import pytest

from ciuic_api.reasons import Reason
from ciuic_api.status.job import JobStatus, State
from ciuic_api.wire.messages import Report
from ciuic_operator import planner
from ciuic_operator.model.world import Node, Pod
from tests.support.builders import (
    PATH,
    exited_report,
    pod,
    quiesced_report,
    replace,
    restarting,
    status,
    training_report,
)
from tests.unit.operator.planner.worlds import script_world

EVICTED = pod(1, deleting=True, status_reason="EvictionByEvictionAPI")
RUNNING_PEER = {pod(0): training_report(0)}


@pytest.fixture
def draining() -> JobStatus:
    return planner.plan(script_world(status(), RUNNING_PEER | {EVICTED: training_report(1)})).status


@pytest.mark.parametrize(
    ("leaving", "report"),
    [
        (EVICTED, training_report(1)),
        (pod(1, deleting=True), exited_report(1, -15)),
        (pod(1), training_report(1, terminating=True)),
        (pod(1, phase="Failed", status_reason="Evicted"), training_report(1)),
    ],
    ids=["evicted", "deleted without a signal handler", "node shutdown", "already terminated"],
)
@pytest.mark.parametrize("watchdog", [True, False])
def test_peers_of_a_terminating_pod_get_sigterm(leaving: Pod, report: Report, watchdog: bool) -> None:
    plan = planner.plan(script_world(status(), RUNNING_PEER | {leaving: report}, watchdog=watchdog))
    directive = plan.directives["pod-0-0"]
    assert plan.reason is Reason.DRAINING and plan.urgent
    assert (directive.attempt, directive.stop, directive.grace_seconds) == (1, True, 30)


def test_peers_keep_their_grace_period_after_the_pod_is_gone(draining: JobStatus) -> None:
    plan = planner.plan(script_world(draining, RUNNING_PEER, seconds=29))
    assert plan.status.attempt == 1 and plan.directives["pod-0-0"].stop


@pytest.mark.parametrize("exit_code", [0, 1, 143, -9])
def test_drain_ends_with_an_uncounted_restart_for_any_exit_code(draining: JobStatus, exit_code: int) -> None:
    plan = planner.plan(script_world(draining, {pod(0): exited_report(0, exit_code)}))
    assert (plan.reason, plan.status.attempt, plan.status.restarts.disruption) == (Reason.POD_EVICTED, 2, 1)
    assert plan.status.stop is None and plan.status.failures_without_progress == 0
    assert plan.status.last_failure is not None and plan.status.last_failure.node == "node1"


def test_drained_script_that_exits_zero_is_not_complete(draining: JobStatus) -> None:
    reports = {pod(slot): exited_report(slot, 0, uploads_done=True) for slot in (0, 1)}
    assert planner.plan(script_world(draining, reports)).status.state is State.RESTARTING


@pytest.mark.parametrize(
    ("connected", "seconds", "attempt"),
    [(True, 31, 1), (True, 61, 2), (False, 29, 1), (False, 31, 2)],
)
def test_restart_waits_a_limited_time_for_the_terminating_pod(
    draining: JobStatus, connected: bool, seconds: int, attempt: int
) -> None:
    observed = script_world(draining, {pod(0): exited_report(0, 0), EVICTED: training_report(1)}, seconds)
    agents = {**observed.agents, EVICTED.uid: replace(observed.agents[EVICTED.uid], connected=connected)}
    assert planner.plan(replace(observed, agents=agents)).status.attempt == attempt


@pytest.mark.parametrize(("done", "seconds", "attempt"), [(False, 59, 1), (False, 61, 2), (True, 1, 2)])
def test_restart_waits_a_limited_time_for_uploads(draining: JobStatus, done: bool, seconds: int, attempt: int) -> None:
    reports = {pod(0): exited_report(0, 0, uploads_done=done)}
    assert planner.plan(script_world(draining, reports, seconds, checkpoint={"path": PATH})).status.attempt == attempt


@pytest.mark.parametrize(
    ("failed", "report", "reason"),
    [
        (pod(1), exited_report(1, -9), Reason.RANK_KILLED),
        (pod(1, deleting=True, deletion_grace_seconds=0), training_report(1), Reason.POD_DELETED),
        (pod(1, deleting=True, node="lost"), training_report(1), Reason.NODE_LOST),
    ],
)
def test_abrupt_failure_restarts_without_a_grace_period(failed: Pod, report: Report, reason: Reason) -> None:
    nodes = {"lost": Node(name="lost", ready=False, unreachable=True)}
    plan = planner.plan(replace(script_world(status(), RUNNING_PEER | {failed: report}), nodes=nodes))
    assert (plan.reason, plan.status.attempt) == (reason, 2)


@pytest.mark.parametrize(
    ("old", "seconds", "starts"),
    [(training_report(1), 20, False), (training_report(1), 61, True), (exited_report(1, 0), 1, True)],
)
def test_new_ranks_wait_for_a_pod_that_was_evicted_during_the_restart(old: Report, seconds: int, starts: bool) -> None:
    reports = {pod(0): quiesced_report(0, 2), EVICTED: old, pod(1, 2): quiesced_report(1, 2)}
    plan = planner.plan(script_world(restarting(state_since="2026-11-30T12:00:00Z"), reports, seconds))
    assert plan.status.ranks_started is starts


@pytest.mark.parametrize(("seconds", "attempt"), [(299, 1), (331, 2)])
def test_terminating_pod_may_upload_for_its_whole_grace_period(draining: JobStatus, seconds: int, attempt: int) -> None:
    reports = {pod(0): exited_report(0, 0), EVICTED: exited_report(1, 0)}
    assert planner.plan(script_world(draining, reports, seconds, checkpoint={"path": PATH})).status.attempt == attempt


@pytest.mark.parametrize(("connected", "silent_seconds", "attempt"), [(True, 20, 1), (True, 61, 2), (False, 20, 2)])
def test_terminating_pod_may_report_late_while_it_uploads(
    draining: JobStatus, connected: bool, silent_seconds: int, attempt: int
) -> None:
    reports = {pod(0): exited_report(0, 0, uploads_done=True), EVICTED: exited_report(1, 0)}
    observed = script_world(draining, reports, 100, checkpoint={"path": PATH})
    late = replace(observed.agents[EVICTED.uid], connected=connected, heartbeat_age_seconds=silent_seconds)
    assert planner.plan(replace(observed, agents={**observed.agents, EVICTED.uid: late})).status.attempt == attempt
