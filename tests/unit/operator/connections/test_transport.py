"""Tests for the HTTP transport and its error mapping, against a local server."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing

import pytest
from aiohttp import web
from kubernetes.aio.client.api_client import ApiClient
from kubernetes.aio.client.configuration import Configuration

from ciuic_operator.connections.errors import (
    AlreadyExists,
    Conflict,
    Forbidden,
    Gone,
    Invalid,
    KubeError,
    LeaseLost,
    NotFound,
    ResponseTooLarge,
    Unavailable,
    WatchTimeout,
)
from ciuic_operator.connections.kube.transport import MAX_CONCURRENT_REQUESTS, Transport
from tools.processes.waiting import eventually

Handler = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]


class FakeServer:
    """This HTTP server delegates to a handler that each test sets."""

    handler: Handler

    async def __call__(self, request: web.BaseRequest) -> web.StreamResponse:
        return await self.handler(request)


@pytest.fixture
async def served() -> AsyncIterator[tuple[FakeServer, Transport]]:
    server = FakeServer()
    runner = web.ServerRunner(web.Server(server), shutdown_timeout=0.1)
    await runner.setup()
    site = web.TCPSite(runner, "127.0.0.1", 0)
    await site.start()
    configuration = Configuration(host=f"http://127.0.0.1:{runner.addresses[0][1]}")
    configuration.api_key["BearerToken"] = "bearer secret"
    transport = Transport(ApiClient(configuration))
    yield server, transport
    await transport.close()
    await runner.cleanup()


async def test_a_call_carries_token_query_and_body(served: tuple[FakeServer, Transport]) -> None:
    server, transport = served

    async def answer(request: web.BaseRequest) -> web.Response:
        assert request.headers["Authorization"] == "bearer secret"
        assert request.headers["Content-Type"] == "application/json-patch+json"
        assert dict(request.query) == {"labelSelector": "ciuic.io/job", "continue": "a=b&c/d+e"}
        return web.Response(body=await request.read())

    server.handler = answer
    query = [("labelSelector", "ciuic.io/job"), ("continue", "a=b&c/d+e")]
    patch = [{"op": "add", "path": "/status", "value": {"loss": "1.0"}}]
    body = await transport.call("PATCH", "/x", query, patch, content_type="application/json-patch+json")
    assert body == b'[{"op": "add", "path": "/status", "value": {"loss": "1.0"}}]'


async def test_in_cluster_client_ignores_proxy_variables(
    served: tuple[FakeServer, Transport], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The chart's extraEnv sets the proxy for the whole process, although only alerts need it."""
    server, direct = served

    async def answer(request: web.BaseRequest) -> web.Response:
        return web.Response(body=b"well")

    def as_in_a_pod(client_configuration: Configuration) -> None:
        client_configuration.host = direct._client.configuration.host

    server.handler = answer
    monkeypatch.setenv("HTTP_PROXY", "http://127.0.0.1:9")
    monkeypatch.delenv("NO_PROXY", raising=False)
    monkeypatch.delenv("no_proxy", raising=False)
    monkeypatch.setattr(
        "ciuic_operator.connections.kube.transport.kubernetes_config.load_incluster_config", as_in_a_pod
    )
    transport = await Transport.connect(None)
    assert await transport.call("GET", "/x") == b"well"
    await transport.close()


async def test_leadership_is_checked_after_queuing(served: tuple[FakeServer, Transport]) -> None:
    """The Lease can be lost while a request waits in the queue."""
    server, transport = served
    release = asyncio.Event()
    paths = list[str]()

    async def answer(request: web.BaseRequest) -> web.Response:
        paths.append(request.path)
        await release.wait()
        return web.Response(body=b"well")

    def refuse() -> None:
        raise LeaseLost("not held")

    server.handler = answer
    calls = [asyncio.create_task(transport.call("GET", "/job", seconds=60.0)) for _ in range(MAX_CONCURRENT_REQUESTS)]
    await eventually("all permits are in use", lambda: len(paths) == MAX_CONCURRENT_REQUESTS)
    late = asyncio.create_task(transport.call("DELETE", "/pod", allow=refuse))
    await asyncio.sleep(0)
    assert not late.done()
    release.set()
    with pytest.raises(LeaseLost):
        await late
    await asyncio.gather(*calls)
    assert "/pod" not in paths


async def test_concurrent_requests_are_limited(served: tuple[FakeServer, Transport]) -> None:
    server, transport = served
    release = asyncio.Event()
    in_flight = 0

    async def answer(request: web.BaseRequest) -> web.Response:
        nonlocal in_flight
        in_flight += 1
        assert in_flight <= MAX_CONCURRENT_REQUESTS
        await release.wait()
        in_flight -= 1
        return web.Response(body=b"well")

    server.handler = answer
    calls = [
        asyncio.create_task(transport.call("PATCH", "/job", seconds=60.0)) for _ in range(3 * MAX_CONCURRENT_REQUESTS)
    ]
    await eventually("all permits are in use", lambda: in_flight == MAX_CONCURRENT_REQUESTS)
    release.set()
    assert await asyncio.gather(*calls) == [b"well"] * len(calls)


@pytest.mark.parametrize(
    ("status", "reason", "kind"),
    [
        (400, "BadRequest", Invalid),
        (401, "Unauthorized", Forbidden),
        (403, "Forbidden", Forbidden),
        (404, "NotFound", NotFound),
        (409, "AlreadyExists", AlreadyExists),
        (409, "Conflict", Conflict),
        (410, "Expired", Gone),
        (422, "Invalid", Invalid),
        (429, "TooManyRequests", Unavailable),
        (500, "InternalError", Unavailable),
        (504, "Timeout", Unavailable),
    ],
)
async def test_http_status_is_mapped_to_an_error_type(
    served: tuple[FakeServer, Transport], status: int, reason: str, kind: type[KubeError]
) -> None:
    server, transport = served

    async def answer(_: web.BaseRequest) -> web.Response:
        return web.json_response({"reason": reason, "message": "because"}, status=status, headers={"Retry-After": "7"})

    server.handler = answer
    with pytest.raises(KubeError) as refused:
        await transport.call("POST", "/api/v1/pods")
    assert type(refused.value) is kind and refused.value.server_message == "because"
    assert "POST /api/v1/pods" in str(refused.value) and str(status) in str(refused.value)
    if isinstance(refused.value, Unavailable):
        assert refused.value.retry_after == 7


async def test_plain_text_error_body_is_included(served: tuple[FakeServer, Transport]) -> None:
    server, transport = served

    async def answer(_: web.BaseRequest) -> web.Response:
        return web.Response(status=404, text="404 page not found")

    server.handler = answer
    with pytest.raises(NotFound, match="404 page not found"):
        await transport.call("GET", "/apis/ciuic.io/v1alpha1/deepseekjobs")


async def test_slow_request_times_out(served: tuple[FakeServer, Transport]) -> None:
    server, transport = served
    server.handler = never
    with pytest.raises(Unavailable):
        await transport.call("GET", "/x", seconds=0.1)


async def test_connection_failure_raises_unavailable() -> None:
    transport = Transport(ApiClient(Configuration(host="http://127.0.0.1:1")))
    with pytest.raises(Unavailable):
        await transport.call("GET", "/x")
    with pytest.raises(Unavailable):
        await lines(transport)
    await transport.close()


async def test_long_and_fragmented_lines_are_reassembled(served: tuple[FakeServer, Transport]) -> None:
    server, transport = served
    long = b"x" * 300_000

    async def answer(request: web.BaseRequest) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        for piece in (b"one\ntw", b"o\n", long, long + b"\nlast\ncut off"):
            await response.write(piece)
        return response

    server.handler = answer
    assert await lines(transport) == [b"one", b"two", long + long, b"last"], "an incomplete line is dropped"


async def test_idle_watch_times_out(served: tuple[FakeServer, Transport]) -> None:
    server, transport = served

    async def answer(request: web.BaseRequest) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        await response.write(b"one\n")
        return await never(request)

    server.handler = answer
    with pytest.raises(WatchTimeout):
        async with aclosing(transport.lines("/x", [], idle_timeout_seconds=0.2)) as stream:
            async for _ in stream:
                pass


async def test_expired_watch_raises_gone(served: tuple[FakeServer, Transport]) -> None:
    server, transport = served

    async def answer(_: web.BaseRequest) -> web.Response:
        return web.json_response({"reason": "Expired", "message": "too old resource version"}, status=410)

    server.handler = answer
    with pytest.raises(Gone):
        await lines(transport)


async def test_response_is_limited_in_bytes(served: tuple[FakeServer, Transport]) -> None:
    server, transport = served

    async def answer(_: web.BaseRequest) -> web.Response:
        response = web.Response(body=b"x" * 1_000_000)
        response.enable_compression()
        return response

    server.handler = answer
    with pytest.raises(ResponseTooLarge):
        await transport.call("GET", "/x", max_bytes=999_999)
    assert len(await transport.call("GET", "/x", max_bytes=1_000_000)) == 1_000_000


async def never(_: web.BaseRequest) -> web.StreamResponse:
    await asyncio.Event().wait()
    raise AssertionError


async def lines(transport: Transport) -> list[bytes]:
    async with aclosing(transport.lines("/x", [], idle_timeout_seconds=5.0)) as stream:
        return [line async for line in stream]
