"""Tests for properties that hold for every status the planner reads or writes."""

from datetime import timedelta

import jsonschema  # type: ignore[import-untyped]
import msgspec
import pytest
from pydantic import ValidationError

from ciuic_api.reasons import Reason
from ciuic_api.status.job import Quarantined, RestartCounts, flatten_fields
from ciuic_api.status.resume import MAX_QUARANTINED
from ciuic_api.wire.messages import AgentFailure, Diagnostics, RankState
from ciuic_operator import planner
from ciuic_operator.model.revision import compute_revision
from ciuic_operator.model.status import fit_to_schema, update_status
from ciuic_operator.outputs.alerts.triggers import detect_alerts
from tests.support.builders import (
    NOW,
    PODS,
    JobStatus,
    State,
    checkpoint,
    committed,
    exited_report,
    job,
    quiesced_report,
    replace,
    restarting,
    status,
    training_report,
    world,
)
from tests.unit.operator.planner_cases.catalog import CASES
from tests.unit.operator.planner_cases.fixtures import HEALTHY
from tools.crd import model_schema


def rename_reasons(original: JobStatus) -> JobStatus:
    """Return the status as an operator version with different reason names would have written it."""
    body = original.to_json()
    for part in (body, body.get("problem", {}), *body["failureHistory"], *body["conditions"]):
        part["reason"] = "NewName"
    return JobStatus.model_validate(body)


def test_unknown_reasons_do_not_crash_the_planner_or_alerts() -> None:
    for row in CASES:
        for known in (row.world.job.status, planner.plan(row.world).status):
            before = rename_reasons(known)
            after = planner.plan(row.world.with_status(before)).status
            list(detect_alerts(replace(row.world.job, status=after), before, NOW))
            assert after.attempt >= before.attempt, row.name


def test_finished_job_keeps_an_unknown_reason() -> None:
    plan = planner.plan(world(job(status(State.FAILED, reason="NewName"))))
    assert (plan.reason, plan.status.reason) == (Reason.UNKNOWN, "NewName")


@pytest.mark.parametrize("state", [State.RUNNING, State.COMPLETE])
def test_spec_edit_changes_only_the_observed_generation_of_conditions(state: State) -> None:
    before = update_status(planner.plan(HEALTHY).status, state=state)
    edited = replace(HEALTHY, job=replace(job(before), generation=2), now=NOW + timedelta(seconds=5))
    expected = tuple(condition.model_copy(update={"observed_generation": 2}) for condition in before.conditions)
    assert planner.plan(edited).status.conditions == expected


@pytest.mark.parametrize("suspend", [False, True])
def test_invalid_spec_report_follows_the_current_error(suspend: bool) -> None:
    current = JobStatus()
    for problem in ((Reason.POD_CONFIG_ERROR, "a"), (Reason.INVALID_SPEC, "b"), (Reason.INVALID_SPEC, "c")):
        current = planner.plan(world(job(current, problems=(problem,), runPolicy={"suspend": suspend}))).status
        reported = (
            (current.warnings[0].reason, current.warnings[0].cause) if suspend else (current.reason, current.message)
        )
        assert (
            reported == (Reason.INVALID_SPEC if suspend else problem[0], problem[1])
            and len(current.warnings) == suspend
        )
    corrected = planner.plan(world(job(current))).status
    assert not corrected.warnings and Reason.INVALID_SPEC not in {entry.reason for entry in corrected.conditions}


def test_oversized_agent_values_are_cut_to_the_crd_limits() -> None:
    text = "x" * 5000
    failure = AgentFailure(reason="RankExited", message=text, cause=text)
    dead = exited_report(1, 1, step=2**64 - 1, failure=failure, diagnostics=Diagnostics(attempt=1, uri=text))
    current = status()
    for _ in range(2):  # The location of the diagnostics is recorded in the second pass.
        current = planner.plan(world(job(current), PODS, {0: training_report(0), 1: dead})).status
        jsonschema.validate(flatten_fields(current.to_json()), model_schema(JobStatus))
    assert current.highest_step == 2**63 - 1
    assert current.last_failure is not None and current.last_failure.diagnostics_uri == text[:1280]


def test_oversized_list_keeps_its_newest_entries() -> None:
    entries = tuple(Quarantined(step=step, attempt=1, message="") for step in range(MAX_QUARANTINED + 1))
    assert fit_to_schema(JobStatus(quarantined=entries)).quarantined == entries[1:]


@pytest.mark.parametrize("update", [{"totl": 1}, {"total": "many"}])
def test_mistyped_nested_update_is_rejected(update: dict[str, object]) -> None:
    with pytest.raises(ValidationError):
        fit_to_schema(JobStatus(restarts=RestartCounts().model_copy(update=update)))


def test_highest_step_goes_back_to_the_restored_checkpoint() -> None:
    reports = {slot: quiesced_report(slot, 2, local_checkpoints=(checkpoint(10),)) for slot in (0, 1)}
    after = planner.plan(world(job(restarting(highest_step=50)), PODS, reports)).status
    assert after.ranks_started and after.highest_step == 10


def test_inherited_checkpoint_does_not_disable_the_startup_deadline() -> None:
    pending = status(State.PENDING, ranks_started=False, last_committed=committed(10))
    plan = planner.plan(world(job(pending, runPolicy={"startupDeadlineSeconds": 60})))
    assert plan.reason is Reason.STARTUP_DEADLINE_EXCEEDED


def test_corrected_spec_is_not_observed_while_the_job_is_still_failed() -> None:
    """Helm and Flux would conclude that the corrected spec has failed."""
    base = job()
    failed = status(State.FAILED, reason="CrashLoop", completion_time="2026-11-30T11:00:00Z", observed_generation=1)
    failed = failed.model_copy(update={"revision": compute_revision(base.spec, 1)})
    edited = job(failed, image="corrected")
    edited = replace(edited, generation=2, revision=compute_revision(edited.spec, 2))
    waiting = planner.plan(world(edited, PODS)).status
    assert (waiting.state, waiting.observed_generation) == (State.FAILED, 1)
    retried = planner.plan(world(edited).with_status(waiting)).status
    assert (retried.state, retried.observed_generation) == (State.PENDING, 2)


def test_failed_job_has_a_separate_cause_location_and_remedy() -> None:
    failure = AgentFailure(reason="RankExited", message="", rank=1, cause="ModuleNotFoundError: No module named 'x'")
    crashed = training_report(1, failure=failure)
    crashed = msgspec.structs.replace(crashed, ranks=(RankState(rank=1, step=17, exit_code=1),))
    failed = planner.plan(
        world(job(status(), watchdog={"restarts": {"max": 0}}), PODS, {0: training_report(0), 1: crashed})
    ).status
    problem = failed.problem
    assert problem is not None and problem.reason == failed.reason == Reason.RESTART_LIMIT_EXCEEDED
    assert problem.cause.startswith("ModuleNotFoundError: No module named 'x'. Rank 1 exited with code 1")
    assert problem.location == "rank 1, pod tiny-1-1, node node1" and "tiny-1-1" not in problem.cause
    assert problem.remedy is not None
    assert failed.message == f"{problem.cause} Location: {problem.location}. {problem.remedy}"
