"""Tests for running a command in a pod, against a fake API server."""

import asyncio

import pytest
from aiohttp import web
from kubernetes import client

from deepseekjob.cluster.kube import Cluster
from tests.support.kube_objects import job_body
from tools.processes.api_server import free_ports
from tools.processes.waiting import GUARD_SECONDS


async def run_in_pod(request: web.Request) -> web.WebSocketResponse:
    """Respond to an exec request with the pod's name on stdout and a success status."""
    socket = web.WebSocketResponse(protocols=("v4.channel.k8s.io",))
    await socket.prepare(request)
    await socket.send_bytes(b"\x01" + request.match_info["pod"].encode())
    await socket.send_bytes(b'\x03{"status": "Success"}')
    await socket.close()
    return socket


async def list_pods(_: web.Request) -> web.Response:
    return web.json_response({"items": []})


async def test_exec_returns_the_output_of_the_pod(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("deepseekjob.cluster.kube.CALL_SECONDS", GUARD_SECONDS)
    app = web.Application()
    port = free_ports(1)[0]
    app.router.add_get("/api/v1/namespaces/x/pods/{pod}/exec", run_in_pod)
    app.router.add_get("/api/v1/namespaces/x/pods", list_pods)
    runner = web.AppRunner(app)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", port).start()
        cluster = Cluster(client.ApiClient(client.Configuration(host=f"http://127.0.0.1:{port}")), "x")
        answer = await asyncio.to_thread(cluster.execute, "tiny-0-0", ("true",), GUARD_SECONDS)
        assert await asyncio.to_thread(cluster.list_pods, job_body()) == [], "other API calls still work"
    finally:
        await runner.cleanup()
    assert answer == (0, "tiny-0-0")
