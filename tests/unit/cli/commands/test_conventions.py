"""Tests of the kubectl conventions: global options, output formats, `list`, `version` and completion."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import typer.main
import yaml
from typer.testing import CliRunner

from ciuic_cli.completion import complete
from deepseekjob.cluster.kube import Cluster
from deepseekjob.errors import ClientError
from tests.support.cli_apps import app
from tests.unit.cli.fake_api import JOBS, TINY, FakeApi, responses, run

DEPLOYMENTS = "GET /apis/apps/v1/deployments"


@pytest.fixture
def api() -> FakeApi:
    """Return an API server with a running job."""
    answers = responses("running")
    job = answers[f"GET {TINY}"][1]
    job["metadata"] |= {"namespace": "x", "managedFields": []}
    answers["GET /api/v1/nodes"] = (200, {"items": [{"metadata": {"name": "gpu-01"}, "status": {}}]})
    answers[f"GET {JOBS}/deepseekjobs"] = (200, {"items": [job]})
    return FakeApi(answers)


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("-n a --context c --kubeconfig k list", (Path("k"), "c", "a")),
        ("-n a checkpoints list tiny", (None, None, "a")),
        ("--context c checkpoints -n a --kubeconfig k list tiny", (Path("k"), "c", "a")),
        ("-n a status tiny -n b", (None, None, "b")),
        ("list", (None, None, None)),
    ],
)
def test_global_options_work_before_the_subcommand(
    monkeypatch: pytest.MonkeyPatch, arguments: str, expected: tuple[Any, ...]
) -> None:
    connections = []

    def connect(*values: Any) -> None:
        connections.append(values)
        raise ClientError("stop")

    monkeypatch.setattr("deepseekjob.cluster.kube.connect", connect)
    CliRunner().invoke(app, arguments.split())
    assert connections == [expected]


@pytest.mark.parametrize(
    ("arguments", "is_correct"),
    [
        ("list -A", lambda data: data["items"][0]["metadata"]["name"] == "tiny"),
        ("status tiny", lambda data: data["status"]["state"] == "Running" and "managedFields" not in data["metadata"]),
        ("status tiny --history", lambda data: set(data) == {"restarts", "failureHistory"}),
        ("doctor tiny", lambda data: data["installation"][0]["result"] == "OK"),
        ("version --client", lambda data: data["client"]["version"][0].isdigit()),
    ],
)
def test_json_and_yaml_contain_the_same_data(
    monkeypatch: pytest.MonkeyPatch, api: FakeApi, arguments: str, is_correct: Callable[[Any], bool]
) -> None:
    as_json, as_yaml = (run(monkeypatch, api, *arguments.split(), "-o", form).stdout for form in ("json", "yaml"))
    assert is_correct(json.loads(as_json)) and json.loads(as_json) == yaml.safe_load(as_yaml)
    assert not as_yaml.startswith("{")


def test_list_shows_namespaces_and_passes_the_selector(monkeypatch: pytest.MonkeyPatch, api: FakeApi) -> None:
    heading, row = run(monkeypatch, api, "list", "-A", "-l", "team=a").stdout.splitlines()
    assert heading.split()[:2] == ["NAMESPACE", "JOB"] and row.split()[:3] == ["x", "tiny", "Running"]
    assert api.requests[0][1] == f"{JOBS}/deepseekjobs"
    assert api.requests[0][2]["query_params"] == [("labelSelector", "team=a")]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("status tiny -A", "use -n NAMESPACE"),
        ("status tiny -w -o json", "--watch cannot be combined"),
        ("logs tiny --json", "add JsonStdout to spec.training.trackers"),
    ],
)
def test_ineffective_options_are_rejected(
    monkeypatch: pytest.MonkeyPatch, api: FakeApi, arguments: str, message: str
) -> None:
    assert message in str(run(monkeypatch, api, *arguments.split()).exception)


def test_version_works_with_and_without_access_to_the_operator(monkeypatch: pytest.MonkeyPatch) -> None:
    deployment = {
        "metadata": {"namespace": "system", "name": "dsj", "labels": {"app.kubernetes.io/version": "9.1.0"}},
        "spec": {"template": {"spec": {"containers": [{"image": "operator:9"}]}}},
    }
    allowed = run(monkeypatch, FakeApi({DEPLOYMENTS: (200, {"items": [deployment]})}), "version")
    assert allowed.stdout.splitlines()[1] == "Operator: 9.1.0 (system/dsj, operator:9)"
    denied = run(monkeypatch, FakeApi({DEPLOYMENTS: (403, {"message": "forbidden"})}), "version")
    assert denied.exit_code == 0 and denied.stdout.startswith("Client:") and "forbidden" in denied.stderr


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("wa", "wait :4"),
        ("stop -n x other ", "tiny :4"),
        ("checkpoints v", "verify :4"),
        ("-n x status ", "tiny :4"),
        ("logs --namespace=x -f t", "tiny :4"),
        ("status -n x tiny ", ":4"),
        ("status -n forbidden ", ":4"),
        ("list --all", "--all-namespaces :4"),
        ("list -o ", "table json yaml :4"),
        ("list --output=y", "yaml :4"),
        ("run -f ", ":0"),
        ("run --nodes ", ":4"),
    ],
)
def test_completion(monkeypatch: pytest.MonkeyPatch, api: FakeApi, line: str, expected: str) -> None:
    monkeypatch.setattr("deepseekjob.cluster.kube.connect", lambda _, __, namespace: Cluster(api, namespace))
    lines = complete(typer.main.get_command(app), line.split(" "))
    assert [entry.partition("\t")[0] for entry in lines] == expected.split()
