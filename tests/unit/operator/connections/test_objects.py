"""Tests for decoding pods and nodes from API server JSON."""

from typing import Any

import msgspec
import pytest

from ciuic_api.names import NO_SLOT, SPARE
from ciuic_operator.connections.kube.objects import parse_node, parse_pod
from tests.support.node_signals import load_presets


def pod(**parts: Any) -> bytes:
    """Build a pod's JSON, including fields that the operator ignores."""
    meta = {
        "name": "tiny-1-7",
        "namespace": "team",
        "uid": "u",
        "resourceVersion": "99",
        "creationTimestamp": "2026-11-30T12:00:00Z",
        "labels": {"ciuic.io/job": "tiny", "ciuic.io/slot": "1", "ciuic.io/incarnation": "7"},
        "ownerReferences": [
            {"uid": "else", "kind": "X", "name": "x", "apiVersion": "v1"},
            {
                "uid": "job",
                "kind": "DeepSeekJob",
                "name": "tiny",
                "apiVersion": "ciuic.io/v1alpha1",
                "controller": True,
            },
        ],
        "managedFields": [{"manager": "kubelet"}],
    }
    body: dict[str, Any] = {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": meta | parts.pop("metadata", {}),
        "spec": {"containers": [], "nodeName": "node1"} | parts.pop("spec", {}),
        "status": {"phase": "Running", "podIP": "10.0.0.1"} | parts.pop("status", {}),
    }
    return msgspec.json.encode(body)


def container(name: str = "trainer", **fields: Any) -> dict[str, Any]:
    return {"name": name, "ready": False, "restartCount": 0, "image": "x", "state": {}, "lastState": {}} | fields


def test_pod_identity_is_parsed() -> None:
    record = parse_pod(pod())
    assert (record.uid, record.version, record.namespace, record.job, record.owner) == ("u", 99, "team", "tiny", "job")
    assert (record.pod.slot, record.pod.incarnation, record.pod.node, record.pod.phase) == (1, 7, "node1", "Running")
    assert not record.pod.deleting and record.pod.created_at is not None
    assert parse_pod(pod(metadata={"deletionTimestamp": "2026-11-30T12:01:00Z"})).pod.deleting


@pytest.mark.parametrize("label", ["x", "", "-1", "1.5"])
def test_invalid_slot_label_is_parsed_as_no_slot(label: str) -> None:
    labels = {"ciuic.io/job": "tiny", "ciuic.io/slot": label, "ciuic.io/incarnation": "7"}
    assert parse_pod(pod(metadata={"labels": labels})).pod.slot == NO_SLOT


def test_spare_label_is_parsed() -> None:
    labels = {"ciuic.io/job": "tiny", "ciuic.io/slot": "spare", "ciuic.io/incarnation": "7"}
    assert parse_pod(pod(metadata={"labels": labels})).pod.slot == SPARE


def test_pod_without_controller_has_no_owner() -> None:
    assert parse_pod(pod(metadata={"ownerReferences": [{"uid": "job"}]})).owner == ""
    assert parse_pod(b'{"metadata":{"name":"p","uid":"u","resourceVersion":"1"}}').pod.phase == "Pending"


def test_waiting_reason_is_parsed() -> None:
    waiting = {"waiting": {"reason": "ImagePullBackOff", "message": "Back-off pulling image x"}}
    parsed = parse_pod(pod(status={"containerStatuses": [container("side"), container(state=waiting)]})).pod
    assert (parsed.waiting_reason, parsed.waiting_message) == ("ImagePullBackOff", "Back-off pulling image x")
    init = {"waiting": {"reason": "ErrImagePull", "message": "no such image"}}
    initializing = {"waiting": {"reason": "PodInitializing"}}
    statuses = {
        "initContainerStatuses": [container("init", state=init)],
        "containerStatuses": [container(state=initializing)],
    }
    assert parse_pod(pod(status=statuses)).pod.waiting_reason == "ErrImagePull"
    other = {"containerStatuses": [container("side", state=waiting)]}
    assert parse_pod(pod(status=other)).pod.waiting_reason == "", "only the trainer container counts"


def test_init_container_error_is_parsed_until_it_succeeds() -> None:
    failed = {"terminated": {"reason": "Error", "exitCode": 1, "message": "disk full"}}

    def read_error(state: object) -> str:
        statuses = {
            "initContainerStatuses": [container("init", state=state, lastState=failed)],
            "containerStatuses": [container(state={"waiting": {"reason": "PodInitializing"}})],
        }
        return parse_pod(pod(status=statuses)).pod.init_error

    assert (
        read_error(failed) == read_error({"waiting": {"reason": "CrashLoopBackOff"}}) == "Error, exit code 1: disk full"
    )
    assert read_error({"terminated": {"exitCode": 0}}) == read_error({"running": {}}) == ""


def test_only_a_healthy_init_container_is_initializing() -> None:
    def is_initializing(policy: str = "", **fields: object) -> bool:
        spec = {"initContainers": [{"name": "init", "restartPolicy": policy}]}
        statuses = {"initContainerStatuses": [container("init", **fields)]}
        return parse_pod(pod(spec=spec, status=statuses)).pod.is_initializing

    assert is_initializing(state={"running": {}})
    assert not is_initializing("Always", state={"running": {}})
    assert not is_initializing(state={"running": {}}, lastState={"terminated": {"exitCode": 1}})
    assert not is_initializing(state={"terminated": {"exitCode": 0}})


def test_secrets_in_the_message_of_an_init_container_are_masked() -> None:
    failed = {"terminated": {"reason": "Error", "exitCode": 1, "message": "+ curl https://host/a?Signature=abc"}}
    statuses = {
        "initContainerStatuses": [container("init", state=failed)],
        "containerStatuses": [container(state={"waiting": {"reason": "PodInitializing"}})],
    }
    assert parse_pod(pod(status=statuses)).pod.init_error.endswith("+ curl https://host/a?Signature=***")


def test_unschedulable_message_is_parsed() -> None:
    condition = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable", "message": "0/1 nodes: cpu"}
    assert parse_pod(pod(status={"conditions": [condition]})).pod.unschedulable == "0/1 nodes: cpu"
    scheduled = condition | {"status": "True"}
    assert parse_pod(pod(status={"conditions": [scheduled]})).pod.unschedulable == ""


def test_disruption_reason_is_parsed() -> None:
    evicted = parse_pod(pod(status={"phase": "Failed", "reason": "Evicted", "message": "Its disk is full. "})).pod
    assert (evicted.status_reason, evicted.status_message) == ("Evicted", "Its disk is full.")
    target = {"type": "DisruptionTarget", "status": "True", "reason": "PreemptionByScheduler"}
    assert parse_pod(pod(status={"conditions": [target]})).pod.status_reason == "PreemptionByScheduler"
    assert parse_pod(pod(status={"conditions": [target | {"status": "False"}]})).pod.status_reason == ""


def test_container_termination_is_parsed() -> None:
    ended = {"terminated": {"exitCode": 137, "reason": "OOMKilled", "message": ""}}
    parsed = parse_pod(pod(status={"containerStatuses": [container(restartCount=3, lastState=ended)]})).pod
    assert parsed.exit_message == "OOMKilled, exit code 137" and parsed.oom_killed and parsed.restarts == 3
    with_message = {"terminated": {"exitCode": 2, "reason": "Error", "message": "no such file\n"}}
    parsed = parse_pod(pod(status={"containerStatuses": [container(state=with_message, lastState=ended)]})).pod
    assert parsed.exit_message == "Error, exit code 2: no such file", "the latest termination is used"
    for code, state, done in ((0, "state", True), (2, "state", False), (0, "lastState", False)):
        statuses = [container("side"), container() | {state: {"terminated": {"exitCode": code}}}]
        assert parse_pod(pod(status={"containerStatuses": statuses})).pod.done is done


def node(ready: str | None, *taints: dict[str, str]) -> bytes:
    conditions = [{"type": "MemoryPressure", "status": "False"}]
    conditions += [{"type": "Ready", "status": ready}] if ready else []
    meta = {"name": "n", "uid": "u", "resourceVersion": "5"}
    return msgspec.json.encode(
        {"metadata": meta, "spec": {"taints": list(taints)}, "status": {"conditions": conditions}}
    )


@pytest.mark.parametrize(("ready", "expected"), [("True", True), ("False", False), ("Unknown", False), (None, False)])
def test_node_readiness(ready: str | None, expected: bool) -> None:
    assert parse_node(node(ready)).node.ready is expected


def test_node_traits_include_permanent_taints_and_devices() -> None:
    gpu = {"key": "gpu", "effect": "NoSchedule"}
    pressure = {"key": "node.kubernetes.io/memory-pressure", "effect": "NoSchedule"}
    body = msgspec.json.decode(node("True", pressure, gpu))
    body["spec"]["unschedulable"] = True
    body["status"]["allocatable"] = {"cpu": "8", "nvidia.com/gpu": "8", "rdma/hca": "1"}
    parsed = parse_node(msgspec.json.encode(body)).node
    assert parsed.traits == ("gpu:NoSchedule", "nvidia.com/gpu", "rdma/hca") and parsed.cordoned
    plain = parse_node(node("True")).node
    assert plain.traits == () and not plain.cordoned


def test_node_taints() -> None:
    key = "node.kubernetes.io/unreachable"
    assert parse_node(node("Unknown", {"key": key, "effect": "NoExecute"})).node.unreachable
    assert not parse_node(node("Unknown", {"key": key, "effect": "NoSchedule"})).node.unreachable
    assert not parse_node(node("True", {"key": "gpu", "effect": "NoExecute"})).node.unreachable


@pytest.mark.parametrize(
    ("key", "terminating"),
    [
        ("ToBeDeletedByClusterAutoscaler", True),
        ("karpenter.sh/disrupted", True),
        ("karpenter.sh/disruption", True),
        ("aws-node-termination-handler/spot-itn", True),
        ("aws-node-termination-handler/scheduled-maintenance", True),
        ("aws-node-termination-handler/asg-lifecycle-termination", True),
        ("cloud.google.com/impending-node-termination", True),
        ("remediator.kubernetes.azure.com/unschedulable", True),
        ("aks-node-termination-handler/preempt", True),
        ("aks-node-termination-handler/terminate", True),
        ("DeletionCandidateOfClusterAutoscaler", False),
        ("aws-node-termination-handler/rebalance-recommendation", False),
    ],
)
def test_termination_taints_are_not_node_traits(key: str, terminating: bool) -> None:
    parsed = parse_node(node("True", {"key": key, "effect": "NoSchedule"}), load_presets()).node
    assert parsed.traits == (() if terminating else (f"{key}:NoSchedule",))
    assert (parsed.termination is not None) is terminating
