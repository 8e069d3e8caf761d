"""Tests for properties that hold for every status the planner reads or writes."""

from builders import NOW, JobStatus, State, job, replace, status, world
from ciuic_api.reasons import Reason
from ciuic_operator import planner
from ciuic_operator.alerts.raising import raised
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
