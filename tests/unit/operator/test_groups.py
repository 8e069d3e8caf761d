"""The Workloads and PodGroups of jobs, and the checks of their scheduling settings."""

import json
from dataclasses import replace
from typing import Any

import pytest

from ciuic_api.spec.scheduling import LABEL_QUEUE, QueueRequest, Scheduler, find_scheduling_errors
from ciuic_operator.core.model import Job
from ciuic_operator.kube.groups import parse_group
from ciuic_operator.pods import groups
from ciuic_operator.pods.builder import Platform, build_rank_pod
from tests.support import builders

PLATFORM = Platform(server_url="wss://operator", server_ca_pem="", cluster="here")
RACK = {"key": "example.com/rack"}
ANNOTATED = {"metadata": {"annotations": {"kueue.x-k8s.io/podset-preferred-topology": "example.com/rack"}}}


def make_job(queue: str = "", **spec: Any) -> Job:
    return replace(builders.job(), spec=builders.spec(**spec), queue=QueueRequest(name=queue) if queue else None)


def make_template(**container: Any) -> dict[str, Any]:
    return {"spec": {"containers": [{"name": "trainer", **container}]}}


def test_workload_has_the_spares_and_the_topology_but_no_environment() -> None:
    template = ANNOTATED | make_template(env=[{"name": "TOKEN", "value": "hunter2"}])
    job = make_job("team", podTemplate=template, watchdog={"spares": 1})
    workload = groups.build_workload(job, build_rank_pod(job, 0, 0, PLATFORM), {})
    (pod_set,) = workload["spec"]["podSets"]
    assert (pod_set["count"], pod_set["topologyRequest"]["preferred"]) == (3, "example.com/rack")
    assert "hunter2" not in json.dumps(workload)


def test_pod_gets_the_updates_of_flavors_and_admission_checks() -> None:
    job, toleration = make_job("team"), {"key": "spot", "operator": "Exists"}
    updates: list[Any] = [{"nodeSelector": {"pool": "spot"}, "tolerations": [toleration]}, {"annotations": {"a": "b"}}]
    pod = groups.join_workload(job, build_rank_pod(job, 0, 0, PLATFORM), 1, updates, has_topology=True)
    assert pod["spec"]["nodeSelector"] == {"pool": "spot"} and pod["spec"]["tolerations"][2:] == [toleration]
    assert pod["spec"]["schedulingGates"] == [{"name": "kueue.x-k8s.io/topology"}]
    assert pod["metadata"]["annotations"]["a"] == "b"


def test_volcano_pod_group() -> None:
    template = make_template(resources={"requests": {"cpu": "250m"}, "limits": {"cpu": 4, "example.com/gpu": 10}})
    scheduling = {"gangScheduler": "Volcano", "queue": "gpu", "topology": {"key": "spine", "mode": "Preferred"}}
    job = make_job(scheduling=scheduling, podTemplate=template)
    spec = groups.build_pod_group(job, Scheduler.VOLCANO, build_rank_pod(job, 0, 0, PLATFORM))["spec"]
    assert spec["minResources"].items() >= {"cpu": "0.5", "example.com/gpu": "20"}.items()
    assert (spec["minMember"], spec["queue"]) == (2, "gpu")
    assert spec["networkTopology"] == {"mode": "soft", "highestTierName": "spine"}


def test_only_placement_changes_need_a_new_admission() -> None:
    def hash_settings(**spec: Any) -> str:
        return groups.hash_group_settings(make_job("team", **spec), Scheduler.KUEUE)

    assert hash_settings() == hash_settings(image="other", podTemplate=make_template(env=[{"name": "A"}]))
    limited = hash_settings(podTemplate=make_template(resources={"limits": {"cpu": 1}}))
    assert limited != hash_settings()
    assert limited == hash_settings(podTemplate=make_template(resources={"limits": {"cpu": "1"}, "requests": {}}))
    assert hash_settings() != hash_settings(podTemplate={"spec": {"nodeSelector": {"pool": "b"}}})


@pytest.mark.parametrize(
    "edit",
    [
        {"network": {"rdma": {"mode": "SharedDevice", "resourceName": "nvidia.com/gpu", "count": 8}}},
        {"network": {"rdma": {"mode": "DRA", "resourceClaimTemplateName": "nics"}}},
        {"checkpoint": {"path": "s3://ckpt", "memory": {"sizeLimit": "500Gi"}}},
        {"checkpoint": {"path": "s3://ckpt", "memory": {"peers": 1}}},
        {"elastic": {"minNodes": 1}},
        {"podTemplate": make_template(name="sidecar", image="x", resources={"limits": {"cpu": 1}})},
    ],
)
def test_edit_cannot_raise_the_requests_of_an_admitted_job(edit: dict[str, Any]) -> None:
    base = {"podTemplate": make_template(resources={"limits": {"cpu": 1}})}
    jobs = make_job("team", **base), make_job("team", **base | edit)
    before, after = (groups.build_workload(job, build_rank_pod(job, 0, 0, PLATFORM), {}) for job in jobs)
    assert before["spec"] != after["spec"]
    assert before["metadata"]["annotations"] != after["metadata"]["annotations"]


def test_assigned_nodes_are_decoded() -> None:
    slices = [
        {"valuesPerLevel": [{"individual": {"prefix": "gpu-", "roots": ["1", "2"]}}]},
        {"valuesPerLevel": [{"universal": "big"}]},
    ]
    assignment = {"topologyAssignment": {"levels": ["kubernetes.io/hostname"], "slices": slices}}
    body = {
        "metadata": {"name": "w", "namespace": "team", "uid": "u", "resourceVersion": "1"},
        "spec": {"podSets": [{"count": 3}]},
        "status": {"admission": {"podSetAssignments": [assignment]}},
    }
    assert parse_group(Scheduler.KUEUE, json.dumps(body).encode()).group.assigned_nodes == {"gpu-1", "gpu-2", "big"}


@pytest.mark.parametrize(
    ("job", "text"),
    [
        (make_job(scheduling={"queue": "a"}), "names a Volcano queue"),
        (make_job(scheduling={"topology": RACK}), "needs a scheduler"),
        (
            make_job(scheduling={"gangScheduler": "Kubernetes", "topology": RACK | {"mode": "Preferred"}}),
            "use Required",
        ),
        (make_job(podTemplate={"metadata": {"labels": {LABEL_QUEUE: "a"}}}), "move it to the job's labels"),
        (make_job("a", scheduling={"topology": RACK}, podTemplate=ANNOTATED), "keep only one"),
        (make_job("a", podTemplate={"spec": {"nodeName": "n"}}), "use nodeSelector"),
        (replace(make_job(), queue=QueueRequest(name="a", max_seconds="1h")), "use a number of seconds"),
    ],
)
def test_setting_without_effect_is_rejected(job: Job, text: str) -> None:
    (error,) = find_scheduling_errors(job.spec.scheduling, job.queue, job.spec.pod_template or {})
    assert text in error
