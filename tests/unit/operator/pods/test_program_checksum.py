"""The checksum of a script's program changes with the user's edits, and never through an upgrade."""

from typing import Any

import pytest

from ciuic_api.status.job import State
from ciuic_operator import planner
from ciuic_operator.controller.parse_job import parse
from ciuic_operator.pods.builder import build_rank_pod
from tests.support import builders
from tests.support.kube_objects import job_body
from tools.processes.jobs import read_agent_config

PROGRAM: dict[str, Any] = {
    "args": ["--lr", "1"],
    "env": [{"name": "A", "value": "1"}],
    "code": {"digest": "sha256:" + "a" * 64},
    "datasets": [{"source": "s3://data/a", "path": "/data/a"}],
    "checkpoint": {"path": "s3://bucket/runs"},
    "podTemplate": {"spec": {"nodeSelector": {"a": "b"}}},
}


def get_checksum(body: dict[str, Any], default_image: str) -> int:
    job = parse(body, default_image, "agent").job
    return read_agent_config(build_rank_pod(job, 0, 0, builders.PLATFORM)).program_checksum


def resume(before: dict[str, Any], after: dict[str, Any]) -> dict[str, Any]:
    """Return a job that ran with the spec `before`, and is resumed with `after` once the default image has changed."""
    job = parse(job_body(**before), "train:1").job
    status = builders.status(State.SUSPENDED, image=job.spec.image, revision=job.revision, ranks_started=False)
    for _ in range(2):  # One pass resumes the job, and one applies its edit.
        body = job_body(meta={"generation": 2}, status=status.to_json(), **after)
        status = planner.plan(builders.world(parse(body, "train:2").job)).status
    assert status.state is not State.SUSPENDED
    return body | {"status": status.to_json()}


def test_checksum_is_the_one_that_earlier_versions_have_stored() -> None:
    assert get_checksum(job_body(**PROGRAM), "train:1") == 2805048308  # The value of b5948e6b and 80e24e47.


@pytest.mark.parametrize(
    ("before", "after", "is_same"),
    [
        ({}, {}, True),
        ({}, {"resources": {"limits": {"memory": "8Gi"}}}, True),
        ({"image": "own"}, {"image": "own"}, True),
        ({}, {"args": ["--lr", "2"]}, False),
        ({}, {"image": "own"}, False),
        ({"image": "own"}, {}, False),
    ],
)
def test_new_default_image_is_no_edit(before: dict[str, Any], after: dict[str, Any], is_same: bool) -> None:
    resumed = resume(before, after)
    assert parse(resumed, "train:2").job.spec.image == after.get("image", "train:2")
    assert (get_checksum(resumed, "train:2") == get_checksum(job_body(**before), "train:1")) is is_same
