"""Tests that a restarted operator preserves the status until the agents reconnect."""

from typing import Any

from ciuic_api.wire.messages import Report, UploadState
from ciuic_operator import planner
from ciuic_operator.model.world import World
from tests.support.builders import (
    PODS,
    JobStatus,
    agent_warnings,
    committed,
    job,
    replace,
    status,
    training_report,
    world,
)


def restart_operator(base: World, seconds: float = 2.0) -> World:
    return replace(base, agents={}, server_uptime_seconds=seconds)


def warnings(persisted: JobStatus) -> set[str]:
    return {warning.reason for warning in persisted.warnings}


def test_warnings_remain_until_agents_report_recovery() -> None:
    def make_reports(**fields: Any) -> dict[int, Report]:
        return {slot: training_report(slot, **fields) for slot in (0, 1)}

    unhealthy = make_reports(
        upload=UploadState(pending=1, failing_seconds=3600.0),
        warnings=agent_warnings("ResourcePressure", "has 1 MiB of memory left"),
    )
    before = planner.plan(world(job(status(last_committed=committed(10))), PODS, unhealthy)).status
    assert warnings(before) >= {"CheckpointStale", "ResourcePressure"}
    after = planner.plan(restart_operator(world(job(before), PODS))).status
    assert warnings(after) == warnings(before)
    healthy = planner.plan(replace(world(job(after), PODS, make_reports()), server_uptime_seconds=4.0)).status
    assert not warnings(healthy) & {"CheckpointStale", "ResourcePressure"}
