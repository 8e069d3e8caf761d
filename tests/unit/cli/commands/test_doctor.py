"""Tests of `kubectl deepseek doctor`."""

from typing import Any
from unittest.mock import Mock

import pytest
import yaml
from typer.testing import CliRunner

from ciuic_api.spec.class_spec import ClassSpec
from ciuic_api.status.job import State
from ciuic_api.wire.preflight import Preflight, Variable
from ciuic_operator.planner import plan
from deepseekjob.cluster import kube
from deepseekjob.errors import ApiRejectedError, NotFoundError
from tests.support.builders import PODS, job, quiesced_report, status, world
from tests.support.cli_apps import app
from tests.support.kube_objects import job_class


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Mock:
    fake = Mock(kube.Cluster, namespace="team", is_local=False)
    fake.list_jobs.return_value = []
    fake.list_objects.side_effect = ApiRejectedError("forbidden", code=403)
    fake.get_object_and_time.side_effect = ApiRejectedError("forbidden", code=403)
    monkeypatch.setattr(kube, "connect", lambda *_: fake)
    return fake


def test_checks_without_permission_are_skipped(cluster: Mock) -> None:
    result = CliRunner().invoke(app, ["doctor"])
    assert result.exit_code == 0 and result.output.count("Skipped") == 4 and "cannot tell whether" in result.output


def test_each_invalid_class_is_named(cluster: Mock) -> None:
    classes = [job_class("other", podTemplate={"spec": {"nodeSelecter": {}}})]
    classes.append(job_class("third", podTemplate={"spec": {"toleratons": []}}))
    cluster.list_objects.side_effect = lambda path: classes if path.endswith("classes") else []
    output = CliRunner().invoke(app, ["doctor", "-o", "json"]).output
    assert "nodeSelecter" in output and "toleratons" in output


def test_stopped_operator_is_an_error(cluster: Mock) -> None:
    cluster.get_object_and_time.side_effect = NotFoundError("no Lease")
    result = CliRunner().invoke(app, ["doctor"])
    assert result.exit_code == 1 and "operator is not running" in result.output


def test_differences_and_variables_are_listed(cluster: Mock) -> None:
    variables = (Variable(name="NCCL_X", value="1\x1b", reason="because"),)
    reports = {
        slot: quiesced_report(slot, 1, preflight=Preflight(facts={"torch": f"2.{slot}"}, variables=variables))
        for slot in (0, 1)
    }
    blocked = plan(world(job(status(State.PENDING, ranks_started=False)), PODS, reports)).status
    cluster.get_job.return_value = {"status": blocked.to_json()}
    result = CliRunner().invoke(app, ["doctor", "tiny"])
    lines = {" ".join(line.split()) for line in result.output.splitlines()}
    assert result.exit_code == 1 and {"torch 2.1 1 tiny-1-1 (node node1)", "NCCL_X 1 because"} <= lines


def run_on_nodes(cluster: Mock, resources: dict[str, str], nodes: int = 2, **class_spec: Any) -> str:
    """Return what doctor prints for GPU nodes that also offer `resources`."""
    conditions = [{"type": "Ready", "status": "True"}]
    annotations = {"k8s.v1.cni.cncf.io/resourceName": "nvidia.com/hostdev"}
    objects = {
        "nodes": [{"status": {"conditions": conditions, "allocatable": {"nvidia.com/gpu": "8"} | resources}}] * nodes,
        "deepseekjobclasses": [job_class("gpus", defaultFor=["team"], **class_spec)],
        "network-attachment-definitions": [
            {"metadata": {"namespace": "net", "name": "ib", "annotations": annotations}}
        ],
    }
    cluster.list_objects.side_effect = lambda path: objects.get(path.rpartition("/")[2], [])
    return CliRunner().invoke(app, ["doctor"]).output


@pytest.mark.parametrize(
    ("resources", "expected"),
    [
        ({"example.com/processor": "1", "example.com/default": "1"}, {"mode": "Disabled"}),
        ({"rdma/hca": "0"}, {"mode": "Disabled"}),
        ({"rdma/hca": "1k"}, {"mode": "SharedDevice", "resourceName": "rdma/hca"}),
        ({"aliyun/erdma": "200"}, {"mode": "HostNetwork", "resourceName": "aliyun/erdma"}),
        (
            {"vpc.amazonaws.com/efa": "32"},
            {"mode": "SharedDevice", "resourceName": "vpc.amazonaws.com/efa", "count": 32},
        ),
        (
            {"nvidia.com/hostdev": "2"},
            {"mode": "SRIOV", "resourceName": "nvidia.com/hostdev", "count": 2, "networks": "net/ib,net/ib"},
        ),
    ],
)
def test_printed_rdma_settings_are_a_valid_class_that_ends_the_warning(
    cluster: Mock, resources: dict[str, str], expected: dict[str, object]
) -> None:
    table, _, pasted = run_on_nodes(cluster, resources).partition("namespace team:\n")
    spec = yaml.safe_load(pasted)["spec"]
    assert "RDMA Warning" in " ".join(table.split()) and spec == {"network": {"rdma": expected}}
    ClassSpec.model_validate(spec)
    assert "RDMA OK" in " ".join(run_on_nodes(cluster, resources, **spec).split())


def test_one_node_needs_no_rdma(cluster: Mock) -> None:
    assert "RDMA OK" in " ".join(run_on_nodes(cluster, {}, nodes=1).split())


def test_class_that_requests_a_missing_resource_is_corrected(cluster: Mock) -> None:
    network = {"rdma": {"mode": "SharedDevice", "resourceName": "rdma/hca_shared_devices_a"}}
    output = run_on_nodes(cluster, {"rdma/ib": "63"}, network=network)
    assert "RDMA Warning" in " ".join(output.split()) and "resourceName: rdma/ib\n" in output
