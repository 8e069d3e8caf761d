"""A pod that the API server refuses gets the remedy for that refusal."""

import pytest

from ciuic_operator.planner import plan
from tests.support.builders import job, world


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
