"""Tests of the conditions for admission, checkpoint health and the resume."""

from datetime import timedelta
from typing import Any

import pytest

from ciuic_api.reasons import Reason
from ciuic_api.schedulers.kueue import KUEUE
from ciuic_api.status.resume import ResumeOutcome, ResumeStatus
from ciuic_operator import planner
from ciuic_operator.model.plan import keep_state
from ciuic_operator.model.world import SchedulerState, World
from ciuic_operator.planner.reporting.conditions import update_conditions
from tests.support.builders import NOW, PODS, State, committed, job, replace, status, warning, world
from tests.unit.operator.planner_cases.admission import MISSING, queued
from tests.unit.operator.planner_cases.fixtures import HEALTHY


def observe(**fields: Any) -> dict[str, tuple[str, str]]:
    current = world(job(status(**fields), checkpoint={"path": "s3://bucket/runs"}), PODS)
    conditions = update_conditions(current, keep_state(current)).status.conditions
    return {condition.type: (condition.status, condition.reason) for condition in conditions}


@pytest.mark.parametrize(
    ("current", "expected"),
    [
        (world(job()), "True"),
        (world(job(problems=((Reason.INVALID_SPEC, "a"),))), "False"),
        (queued(world(job(), schedulers={KUEUE: SchedulerState()})), "False"),
        (queued(world(job(), schedulers=MISSING)), "Unknown"),
        (queued(world(job(status(State.COMPLETE, conditions=planner.plan(HEALTHY).status.conditions)))), "True"),
    ],
)
def test_admission(current: World, expected: str) -> None:
    assert [entry.status for entry in planner.plan(current).status.conditions if entry.type == "Admitted"] == [expected]


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, ("True", "Saved")),
        ({"last_committed": None, "last_checkpoint": committed(5)}, ("Unknown", "NoCheckpoint")),
        ({"warnings": (warning("AgentUnreachable"),)}, ("Unknown", "AgentUnreachable")),
        ({"warnings": (warning("CheckpointStale"),)}, ("False", "CheckpointStale")),
        ({"reason": "CheckpointsLost"}, ("False", "CheckpointsLost")),
    ],
)
def test_checkpoint_health(fields: dict[str, Any], expected: tuple[str, str]) -> None:
    assert observe(**{"last_committed": committed(5), **fields})["CheckpointHealthy"] == expected


@pytest.mark.parametrize("outcome", ResumeOutcome)
def test_resume_needs_evidence_from_the_current_attempt(outcome: ResumeOutcome) -> None:
    resume = ResumeStatus(attempt=2, outcome=outcome)
    expected = {"Verified": "True", "Mismatch": "False", "Failed": "False"}.get(outcome, "Unknown")
    assert observe(attempt=2, resume=resume)["ResumeVerified"] == (expected, outcome)
    assert observe(attempt=3, resume=resume)["ResumeVerified"] == ("Unknown", "NotResumed")


def test_conditions_do_not_change_with_time() -> None:
    before = planner.plan(HEALTHY).status
    later = replace(HEALTHY.with_status(before), now=NOW + timedelta(seconds=5))
    assert planner.plan(later).status.conditions == before.conditions
