"""Tests of temporary store credentials. The token service only imitates Alibaba Cloud STS."""

import json
import os
import threading
import time
from collections.abc import Iterator
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from urllib.parse import parse_qsl, urlsplit

import pytest

from ciuic_api.wire.agent_config import StoreConfig
from ciuic_store import redaction
from ciuic_store.backends import credentials
from ciuic_store.backends.base import StoreAuthenticationError, StoreUnreachableError
from ciuic_store.backends.s3 import S3Store
from ciuic_store.isolation import SAVED_PREFIX

LIFETIME_SECONDS = 3600


class Cloud(HTTPServer):
    """Issues numbered keys, and has a bucket in which each object shows the credentials of the request."""

    def __init__(self, directory: Path) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.directory = directory
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.now = time.time()
        self.requests: list[dict[str, str]] = []
        self.error: tuple[int, str] | None = None

    def get_expiration(self) -> str:
        return datetime.fromtimestamp(self.now + LIFETIME_SECONDS, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")

    def open_store(self) -> S3Store:
        return S3Store(StoreConfig(bucket="bucket", prefix="run", endpoint=self.url, path_style=True))


class Handler(BaseHTTPRequestHandler):
    server: Cloud

    def do_GET(self) -> None:
        key_id = self.headers["Authorization"].partition("Credential=")[2].partition("/")[0]
        self.answer(200, f"{key_id} {self.headers['X-Amz-Security-Token']}")

    def do_POST(self) -> None:
        cloud = self.server
        form = self.rfile.read(int(self.headers["Content-Length"])).decode()
        cloud.requests.append(dict(parse_qsl(f"{urlsplit(self.path).query}&{form}")))
        if cloud.error:
            self.answer(
                cloud.error[0], json.dumps({"Code": cloud.error[1], "Message": cloud.requests[-1]["OIDCToken"]})
            )
            return
        number = len(cloud.requests)
        keys = {
            "AccessKeyId": f"id-{number}",
            "AccessKeySecret": f"secret-{number}",
            "SecurityToken": f"token-{number}",
        }
        self.answer(200, json.dumps({"Credentials": keys | {"Expiration": cloud.get_expiration()}}))

    def answer(self, status: int, text: str) -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text.encode())

    def log_message(self, *_: Any, **__: Any) -> None:
        pass


@pytest.fixture
def cloud(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Cloud]:
    for name in [name for name in os.environ if name.startswith(("AWS_", "ALIBABA_"))]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("AWS_CONFIG_FILE", str(tmp_path / "config"))
    monkeypatch.setattr(redaction, "_store_keys", {})
    with Cloud(tmp_path) as server:
        clock = SimpleNamespace(time=lambda: server.now, strftime=time.strftime, gmtime=time.gmtime)
        monkeypatch.setattr(credentials, "time", clock)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture
def rrsa(cloud: Cloud, monkeypatch: pytest.MonkeyPatch) -> Cloud:
    (cloud.directory / "token").write_text("first-jwt\n")
    for name, value in zip(credentials.RRSA_VARIABLES, ("role", "provider", cloud.directory / "token"), strict=True):
        monkeypatch.setenv(name, str(value))
    monkeypatch.setenv("ALIBABA_CLOUD_STS_ENDPOINT", cloud.url)
    return cloud


def test_role_is_assumed_again_with_the_current_token_before_its_keys_expire(rrsa: Cloud) -> None:
    store = rrsa.open_store()
    assert store.get("a")[0] == store.get("a")[0] == b"id-1 token-1"
    expected = {
        "Action": "AssumeRoleWithOIDC",
        "RoleArn": "role",
        "OIDCProviderArn": "provider",
        "OIDCToken": "first-jwt",
    }
    assert expected.items() <= rrsa.requests[0].items()
    (rrsa.directory / "token").write_text("second-jwt")
    rrsa.now += 0.6 * LIFETIME_SECONDS
    assert store.get("a")[0] == b"id-2 token-2"
    assert rrsa.requests[1]["OIDCToken"] == "second-jwt"
    assert redaction.redact("secret-1 secret-2 token-2") == "*** *** ***"


def test_outage_of_the_token_service_matters_only_after_the_keys_have_expired(rrsa: Cloud) -> None:
    store = rrsa.open_store()
    store.get("a")
    rrsa.error = 503, "ServiceUnavailable"
    rrsa.now += 0.6 * LIFETIME_SECONDS
    assert store.get("a")[0] == store.get("a")[0] == b"id-1 token-1"
    assert len(rrsa.requests) == 2, "a failed fetch is not repeated at once"
    rrsa.now += LIFETIME_SECONDS
    with pytest.raises(StoreUnreachableError, match="503 ServiceUnavailable"):
        store.get("a")
    rrsa.error = None
    rrsa.now += 2 * credentials.FETCH_PAUSE_SECONDS
    assert store.get("a")[0] == b"id-4 token-4"


def test_refused_role_is_explained_without_the_token(rrsa: Cloud) -> None:
    rrsa.error = 403, "AuthenticationFail.NoPermission"
    with pytest.raises(StoreAuthenticationError, match=r"NoPermission \*\*\*\): check that its trust policy"):
        rrsa.open_store().get("a")


def test_incomplete_role_names_the_missing_variable(rrsa: Cloud, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("ALIBABA_CLOUD_OIDC_PROVIDER_ARN")
    with pytest.raises(StoreAuthenticationError, match="lacks ALIBABA_CLOUD_OIDC_PROVIDER_ARN"):
        rrsa.open_store().get("a")


def test_explicit_keys_take_precedence_over_a_role(rrsa: Cloud, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "own")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "own-secret")
    assert rrsa.open_store().get("a")[0] == b"own None"


def test_process_recovers_from_a_failure_and_runs_again_before_its_keys_expire(cloud: Cloud) -> None:
    output = cloud.directory / "keys.json"
    (cloud.directory / "config").write_text(f"[default]\ncredential_process = cat {output}\n")
    store = cloud.open_store()
    with pytest.raises(StoreAuthenticationError, match=r"printed no keys \(cat: .*keys\.json"):
        store.get("a")
    for name in ("first", "second"):
        cloud.now += 0.6 * LIFETIME_SECONDS
        keys = {"AccessKeyId": name, "SecretAccessKey": f"{name}-secret", "SessionToken": "session"}
        output.write_text(json.dumps({"Version": 1, **keys, "Expiration": cloud.get_expiration()}))
        assert store.get("a")[0].decode() == f"{name} session"
        assert redaction.redact(f"{name}-secret") == "***"


def hide_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    """Rename the variables as agent/launcher.c does in a pod."""
    for name, value in dict(os.environ).items():
        monkeypatch.setenv(SAVED_PREFIX + name, value)
        if name.startswith(("ALIBABA_", "OTHER_CLOUD_")):
            monkeypatch.delenv(name)


def test_role_is_read_from_the_environment_of_the_container(rrsa: Cloud, monkeypatch: pytest.MonkeyPatch) -> None:
    hide_environment(monkeypatch)
    assert rrsa.open_store().get("a")[0] == b"id-1 token-1"


def test_process_gets_the_environment_of_the_container(cloud: Cloud, monkeypatch: pytest.MonkeyPatch) -> None:
    (cloud.directory / "config").write_text("[default]\ncredential_process = printenv OTHER_CLOUD_KEYS\n")
    monkeypatch.setenv("OTHER_CLOUD_KEYS", json.dumps({"AccessKeyId": "own", "SecretAccessKey": "own-secret"}))
    hide_environment(monkeypatch)
    assert cloud.open_store().get("a")[0] == b"own None"


def test_process_has_a_deadline(cloud: Cloud, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(credentials, "FETCH_TIMEOUT_SECONDS", 0.05)
    (cloud.directory / "config").write_text("[default]\ncredential_process = sleep 600\n")
    with pytest.raises(StoreUnreachableError, match="did not finish"):
        cloud.open_store().get("a")


def test_only_the_newest_temporary_keys_are_remembered(cloud: Cloud) -> None:
    for number in range(redaction.MAX_STORE_KEYS + 1):
        redaction.register_store_keys("id", f"secret-{number:03}", None)
    assert redaction.redact("secret-000 secret-001") == "secret-000 ***"
