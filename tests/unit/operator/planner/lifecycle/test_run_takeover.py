"""A job takes over the checkpoint run of another namespace only with the takeover annotation."""

import pytest

from ciuic_api.reasons import Reason
from ciuic_api.wire.messages import Owner
from ciuic_operator import planner
from tests.support.builders import CLUSTER, PODS, JobStatus, job, quiesced_report, run_state, world


@pytest.mark.parametrize(
    ("namespace", "annotation", "owner_exists", "refusal"),
    [
        ("team", "", False, None),
        ("other-team", "", False, Reason.RUN_OWNED),
        ("other-team", "", True, Reason.RUN_OWNED),
        ("other-team", "wrong-uid", False, Reason.RUN_OWNED),
        ("other-team", "owner-uid", True, Reason.RUN_OWNED),
        ("other-team", "owner-uid", False, None),
    ],
)
def test_takeover_across_namespaces_needs_the_annotation_and_a_deleted_owner(
    namespace: str, annotation: str, owner_exists: bool, refusal: Reason | None
) -> None:
    owner = Owner(uid="owner-uid", cluster=CLUSTER, namespace=namespace, name="first", attempt=1)
    reports = {0: quiesced_report(0, 0, run=run_state(0, owner=owner)), 1: quiesced_report(1, 0)}
    new_job = job(JobStatus(next_incarnation=2), take_over=annotation)
    plan = planner.plan(world(new_job, PODS, reports, owner_alive=owner_exists))
    assert plan.reason is (refusal or Reason.WAITING_FOR_AGENTS)
    assert {directive.take_over for directive in plan.directives.values()} == {"" if refusal else "owner-uid"}
