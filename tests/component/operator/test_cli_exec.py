"""Tests for running a command in many pods concurrently, against a fake API server."""

import asyncio

import pytest
from aiohttp import web
from kubernetes import client

from deepseekjob.cluster.kube import MAX_CONCURRENCY, Cluster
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


async def test_concurrent_exec_returns_the_output_of_each_pod(monkeypatch: pytest.MonkeyPatch) -> None:
    for limit in ("CALL_SECONDS", "EXEC_TIMEOUT_SECONDS"):
        monkeypatch.setattr(f"deepseekjob.cluster.kube.{limit}", GUARD_SECONDS)
    app, port = web.Application(), free_ports(1)[0]
    app.router.add_get("/api/v1/namespaces/x/pods/{pod}/exec", run_in_pod)
    app.router.add_get("/api/v1/namespaces/x/pods", list_pods)
    runner = web.AppRunner(app)
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", port).start()
        cluster = Cluster(client.ApiClient(client.Configuration(host=f"http://127.0.0.1:{port}")), "x")
        pods = [f"tiny-{slot}-0" for slot in range(4 * MAX_CONCURRENCY)]
        answers = await asyncio.to_thread(cluster.execute_in_pods, pods, ("true",))
        assert await asyncio.to_thread(cluster.list_pods, job_body()) == [], "other API calls still work"
    finally:
        await runner.cleanup()
    assert answers == {pod: (0, pod) for pod in pods}
