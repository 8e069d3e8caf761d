"""Tests that a restarted operator preserves the status until the agents reconnect."""

from typing import Any

from ciuic_api.reasons import Reason
from ciuic_api.status.job import RestartBackoff
from ciuic_api.wire.messages import Report, UploadState
from ciuic_operator import planner
from ciuic_operator.core.model import World
from tests.support.builders import PODS, JobStatus, State, committed, ended, job, replace, status, trains, world


def new_operator(of: World, seconds: float = 2.0) -> World:
    return replace(of, agents={}, hub_started_seconds_ago=seconds)


def conditions(now: JobStatus) -> set[str]:
    return {one.type for one in now.conditions if one.status == "True"}


def test_backoff_survives_an_operator_restart() -> None:
    pause = RestartBackoff(until="2026-11-30T12:07:00Z", message="9 of 20 jobs failed recently", exempt_from_limit=True)
    waits = status(State.RESTARTING, reason="CorrelatedFailure", message="9 of 20 jobs", backoff=pause)
    of = world(job(waits), PODS, {slot: ended(slot, 1) for slot in (0, 1)})
    plan = planner.plan(new_operator(of))
    assert (plan.reason, plan.status.backoff) == (Reason.CORRELATED_FAILURE, pause)
    assert planner.plan(new_operator(of, 16.0)).status.backoff is None, "the reconnect period has ended"


def test_warnings_remain_until_agents_report_recovery() -> None:
    def told(**fields: Any) -> dict[int, Report]:
        return {slot: trains(slot, **fields) for slot in (0, 1)}

    ill = told(upload=UploadState(pending=1, failing_seconds=3600.0), resource_pressure=("has 1 MiB of memory left",))
    before = planner.plan(world(job(status(last_committed=committed(10))), PODS, ill)).status
    assert conditions(before) >= {"CheckpointStale", "ResourcePressure"}
    after = planner.plan(new_operator(world(job(before), PODS))).status
    assert conditions(after) == conditions(before)
    well = planner.plan(replace(world(job(after), PODS, told()), hub_started_seconds_ago=4.0)).status
    assert not conditions(well) & {"CheckpointStale", "ResourcePressure"}
