"""Runs commands of the plugin against recorded API responses."""

import copy
import io
import json
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime
from types import SimpleNamespace
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import pytest
import urllib3
from typer.testing import CliRunner

from deepseekjob.cluster.kube import Cluster
from deepseekjob.cluster.liveness import LEASE_PATH
from tests.support.cli_apps import app
from tests.support.fakes.sample_cluster import make_lease
from tests.unit.cli.recordings import load_recording, update_status


class FakeApi:
    """A fake Kubernetes client that returns canned responses by method and path."""

    def __init__(self, responses: dict[str, tuple[int, Any]]) -> None:
        self.responses = responses
        self.requests: list[tuple[str, str, Any]] = []
        self.configuration = SimpleNamespace(host="https://api:6443", auth_settings=dict)
        self.default_headers: dict[str, str] = {}
        self.rest_client = SimpleNamespace(pool_manager=self)

    def sanitize_for_serialization(self, body: Any) -> Any:
        return body

    def request(self, method: str, url: str, body: str | None, headers: Any, **_: Any) -> urllib3.HTTPResponse:
        target = urlsplit(url)
        parts = {"query_params": parse_qsl(target.query), "header_params": headers, "body": body and json.loads(body)}
        return self.respond(method, target.path, parts)

    def respond(self, method: str, path: str, parts: Any) -> urllib3.HTTPResponse:
        self.requests.append((method, path, parts))
        status, body = self.responses.get(f"{method} {path}", (404, {"message": f"{path} not found"}))
        if status == 0:
            raise urllib3.exceptions.ProtocolError("Connection aborted.", ConnectionRefusedError("refused"))
        return urllib3.HTTPResponse(
            body=io.BytesIO(body if isinstance(body, bytes) else json.dumps(body).encode()),
            status=status,
            headers={"Warning": '299 - "take care"'} if method == "PATCH" else {"Date": format_datetime(SERVER_TIME)},
            preload_content=False,
        )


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
    return CliRunner().invoke(app, arguments)
