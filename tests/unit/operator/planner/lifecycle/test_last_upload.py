"""Tests for the time between the success of a script's ranks and the completion of its job."""

from dataclasses import replace
from datetime import timedelta
from typing import Any

import pytest

from ciuic_api.reasons import Reason
from ciuic_api.status.job import JobStatus, State
from ciuic_api.wire.messages import CheckpointUse, PodWarning, Publication, Report, UploadState
from ciuic_operator import planner
from ciuic_operator.model.plan import Plan
from ciuic_operator.planner.lifecycle.completion import PUBLICATION_LIMIT_SECONDS, RECORD_TIMEOUT_SECONDS
from ciuic_operator.planner.stop import UPLOAD_LIMIT_SECONDS
from tests.support.builders import KINDS, NOW, PATH, committed, exited_report, job, pod, status, world

UPLOADING = exited_report(0, 0, must_record_completion=True)
UPLOADED = exited_report(0, 0, must_record_completion=True, uploads_done=True)
RECORDED = exited_report(0, 0, uploads_done=True)
PEER = exited_report(1, 0, uploads_done=True)


def plan(before: JobStatus, *reports: Report, seconds: float = 0, **fields: Any) -> Plan:
    """Plan a job of two pods, of which only those with a report still exist."""
    by_slot = {report.incarnation: report for report in reports}
    observed = world(job(before, **KINDS["script with a directory"], **fields), tuple(map(pod, by_slot)), by_slot)
    return planner.plan(replace(observed, now=NOW + timedelta(seconds=seconds)))


def test_store_learns_of_the_completion_after_the_uploads_and_before_the_status() -> None:
    uploading = plan(status(), UPLOADING, PEER)
    assert uploading.urgent
    assert uploading.directives[pod(0).uid].outcome is None
    recording = plan(uploading.status, UPLOADED, PEER)
    outcome = recording.directives[pod(0).uid].outcome
    assert outcome is not None
    assert (outcome.state, recording.status.state) == (State.COMPLETE, State.RUNNING)
    assert plan(recording.status, RECORDED, PEER).status.state is State.COMPLETE


@pytest.mark.parametrize(("reports", "seconds"), [((UPLOADED, PEER), RECORD_TIMEOUT_SECONDS), ((PEER,), 0)])
def test_job_says_if_its_completion_cannot_be_recorded(reports: tuple[Report, ...], seconds: float) -> None:
    result = plan(plan(status(), UPLOADED, PEER).status, *reports, seconds=seconds)
    assert result.status.state is State.COMPLETE
    assert "did not record the completion" in result.message


def publish(publication: Publication, seconds: float = 0, **fields: Any) -> Plan:
    report = exited_report(0, 0, uploads_done=True, publication=publication)
    return plan(plan(status(), UPLOADED, PEER).status, report, PEER, seconds=seconds, **fields)


def test_job_waits_while_its_results_are_copied_and_says_where_they_are() -> None:
    assert publish(Publication(), PUBLICATION_LIMIT_SECONDS - 1).status.state is State.RUNNING
    result = publish(Publication(is_done=True, uri="s3://forged/results/", omitted_save_bytes=2**40))
    assert result.status.state is State.COMPLETE and not result.status.warnings
    assert result.status.results_uri == f"{PATH}/team/tiny/results/"
    assert result.status.results_uri in result.message and "checkpoints export" in result.message
    assert publish(Publication(is_done=True)).status.results_uri is None


@pytest.mark.parametrize(
    ("export", "uri"),
    [
        ({}, f"{PATH}/team/tiny/export/"),
        ({"path": "s3://models/tiny"}, "s3://models/tiny/"),
        ({"format": "Disabled"}, None),
    ],
)
def test_built_in_trainer_says_where_its_model_is(export: dict[str, str], uri: str | None) -> None:
    reports = {slot: exited_report(slot, 0, step=100, uploads_done=True) for slot in (0, 1)}
    trainer = job(status(last_committed=committed(100)), training={"steps": 100, "export": export})
    result = planner.plan(world(trainer, (pod(0), pod(1)), reports))
    assert (result.status.state, result.status.results_uri) == (State.COMPLETE, uri)
    assert (f"The exported model is in {uri}." in result.message) == (uri is not None)


@pytest.mark.parametrize(
    ("publication", "seconds", "suspend"),
    [
        (Publication(), PUBLICATION_LIMIT_SECONDS, False),
        (Publication(), RECORD_TIMEOUT_SECONDS, True),
        (Publication(idle_seconds=RECORD_TIMEOUT_SECONDS), RECORD_TIMEOUT_SECONDS, False),
        (Publication(is_done=True, error="the bucket is full"), 0, False),
        (Publication(is_done=True, omitted_files=2, omitted_example="'a'"), 0, False),
    ],
)
def test_failed_copy_of_the_results_only_warns(publication: Publication, seconds: float, suspend: bool) -> None:
    result = publish(publication, seconds, runPolicy={"suspend": suspend}).status
    assert result.state is State.COMPLETE
    assert [warning.reason for warning in result.warnings] == ["ResultsNotPublished"]


def test_loss_of_a_pod_matters_only_before_its_upload_has_ended() -> None:
    uploading = plan(status(), UPLOADING, PEER).status
    assert plan(uploading, RECORDED).status.state is State.COMPLETE
    restarted = plan(uploading, PEER).status
    assert (restarted.attempt, restarted.success) == (2, None)


def test_job_fails_without_a_restart_if_a_finished_upload_lacks_files() -> None:
    warnings = (PodWarning(reason=Reason.OUTPUTS_NOT_SAVED, message="Not in the store: final.pt.", is_from_agent=True),)
    waiting = plan(status(), UPLOADING, exited_report(1, 0, warnings=warnings)).status
    assert plan(waiting, RECORDED, PEER).status.state is State.COMPLETE, "the files were only waiting"
    lacking = plan(waiting, UPLOADING, exited_report(1, 0, warnings=warnings, uploads_done=True)).status
    assert lacking.state is State.RUNNING, "the other pod may finish its upload"
    result = plan(lacking, UPLOADED)
    failed = result.status
    assert (failed.state, failed.reason, failed.attempt) == (State.FAILED, Reason.OUTPUTS_NOT_SAVED, 1)
    assert failed.problem is not None and failed.problem.slot == 1
    assert "final.pt" in failed.problem.cause and "checkpoint.exclude" in failed.problem.describe()
    outcome = result.directives[pod(0).uid].outcome
    assert outcome is not None and outcome.state == State.FAILED


def test_job_that_wrote_nothing_completes() -> None:
    use = CheckpointUse(has_no_outputs=True)
    reports = [exited_report(slot, 0, uploads_done=True, checkpoint_use=use) for slot in (0, 1)]
    assert plan(status(), *reports).status.state is State.COMPLETE


def test_script_that_is_first_seen_to_have_finished_after_its_time_limit_completes() -> None:
    before = status(allocated_at="2026-11-30T11:00:00Z")
    assert plan(before, RECORDED, PEER, runPolicy={"activeDeadlineSeconds": 60}).status.state is State.COMPLETE


@pytest.mark.parametrize(("failing_seconds", "seconds"), [(90, 90), (0, UPLOAD_LIMIT_SECONDS + 1)])
def test_stuck_upload_does_not_block_a_suspension(failing_seconds: int, seconds: int) -> None:
    stuck = exited_report(0, 0, upload=UploadState(pending=1, failing_seconds=failing_seconds))
    policy = {"suspend": True}
    stopping = plan(plan(status(), UPLOADING, PEER).status, stuck, PEER, seconds=seconds, runPolicy=policy).status
    assert stopping.state is State.SUSPENDING
    assert plan(stopping, RECORDED, PEER, seconds=seconds, runPolicy=policy).status.state is State.COMPLETE
