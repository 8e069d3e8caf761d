"""Tests of `kubectl deepseek doctor`."""

from unittest.mock import Mock

import pytest
from typer.testing import CliRunner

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
    assert result.exit_code == 0 and result.output.count("Skipped") == 3 and "cannot tell whether" in result.output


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
