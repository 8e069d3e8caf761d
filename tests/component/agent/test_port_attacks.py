"""Anonymous clients can neither occupy the ports of an agent nor keep its peers out."""

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import ExitStack, closing, suppress
from unittest.mock import Mock

import pytest

from ciuic.protocol.records import CheckpointId
from ciuic_agent.peers import heartbeat, transfer
from ciuic_api.wire.messages import Listener, Peer
from ciuic_store.backends.base import StoreUnreachableError
from ciuic_store.manifest import DamagedCheckpointError
from tools.processes.waiting import eventually

AUTHORIZATION = "Bearer token"


@pytest.fixture
async def agent() -> AsyncIterator[heartbeat.PeerMonitor]:
    replicator = Mock(
        is_authorized=AUTHORIZATION.__eq__,
        authorization={"Authorization": AUTHORIZATION},
        encode_offer=lambda: b"[]",
        find_part=lambda rank, checkpoint: None,
    )
    monitor = heartbeat.PeerMonitor(heartbeat.create_identity(), "127.0.0.1", replicator)
    await monitor.start()
    yield monitor
    await monitor.stop()


def list_ports(listener: Listener | None) -> tuple[int, int]:
    assert listener is not None
    return int(listener.address.rpartition(":")[2]), listener.shard_port


def is_open(client: socket.socket) -> bool:
    try:
        return bool(client.recv(1, socket.MSG_DONTWAIT))
    except OSError as error:
        return isinstance(error, BlockingIOError)


def request_shard(listener: Listener | None, token: str) -> None:
    with closing(transfer.connect(listener)) as connection:
        transfer.request(connection, token, CheckpointId(1, 1), 0)


@pytest.mark.parametrize("port_index", [0, 1], ids=["heartbeats", "shards"])
async def test_idle_connections_are_limited_and_peers_get_through(
    agent: heartbeat.PeerMonitor, port_index: int
) -> None:
    address = "127.0.0.1", list_ports(agent.listener)[port_index]
    with ExitStack() as stack:
        sources = [(f"127.0.66.{1 + number % 4}", 0) for number in range(300)]
        flood = [stack.enter_context(socket.create_connection(address, source_address=each)) for each in sources]
        await eventually("most are closed", lambda: sum(map(is_open, flood)) <= transfer.LIMITS.connections)
        agent.set_peers([Peer(slot=1, incarnation=1, listener=agent.listener)])
        await eventually("a peer keeps its connection", lambda: agent._heartbeats._tenants)
        with pytest.raises(DamagedCheckpointError, match="HTTP 404"):
            await asyncio.to_thread(request_shard, agent.listener, "token")
        with pytest.raises(StoreUnreachableError, match="rejected the token"):
            await asyncio.to_thread(request_shard, agent.listener, "wrong")


@pytest.mark.parametrize("port_index", [0, 1], ids=["heartbeats", "shards"])
async def test_large_headers_are_not_read(agent: heartbeat.PeerMonitor, port_index: int) -> None:
    def send() -> bytes:
        client = socket.create_connection(("127.0.0.1", list_ports(agent.listener)[port_index]))
        with suppress(OSError), ssl._create_unverified_context().wrap_socket(client) as connection:
            connection.sendall(b"GET /v1/peer HTTP/1.1\r\n" + (b"A: " + b"a" * 999 + b"\r\n") * 20 + b"\r\n")
            return connection.recv(100)
        return b""

    assert await asyncio.to_thread(send) == b""
