"""The label webhook handles unvalidated input and repairs its CA bundle."""

import asyncio
import base64
import json
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from ciuic_api.aio.listener import QueueingListener
from ciuic_api.names import ANNOTATION_CHECKPOINT_PATH as LABEL
from ciuic_operator.connections import label_webhook
from ciuic_operator.connections.agent_server.certificates import (
    issue_server_certificate,
    make_authority,
    server_context,
)
from ciuic_operator.connections.kube.client import LABEL_WEBHOOK_NAME, Kube
from ciuic_operator.connections.kube.transport import Transport
from tools.processes.api_server import ApiServer, free_ports
from tools.processes.waiting import eventually

PATH = "s3://bucket/run"
METADATA = {"labels": {LABEL: PATH}}


@pytest.mark.parametrize(
    ("spec", "added"),
    [
        ({}, {"/spec/checkpoint": {"path": PATH}}),
        ({"checkpoint": {"run": "a"}}, {"/spec/checkpoint/path": PATH}),
        ({"checkpoint": {"path": PATH}}, {}),
    ],
)
def test_patch_moves_the_label(spec: dict[str, Any], added: dict[str, Any]) -> None:
    response = label_webhook.admit_job(json.dumps({"metadata": METADATA, "spec": spec}).encode())
    removal, *additions = json.loads(base64.b64decode(response["patch"]))
    assert removal == {"op": "remove", "path": "/metadata/labels/ciuic.io~1checkpoint-path"}
    assert {addition["path"]: addition["value"] for addition in additions} == added


@pytest.mark.parametrize(
    "job",
    [None, {"metadata": {}, "spec": {}}, {"metadata": METADATA}, {"metadata": METADATA, "spec": {"checkpoint": 1}}],
)
def test_unlabeled_or_malformed_job_is_unchanged(job: Any) -> None:
    assert label_webhook.admit_job(json.dumps(job).encode()) == {"allowed": True}


async def test_server_survives_bad_requests_and_a_recreated_configuration(
    api: ApiServer, account: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(label_webhook, "CA_SYNC_INTERVAL_SECONDS", 0.05)
    (port,) = free_ports(1)
    url = f"https://127.0.0.1:{port}{label_webhook.PATH}"
    webhook = {"name": "test.ciuic.io", "admissionReviewVersions": ["v1"], "sideEffects": "None"}
    configuration = {
        "apiVersion": "admissionregistration.k8s.io/v1",
        "kind": "MutatingWebhookConfiguration",
        "metadata": {"name": LABEL_WEBHOOK_NAME},
        "webhooks": [{**webhook, "clientConfig": {"url": url}}],
    }
    name = f"mutatingwebhookconfiguration/{LABEL_WEBHOOK_NAME}"
    authority = make_authority(datetime.now(UTC))
    tls = server_context(issue_server_certificate(authority, "127.0.0.1", datetime.now(UTC)))
    transport = await Transport.connect(str(account))
    kube = Kube(transport, lambda: True)
    task = asyncio.create_task(label_webhook.serve_webhook(kube, port, tls, authority.certificate_pem.decode))
    try:
        await eventually("the missing configuration is logged", lambda: "Cannot set the CA bundle" in caplog.text)
        async with aiohttp.ClientSession() as session:
            for body in (b"", b"{}", b'{"request":{"uid":"\xff"}}', b'{"x":' + b"[" * 100_000):
                async with session.post(url, data=body, ssl=False) as response:
                    assert response.status == 400
        for _ in range(2):
            api.kubectl("create", "-f", "-", stdin=configuration)
            bundle = await eventually("a bundle", lambda: api.get(name)["webhooks"][0]["clientConfig"].get("caBundle"))
            assert base64.b64decode(bundle) == authority.certificate_pem
            api.kubectl("delete", name)
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        await transport.close()


async def test_flood_through_one_address_delays_requests_but_rejects_none() -> None:
    """The API server sends the requests of all tenants from one address. Other addresses hold idle connections."""
    drops: list[str] = []
    listener = QueueingListener({("POST", "/"): label_webhook._handle_review}, label_webhook.LIMITS, drops.append)
    port = listener.start(0, "127.0.0.1")
    idle = [
        await asyncio.open_connection("127.0.0.1", port, local_addr=(f"127.0.1.{n % 3 + 1}", 0)) for n in range(200)
    ]

    async def send_review(session: aiohttp.ClientSession) -> int:
        async with session.post(f"http://127.0.0.1:{port}", json={"request": {"uid": "u", "object": {}}}) as response:
            assert len(listener._anonymous) <= label_webhook.LIMITS.connections
            return response.status

    try:
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as session:
            assert await asyncio.gather(*(send_review(session) for _ in range(600))) == [200] * 600
        assert "connections" in drops and not listener._shared_rate.is_full(), "idle connections have made room"
    finally:
        for _, writer in idle:
            writer.close()
        await listener.stop()
