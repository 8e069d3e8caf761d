"""Attacks on the operator's ports.

They run in their own process, so that they do not delay the test's honest agents.
"""

import asyncio
import multiprocessing
import ssl
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import aiohttp
from msgspec import structs

from ciuic_api.wire import messages
from ciuic_api.wire.messages import AgentState, Diagnostics
from tests.support.fakes.agent import FakeAgent

from .reports import Filler, fill_field, inflate_report

SOURCES = [f"127.0.66.{number}" for number in range(1, 9)]
PAUSE_SECONDS = 0.1


@dataclass(frozen=True)
class Ports:
    agents: int
    webhook: int
    metrics: int


@contextmanager
def attacking(ports: Ports, agents: list[FakeAgent]) -> Iterator[None]:
    """Flood all ports without credentials, and send expensive reports as the stopped `agents`, until the context
    ends."""
    process = multiprocessing.get_context("spawn").Process(target=_run, args=(ports, agents), daemon=True)
    process.start()
    try:
        yield
        assert process.is_alive(), "the attacks have ended early"
    finally:
        process.kill()
        process.join()


def _run(ports: Ports, agents: list[FakeAgent]) -> None:
    asyncio.run(_attack(ports, agents))


async def _attack(ports: Ports, agents: list[FakeAgent]) -> None:
    tls = ssl._create_unverified_context()
    unfinished = b"POST /checkpoint-label HTTP/1.1\r\nHost: a\r\nContent-Length: 7000000\r\n\r\n" + b" " * 6_999_999
    requests = [
        *[(ports.webhook, tls, unfinished)] * 2,
        *[(ports.agents, tls, b"GET /v1/agent HTTP/1.1\r\nHost: a\r\n\r\n")] * 2,
        *[(ports.metrics, None, b"GET /metrics HTTP/1.1\r\nHost: a\r\n\r\n")] * 2,
        *[(ports.agents, None, b""), (ports.webhook, None, b""), (ports.metrics, None, b"GET /")] * 40,
    ]
    attacks = [partial(_send_request, source, *request) for source in SOURCES for request in requests]
    values = {"diagnostics": fill_field("diagnostics", Filler())}
    attacks += [partial(_flood_with_reports, agent, tls, values) for agent in agents]
    await asyncio.gather(*map(_repeat, attacks))


async def _repeat(attack: Callable[[], Awaitable[None]]) -> None:
    while True:
        with suppress(OSError, aiohttp.ClientError):
            await attack()
        await asyncio.sleep(PAUSE_SECONDS)


async def _send_request(source: str, port: int, tls: ssl.SSLContext | None, data: bytes) -> None:
    """Send data and hold the connection until the operator closes it."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port, ssl=tls, local_addr=(source, 0))
    try:
        writer.write(data)
        await reader.read()
    finally:
        writer.transport.abort()
    if len(data) < 10:
        await asyncio.sleep(10 * PAUSE_SECONDS)  # This keeps the attacker's own CPU usage moderate.


async def _flood_with_reports(agent: FakeAgent, tls: ssl.SSLContext, values: dict[str, Any]) -> None:
    """Claim a stall, and send the largest diagnostics as fast as the operator reads them.

    Each report wakes the planner.
    """
    headers = {
        "Authorization": f"Bearer {agent.token}",
        messages.HEADER_NAMESPACE: agent.config.namespace,
        messages.HEADER_JOB: agent.config.job,
        messages.HEADER_JOB_UID: agent.config.job_uid,
    }
    agent.state = AgentState.RUNNING
    async with (
        aiohttp.ClientSession() as session,
        session.ws_connect(agent.config.server_url, headers=headers, ssl=tls) as socket,
    ):
        while True:
            plain = agent.report()
            report = structs.replace(
                plain,
                ranks=tuple(structs.replace(rank, step=5, stalled_seconds=9e4) for rank in plain.ranks),
                diagnostics=Diagnostics(attempt=agent.attempt, request_id=1),
                importing=plain.sequence % 2 == 0,
            )
            await socket.send_bytes(inflate_report(report, values))
            await asyncio.sleep(0)
