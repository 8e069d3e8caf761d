"""The operator grants a checkpoint run to one job at a time, before the store shows any claim."""

from dataclasses import replace
from typing import Any

import pytest

from ciuic_api.reasons import Reason
from ciuic_api.status.job import State
from ciuic_api.wire.messages import Owner
from ciuic_operator import planner
from ciuic_operator.controller.run_grants import RunGrants, locate_run
from ciuic_operator.model.finished_job import FinishedJob
from ciuic_operator.model.world import Job, World
from tests.support.builders import CLUSTER, PATH, PODS, JobStatus, job, quiesced_report, run_state, world

FIRST = job(JobStatus(next_incarnation=2))
STARTED = job(JobStatus(next_incarnation=2, attempt=1))
SECOND = replace(FIRST, uid="second-uid", name="second")


def scanned(subject: Job, **run_fields: Any) -> World:
    attempt = subject.status.attempt
    reports = {0: quiesced_report(0, attempt, run=run_state(attempt, **run_fields)), 1: quiesced_report(1, attempt)}
    return world(subject, PODS, reports, owner_alive=False)


def test_second_job_waits_until_the_first_is_deleted() -> None:
    jobs = [FIRST, SECOND]
    grants = RunGrants(lambda: jobs)
    assert grants.request(scanned(FIRST, owner=None)) is None
    waiting = scanned(SECOND, owner=None)
    plan = planner.plan(replace(waiting, run_holder=grants.request(waiting)))
    assert (plan.reason, plan.status.attempt) == (Reason.RUN_OWNED, 0) and "team/tiny" in plan.message
    assert not any(directive.claim for directive in plan.directives.values())
    jobs.remove(FIRST)
    assert grants.request(waiting) is None


@pytest.mark.parametrize(
    ("other", "holder"),
    [
        pytest.param(STARTED, "tiny", id="started before an operator restart"),
        pytest.param(FIRST, None, id="still pending"),
        pytest.param(replace(STARTED, namespace="other"), None, id="another tenant"),
        pytest.param(job(STARTED.status, checkpoint={"path": PATH, "run": "other"}), None, id="another run"),
    ],
)
def test_grant_is_derived_from_the_persisted_status(other: Job, holder: str | None) -> None:
    assert RunGrants(lambda: [other, SECOND]).request(scanned(SECOND, owner=None)) == holder


def test_finished_job_keeps_its_run() -> None:
    fields: dict[str, Any] = {"uid": "old", "version": 1, "state": State.COMPLETE, "reason": ""}
    finished = FinishedJob(namespace="team", name="old", run=locate_run(FIRST), **fields)
    assert RunGrants(lambda: [SECOND], [finished]).request(scanned(SECOND, owner=None)) == "old"


def test_job_that_may_not_take_the_run_over_holds_no_grant() -> None:
    grants = RunGrants(lambda: [FIRST, SECOND])
    owner = Owner(uid="far", cluster="other")
    grants.request(scanned(FIRST, owner=owner))
    assert grants.request(scanned(replace(SECOND, take_over="far"), owner=owner)) is None


def test_job_with_an_inherited_lineage_waits_for_its_claim() -> None:
    status = JobStatus.model_validate({"nextIncarnation": 2, "attempt": 2, "parent": 1, "lineage": [{"attempt": 1}]})
    owner = Owner(uid="deleted", cluster=CLUSTER, namespace="team", attempt=1)
    assert planner.plan(scanned(job(status), owner=owner, claimed_attempt=0)).reason is Reason.PREPARING_PODS


@pytest.mark.parametrize("supported", [True, False])
def test_missing_create_if_absent_is_reported_and_training_starts(supported: bool) -> None:
    status = planner.plan(scanned(STARTED, has_create_if_absent=supported)).status
    assert status.ranks_started and (status.store_limitation is None) == supported
