"""Tests which class a job gets, and how the settings of the two combine."""

import copy
from typing import Any

import pytest

from ciuic_api.names import ANNOTATION_CHECKPOINT_PATH
from ciuic_api.spec.job_class import ClassError, Json, apply_class, pin_class, read_class, select_class
from ciuic_api.spec.pod.validation import find_trainer_container
from ciuic_operator.controller.parse_job import parse
from tests.support.kube_objects import job_body

STORE = {"path": "s3://shared", "secretName": "keys", "s3": {"endpoint": "https://s3", "region": "a"}}
CLASSES = [
    {"metadata": {"name": name}, "spec": spec}
    for name, spec in {
        "general": {"defaultFor": ["team-*"]},
        "speech": {"defaultFor": ["team-speech"]},
        "h100": {"namespaces": ["team-vision"]},
        "lab": {"defaultFor": ["*-lab"]},
    }.items()
]


def combine(settings: Json, **spec: Any) -> Json:
    job = job_body(**spec)
    original = copy.deepcopy(job)
    combined = apply_class(pin_class(job, read_class("c", settings)))
    assert job == original
    return dict(combined["spec"])


def template(**trainer: Any) -> Json:
    return {"spec": {"containers": [{"name": "trainer", **trainer}]}}


@pytest.mark.parametrize(
    ("namespace", "requested", "expected"),
    [
        ("team-vision", None, "general"),
        ("team-speech", None, "speech"),
        ("team-vision", "h100", "h100"),
        ("team-speech", "general", "general"),
        ("team-vision", "", ""),
        ("other", None, ""),
    ],
)
def test_class_is_selected(namespace: str, requested: str | None, expected: str) -> None:
    assert select_class(CLASSES, namespace, requested).name == expected


@pytest.mark.parametrize(
    ("namespace", "requested", "message"),
    [
        ("team-speech", "h100", "namespace team-speech may not use it; use one of general, speech"),
        ("other", "h200", "there is no such DeepSeekJobClass; remove it"),
        ("team-lab", None, "general and lab are both the default"),
    ],
)
def test_unusable_class_is_explained(namespace: str, requested: str | None, message: str) -> None:
    with pytest.raises(ClassError, match=message):
        select_class(CLASSES, namespace, requested)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"podTemplate": {"spec": {"tolerashuns": []}}}, "did you mean tolerations"),
        ({"podTemplate": {"metadata": {"labels": {"ciuic.io/slot": "1"}}}}, "only the operator can set"),
        ({"podTemplate": template(image="a")}, "move it to spec.image"),
        ({"env": [{"name": "A", "value": "a" * 20_000}]}, "exceed 16 KiB"),
    ],
)
def test_class_passes_the_checks_of_a_job(settings: Json, message: str) -> None:
    with pytest.raises(ClassError, match=message):
        read_class("c", settings)


def test_keys_of_the_class_are_used_only_for_its_store() -> None:
    settings = {"checkpoint": STORE}
    assert combine(settings, checkpoint={"path": "s3://own"})["checkpoint"] == {"path": "s3://own"}
    assert "checkpoint" not in combine(settings, meta={"annotations": {ANNOTATION_CHECKPOINT_PATH: "s3://own"}})
    assert combine(settings, checkpoint={"path": "s3://shared/"})["checkpoint"]["secretName"] == "keys"
    checkpoint = combine(settings, checkpoint={"run": "r", "s3": {"region": "b"}})["checkpoint"]
    assert checkpoint == STORE | {"run": "r", "s3": {"endpoint": "https://s3", "region": "b"}}
    other = {"s3": {"endpoint": "https://other"}}
    assert combine(settings, checkpoint=other)["checkpoint"] == {"path": "s3://shared", **other}
    assert combine(settings, checkpoint={"s3": {"endpoint": "https://s3/"}})["checkpoint"]["secretName"] == "keys"


@pytest.mark.parametrize(
    ("path", "has_keys"),
    [("s3://shared/a/b", True), ("s3://shared", True), ("s3://shared-2/runs", False), ("pvc://shared/runs", False)],
)
def test_keys_of_the_class_follow_the_bucket(path: str, has_keys: bool) -> None:
    settings = {"checkpoint": STORE | {"path": "s3://shared/runs"}}
    expected = (STORE if has_keys else {}) | {"path": path}
    assert combine(settings, checkpoint={"path": path})["checkpoint"] == expected
    annotated = combine(settings, meta={"annotations": {ANNOTATION_CHECKPOINT_PATH: path}})
    assert annotated.get("checkpoint", {"path": path}) == expected
    edited = pin_class(job_body(), read_class("c", settings))
    edited["spec"]["checkpoint"] = {"path": path}
    assert apply_class(edited)["spec"]["checkpoint"] == expected


def test_one_node_gets_no_rdma_devices_from_its_class() -> None:
    network = {"rdma": {"mode": "SharedDevice", "resourceName": "vpc.amazonaws.com/efa", "count": 32}}
    assert combine({"network": network}, nodes=2)["network"] == network
    assert combine({"network": network}, nodes=1)["network"] == {}
    assert combine({"network": network}, nodes=1, network=network)["network"] == network


def test_own_volume_overrides_the_shared_memory_size_of_the_class() -> None:
    own = template(volumeMounts=[{"name": "dshm", "mountPath": "/dev/shm"}])
    assert combine({"memory": {"shm": "8Gi"}}, podTemplate=own)["memory"] == {}
    assert "remove one of them" in str(parse(job_body(podTemplate=own, memory={"shm": "8Gi"}), "image"))


def test_later_annotation_cannot_move_the_store() -> None:
    body = pin_class(job_body(), read_class("c", {"checkpoint": STORE}))
    body["metadata"]["annotations"] = {ANNOTATION_CHECKPOINT_PATH: "s3://own"}
    job = parse(body, "image").job
    assert job.spec.checkpoint is not None and job.spec.checkpoint.path == STORE["path"] and job.problems


def test_job_overrides_single_settings_and_keeps_the_others() -> None:
    rdma = {"mode": "HostNetwork"}
    pool = {"key": "pool", "operator": "Exists"}
    settings = {
        "image": "shared",
        "network": {"interface": "eth0", "rdma": rdma},
        "env": [{"name": "A", "value": "class"}, {"name": "B", "value": "class"}],
        "podTemplate": {"spec": {"tolerations": [pool], "nodeSelector": {"gpu": "h100"}}},
    }
    own = {"spec": {"tolerations": [{"key": "spot"}], "nodeSelector": {"zone": "a"}}}
    spec = combine(settings, network={"interface": "ib0"}, env=[{"name": "A", "value": "job"}], podTemplate=own)
    assert spec["image"] == "shared" and spec["network"] == {"interface": "ib0", "rdma": rdma}
    pod = spec["podTemplate"]["spec"]
    assert pod["tolerations"] == [pool, {"key": "spot"}] and pod["nodeSelector"] == {"gpu": "h100", "zone": "a"}
    assert [entry["value"] for entry in pod["containers"][0]["env"]] == ["job", "class"]
    assert "image" not in combine(settings, podTemplate=template(image="own"))
    assert "image" not in combine(settings, command=None, training={})


@pytest.mark.parametrize(
    ("own", "expected"),
    [({"requests": {"cpu": "16"}}, ("16", "16")), ({"limits": {"cpu": "500m"}}, ("500m", "500m")), ({}, ("2", "8"))],
)
def test_amount_of_the_job_moves_a_conflicting_one_of_the_class(own: Json, expected: tuple[str, str]) -> None:
    spec = combine({"resources": {"requests": {"cpu": "2"}, "limits": {"cpu": "8"}}}, resources=own)
    resources = find_trainer_container(spec["podTemplate"])["resources"]
    assert (resources["requests"]["cpu"], resources["limits"]["cpu"]) == expected


def test_error_names_the_field_that_the_user_has_written() -> None:
    job_class = read_class("c", {"resources": {"limits": {"cpu": "1"}}, "labels": {"ciuic.io/watchdog": "true"}})
    job = parse(pin_class(job_body(resources={"limits": "much"}), job_class), "image").job
    assert job.pod_error.startswith("spec.resources.limits is 'much'") and job.watchdog
