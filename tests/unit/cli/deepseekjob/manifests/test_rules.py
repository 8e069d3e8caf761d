"""The messages of the checks that replace the API server. `job_bodies.dry_run` compares them with a real one."""

from typing import Any

import pytest

from ciuic_api.spec.job import JobSpec
from deepseekjob.manifests.rules import find_rule_errors


def with_stages(*steps: int) -> dict[str, Any]:
    stages = [{"fromStep": step, "factor": 2} for step in steps]
    return {"training": {"steps": 1, "accumulation": {"mode": "ByStep", "stages": stages}}}


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"nodes": 0}, "spec.nodes is 0: it must be from 1 to"),
        (with_stages(1, -5), "spec.training.accumulation.stages[1].fromStep is -5: it must be from"),
        (with_stages(9, 5), "stages must be sorted by fromStep; sort them"),
        ({"training": {}}, "spec.training: training needs exactly one of steps and epochs"),
        ({"checkpoint": {"run": "a b"}}, "spec.checkpoint.run is 'a b': checkpoint.run may contain only"),
        ({"env": [{"name": "A", "value": 3}]}, "spec.env[0].value"),
        ({"env": [{"name": "RANK", "value": "secret"}]}, "spec.env: env must not set a variable"),
        ({"watchdog": {"logRules": [{"name": "a", "pattern": "b"}] * 2}}, "2 entries with the name 'a'"),
    ],
)
def test_a_mistake_gets_one_message(fields: dict[str, Any], message: str) -> None:
    (error,) = find_rule_errors(JobSpec.model_validate({"nodes": 1, "training": {"steps": 1}} | fields))
    assert message in error
