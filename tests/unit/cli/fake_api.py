"""Runs commands of the plugin against recorded API responses."""

import copy
import io
import json
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from typing import Any

import pytest
import urllib3
from typer.testing import CliRunner

from ciuic_cli import __main__ as main
from deepseekjob.cluster.kube import Cluster
from deepseekjob.cluster.liveness import LEASE_PATH
from tests.support.fakes.sample_cluster import make_lease
from tests.unit.cli.recordings import load_recording, update_status


class FakeApi:
    """A fake Kubernetes client that returns canned responses by method and path."""

    class configuration:
        host = "https://api:6443"

    def __init__(self, responses: dict[str, tuple[int, Any]]) -> None:
        self.responses = responses
        self.requests: list[tuple[str, str, Any]] = []

    def param_serialize(self, method: str, path: str, **parts: Any) -> tuple[Any, ...]:
        return method, path, parts

    def call_api(self, method: str, path: str, parts: Any, _request_timeout: Any) -> Any:
        self.requests.append((method, path, parts))
        status, body = self.responses.get(f"{method} {path}", (404, {"message": f"{path} not found"}))
        if status == 0:
            raise urllib3.exceptions.ProtocolError("Connection aborted.", ConnectionRefusedError("refused"))

        class Response:
            response = urllib3.HTTPResponse(
                body=io.BytesIO(body if isinstance(body, bytes) else json.dumps(body).encode()),
                status=status,
                headers={"Warning": '299 - "take care"'}
                if method == "PATCH"
                else {"Date": format_datetime(SERVER_TIME)},
                preload_content=False,
            )

        return Response


JOBS = "/apis/ciuic.io/v1alpha1"
TINY = f"{JOBS}/namespaces/x/deepseekjobs/tiny"
PODS = "/api/v1/namespaces/x/pods"
SERVER_TIME = datetime(2020, 1, 1, tzinfo=UTC)


def responses(name: str, **status: Any) -> dict[str, tuple[int, Any]]:
    data = load_recording(name)
    job = copy.deepcopy(data["job"])
    update_status(job, **status)
    return {
        f"GET {TINY}": (200, job),
        f"GET {JOBS}/namespaces/x/deepseekjobs": (200, {"items": [job]}),
        f"GET {PODS}": (200, {"items": data["pods"]}),
        f"GET {JOBS}": (200, {}),
        "GET /api/v1/namespaces/x": (200, {}),
        f"GET {LEASE_PATH}": (200, make_lease(SERVER_TIME - timedelta(seconds=15))),
    }


def run(monkeypatch: pytest.MonkeyPatch, api: FakeApi, *arguments: str) -> Any:
    monkeypatch.setattr("deepseekjob.cluster.kube.connect", lambda *_: Cluster(api, "x"))
    monkeypatch.setattr("ciuic_cli.commands.status.POLL_SECONDS", 0.0)
    monkeypatch.setattr("deepseekjob.job.POLL_SECONDS", 0.0)
    return CliRunner().invoke(main.app, arguments)
