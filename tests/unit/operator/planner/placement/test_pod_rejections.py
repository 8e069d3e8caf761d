"""A pod that the API server refuses gets the remedy for that refusal."""

from dataclasses import replace

import pytest

from ciuic_operator.model.plan import DeletePod
from ciuic_operator.model.world import Node
from ciuic_operator.planner import plan
from tests.support.builders import PODS, job, quiesced_report, restarting, world


@pytest.mark.parametrize(
    ("rejection", "remedy"),
    [
        (
            "failed quota: team: must specify limits.cpu for: ciuic-agent,trainer",
            "resources.limits of the job or its class",
        ),
        ('violates PodSecurity "restricted:latest": runAsNonRoot != true', "securityContext.runAsUser"),
        ("exceeded quota: team", "more quota"),
    ],
)
def test_remedy_matches_the_refusal(rejection: str, remedy: str) -> None:
    problem = plan(world(job(), pod_rejection=rejection)).status.problem
    assert problem is not None and remedy in str(problem.remedy)


@pytest.mark.parametrize(("phase", "is_removed"), [("Failed", True), ("Succeeded", True), ("Running", False)])
def test_deleted_pod_gives_up_its_quota_as_soon_as_it_has_stopped(phase: str, is_removed: bool) -> None:
    """Its last heartbeat is recent. Waiting for the heartbeat timeout would get the quota reported as an error."""
    reports = {slot: quiesced_report(slot, 2) for slot in (0, 1)}
    nodes = {"node1": Node(name="node1", ready=True, unreachable=False)}
    refused = world(job(restarting()), PODS, reports, nodes=nodes, pod_rejection="exceeded quota")
    deleted = replace(PODS[1], deleting=True, phase=phase)
    actions = plan(replace(refused, pods=(PODS[0], deleted))).actions
    removed = [action.uid for action in actions if isinstance(action, DeletePod) and action.grace_seconds == 0]
    assert removed == ([deleted.uid] if is_removed else [])
