"""Tests of the listener's limits over real sockets. Clients use different loopback addresses as their sources."""

import asyncio
import gc
import tracemalloc
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass, field, replace

import pytest
from aiohttp import web

from ciuic_api.aio import listener
from ciuic_api.aio.listener import Connection, Limits, Listener
from tools.processes.waiting import eventually

LIMITS = Limits(
    connections=12, connections_per_source=8, request_bytes=10_000, total_bytes=25_000, rate_per_source=1000
)
HONEST = "127.0.0.2"
HOSTILE = "127.0.0.3"


def build_request(body_bytes: int, sent_bytes: int, path: str = "/") -> bytes:
    return f"POST {path} HTTP/1.1\r\nHost: a\r\nContent-Length: {body_bytes}\r\n\r\n".encode() + b" " * sent_bytes


@dataclass
class Client:
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    async def finish(self, data: bytes = b"") -> bytes:
        """Send data, and return everything that the server sends until it closes the connection."""
        self.writer.write(data)
        with suppress(ConnectionError):
            return await self.reader.read()
        return b""


@dataclass
class Harness:
    drops: list[str] = field(default_factory=list)
    clients: list[Client] = field(default_factory=list)
    requests: int = 0

    def start(self, limits: Limits = LIMITS) -> None:
        routes = {("POST", "/"): self.read_body, ("POST", "/trusted"): self.trust}
        self.listener = Listener(routes, limits, self.drops.append)
        self.port = self.listener.start(0, "127.0.0.1")

    async def read_body(self, request: web.BaseRequest) -> web.Response:
        self.requests += 1
        await request.content.read()
        response = web.Response(text="ok")
        response.force_close()
        return response

    async def trust(self, request: web.BaseRequest) -> web.Response:
        assert Connection.of(request).trust("team")
        return await self.read_body(request)

    async def connect(self, source: str, data: bytes = b"") -> Client:
        client = Client(*await asyncio.open_connection("127.0.0.1", self.port, local_addr=(source, 0)))
        client.writer.write(data)
        self.clients.append(client)
        return client

    async def is_served(self, source: str) -> bool:
        return (await (await self.connect(source)).finish(build_request(0, 0))).endswith(b"ok")


@pytest.fixture
async def harness(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Harness]:
    monkeypatch.setattr(listener, "REQUEST_SECONDS", 3600.0)
    monkeypatch.setattr(listener, "GRACE_SECONDS", 3600.0)
    instance = Harness()
    yield instance
    for client in instance.clients:
        client.writer.transport.abort()
    await instance.listener.stop(0.01)


async def test_connection_flood_displaces_only_its_own_connections(harness: Harness) -> None:
    harness.start()
    waiting = await harness.connect(HONEST)
    for number in range(40):
        await harness.connect(f"127.0.0.{3 + number % 2}")
    assert await harness.is_served(HONEST)
    assert (await waiting.finish(build_request(0, 0))).endswith(b"ok")
    assert set(harness.drops) == {"connections"} and len(harness.drops) >= 40 - LIMITS.connections


async def test_many_sources_wait_instead_of_displacing_each_other(harness: Harness) -> None:
    harness.start()
    clients = [await harness.connect(f"127.0.1.{number}") for number in range(1, 40)]
    for client in clients:
        assert (await client.finish(build_request(0, 0))).endswith(b"ok")
    assert not harness.drops


async def test_unfinished_requests_share_a_memory_limit(harness: Harness) -> None:
    harness.start()
    honest = await harness.connect(HONEST, build_request(9000, 8999))
    for _ in range(6):
        await harness.connect(HOSTILE, build_request(9000, 8999))
    await eventually("all but one are closed", lambda: harness.drops == ["memory"] * 5)
    assert (await honest.finish(b" ")).endswith(b"ok")


@pytest.mark.parametrize(
    "data",
    [build_request(20_000, 20_000), b"POST / HTTP/1.1\r\n" + (b"A: " + b"a" * 999 + b"\r\n") * 20],
    ids=["body", "headers"],
)
async def test_large_request_is_closed(harness: Harness, data: bytes) -> None:
    harness.start()
    assert await (await harness.connect(HOSTILE)).finish(data) == b"" and harness.drops == ["size"]


async def test_only_anonymous_connections_have_a_deadline(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    harness.start()
    trusted = await harness.connect(HONEST, build_request(20_000, 0, "/trusted"))
    await eventually("it is trusted", lambda: harness.requests)
    monkeypatch.setattr(listener, "REQUEST_SECONDS", 0.01)
    for data in (b"", b"POST / HT", build_request(10, 9)):
        assert await (await harness.connect(HOSTILE)).finish(data) == b""
    assert harness.drops == ["timeout"] * 3
    assert (await trusted.finish(b" " * 20_000)).endswith(b"ok")


async def test_request_flood_is_refused_by_source(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener, "BURST_SECONDS", 1000.0)
    harness.start(replace(LIMITS, rate_per_source=0.0015))
    assert [await harness.is_served(source) for source in (HOSTILE, HOSTILE, HONEST)] == [True, False, True]
    assert harness.drops == ["rate"]


async def test_malformed_requests_are_not_logged(harness: Harness, caplog: pytest.LogCaptureFixture) -> None:
    harness.start()
    assert b" 400 " in await (await harness.connect(HOSTILE)).finish(b"\x00\xff nonsense\r\n\r\n")
    assert not [record for record in caplog.records if record.name == listener.log.name]


async def test_closed_requests_are_freed_without_garbage_collection(harness: Harness) -> None:
    size = 2**20
    harness.start(replace(LIMITS, request_bytes=size, total_bytes=2 * size))
    data = build_request(2 * size, size)
    gc.disable()
    tracemalloc.start()
    try:
        for _ in range(20):
            await (await harness.connect(HOSTILE)).finish(data)
        retained_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
        gc.enable()
    assert harness.drops == ["size"] * 20 and retained_bytes < 10 * size


async def test_trusted_connection_is_closed_once_it_is_silent(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listener, "SILENCE_CHECK_SECONDS", 3600.0)
    harness.start()
    talking, silent = [await harness.connect(HONEST, build_request(20_000, 0, "/trusted")) for _ in range(2)]
    await eventually("both are trusted", lambda: harness.requests == 2)
    connections = harness.listener._tenants["team"].connections
    for _ in range(listener.MAX_SILENT_CHECKS + 1):
        talking.writer.write(b" ")
        await eventually("the byte has arrived", lambda: any(entry.silent_checks == 0 for entry in connections))
        harness.listener._silence_check.cancel()
        harness.listener._close_silent_connections()
    assert await silent.finish() == b""
    assert (await talking.finish(b" " * (20_000 - listener.MAX_SILENT_CHECKS - 1))).endswith(b"ok")
