"""The remedies for pods that do not start."""

from dataclasses import replace
from typing import Any

import pytest

from ciuic_api.spec.job import Accelerator
from ciuic_operator import planner
from tests.support.builders import job, pod, world
from tests.unit.operator.planner_cases.fixtures import NEW_STATUS

NODES = "0/1 nodes are available: "


def find_remedy(**state: Any) -> str:
    pending = job(NEW_STATUS)
    pending = replace(pending, spec=pending.spec.model_copy(update={"accelerator": Accelerator.NVIDIA}))
    pods = tuple(replace(pod(slot, phase="Pending", **state), node=None) for slot in (0, 1))
    problem = planner.plan(world(pending, pods)).status.problem
    assert problem is not None and problem.remedy is not None
    return problem.remedy


@pytest.mark.parametrize(
    ("message", "remedy"),
    [
        ("1 Insufficient cpu, 1 Insufficient nvidia.com/gpu. preemption: none.", "accelerator is nvidia (the default)"),
        ("1 Insufficient nvidia.com/gpu.", "set accelerator: cpu"),
        ("1 Insufficient cpu.", "Lower resources.requests.cpu"),
        ('persistentvolumeclaim "data" not found. not found', "Create the PersistentVolumeClaim data "),
        ("1 node(s) had untolerated taint {a: b}.", "podTemplate.spec.tolerations"),
        ("1 node(s) were unschedulable.", "Free or add nodes"),
    ],
)
def test_remedy_of_an_unschedulable_pod(message: str, remedy: str) -> None:
    assert remedy in find_remedy(unschedulable=NODES + message)


@pytest.mark.parametrize(
    ("reason", "message", "remedy"),
    [
        ("CreateContainerConfigError", 'configmap "code" not found', "Create the ConfigMap code "),
        ("CreateContainerConfigError", "couldn't find key token in Secret x/hub", "Add the key token to the Secret"),
        ("ErrImagePull", "a.io/b:1: not found", "Correct the name and the tag in spec.image"),
        ("ErrImagePull", "failed to authorize: unexpected status: 503 Service Unavailable", "keeps trying"),
        ("ImagePullBackOff", "toomanyrequests: You have reached your pull rate limit", "keeps trying"),
        ("ErrImagePull", "failed to authorize: dial tcp 10.0.0.1:443: i/o timeout", "keeps trying"),
        ("ErrImagePull", "pull access denied", "podTemplate.spec.imagePullSecrets"),
    ],
)
def test_remedy_of_a_waiting_container(reason: str, message: str, remedy: str) -> None:
    assert remedy in find_remedy(waiting_reason=reason, waiting_message=message)
