"""Tests for properties that hold for every status the planner reads or writes."""

from datetime import timedelta

import pytest

from builders import NOW, JobStatus, State, job, replace, status, world
from ciuic_api.conditions import ConditionKind
from ciuic_api.jobstatus import Condition
from ciuic_api.reasons import Reason
from ciuic_operator import planner
from ciuic_operator.alerts.raising import raised
from ciuic_operator.status import changed
from unit.operator.situations import HEALTHY
from unit.operator.test_planner import ROWS


def rename_reasons(original: JobStatus) -> JobStatus:
    """Return the status as an operator version with different reason names would have written it."""
    body = original.to_json()
    for part in (body, body.get("lastFailure", {}), *body["ledger"], *body["conditions"]):
        part["reason"] = "NewName"
    return JobStatus.model_validate(body)


def test_unknown_reasons_do_not_crash_the_planner_or_alerts() -> None:
    for row in ROWS:
        for known in (row.world.job.status, planner.plan(row.world).status):
            before = rename_reasons(known)
            after = planner.plan(row.world.with_status(before)).status
            list(raised(replace(row.world.job, status=after), before, NOW))
            assert after.attempt >= before.attempt, row.name


def test_finished_job_keeps_an_unknown_reason() -> None:
    plan = planner.plan(world(job(status(State.FAILED, reason="NewName"))))
    assert (plan.reason, plan.status.reason) == (Reason.UNKNOWN, "NewName")


def get_condition(of: JobStatus, kind: ConditionKind) -> Condition:
    return next(condition for condition in of.conditions if condition.type == kind)


@pytest.mark.parametrize("state", [State.RUNNING, State.COMPLETE])
def test_spec_edit_changes_only_the_observed_generation_of_conditions(state: State) -> None:
    before = changed(planner.plan(HEALTHY).status, state=state)
    edited = replace(HEALTHY, job=replace(job(before), generation=2), now=NOW + timedelta(seconds=5))
    expected = tuple(condition.model_copy(update={"observed_generation": 2}) for condition in before.conditions)
    assert planner.plan(edited).status.conditions == expected


@pytest.mark.parametrize("suspend", [False, True])
def test_admitted_condition_follows_the_current_refusal(suspend: bool) -> None:
    current = JobStatus()
    for problem in ((Reason.MEMORY_TIER_TOO_SMALL, "a"), (Reason.INVALID_SPEC, "b"), (Reason.INVALID_SPEC, "c")):
        current = planner.plan(world(job(current, problems=(problem,), runPolicy={"suspend": suspend}))).status
        admitted = get_condition(current, ConditionKind.ADMITTED)
        assert (admitted.status, admitted.reason, admitted.message) == ("False", *problem)
    corrected = planner.plan(world(job(current))).status
    assert get_condition(corrected, ConditionKind.ADMITTED).status == "True"
    assert get_condition(corrected, ConditionKind.RUNNING).reason == corrected.reason
