"""Heartbeats between agents: each agent runs a TLS server and pings the agents of adjacent slots every second.

The operator considers a pod lost if neither it nor the pod's peers can reach it. Each agent creates a self-signed
certificate at startup. Peers verify only its fingerprint, which they receive from the operator. A peer that has sent
the attempt's token keeps its connection, which anonymous clients cannot displace.
"""

import asyncio
import hashlib
import logging
import ssl
import subprocess
import tempfile
import time
from collections.abc import Iterable
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import aiohttp
from aiohttp import web

from ciuic_agent.peers.missing_files import check_exists
from ciuic_agent.peers.replicator import Replicator
from ciuic_agent.peers.transfer import LIMITS, PATH, ShardServer
from ciuic_agent.threads import Wakeup, keep_running
from ciuic_api.aio import listener as http
from ciuic_api.wire.messages import Listener, Peer, PeerHealth

logger = logging.getLogger(__name__)

KEY_OPTIONS = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes")
OPENSSL_COMMAND = ("openssl", "req", "-x509", *KEY_OPTIONS, "-days", "3650", "-subj", "/CN=agent")


@dataclass(frozen=True)
class Identity:
    context: ssl.SSLContext
    """The TLS context of the server that peers connect to."""
    fingerprint: str
    """The SHA-256 fingerprint of the certificate, in hexadecimal."""


def create_identity() -> Identity:
    """Generate a key and a self-signed certificate. The files that `ssl` needs to load them are deleted immediately."""
    with tempfile.TemporaryDirectory() as directory:
        key = Path(directory) / "key.pem"
        certificate = Path(directory) / "certificate.pem"
        subprocess.run([*OPENSSL_COMMAND, "-keyout", key, "-out", certificate], check=True, capture_output=True)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.load_cert_chain(certificate, key)
        der = ssl.PEM_cert_to_DER_cert(certificate.read_text())
    return Identity(context, hashlib.sha256(der).hexdigest())


PING_INTERVAL_SECONDS = 1.0
PING_TIMEOUT_SECONDS = 1.5
STOP_SECONDS = 0.1
FILE_PATH = f"{PATH}/file"


@dataclass
class _MonitoredPeer:
    """A peer agent and the state of the heartbeats sent to it."""

    peer: Peer
    ping_task: asyncio.Task[None]
    unresponsive_seconds: float = 0.0
    wakeup: Wakeup = field(default_factory=Wakeup)
    """Setting this event sends the next heartbeat immediately."""

    def is_same_as(self, listed: Peer) -> bool:
        return listed.incarnation == self.peer.incarnation and listed.listener in (None, self.peer.listener)


class PeerMonitor:
    """Serves heartbeat and shard requests from peer agents, and tracks whether those peers respond."""

    def __init__(self, identity: Identity | None, address: str, replicator: Replicator) -> None:
        """Create the peer server without starting it.

        `address` is the IP address at which other pods reach this one. Without an identity, there is no server.
        """
        self._replicator = replicator
        self._identity = identity
        self._address = address
        self._monitored: dict[int, _MonitoredPeer] = {}
        """The monitored peers, keyed by slot."""
        routes = {("GET", PATH): self._handle_ping, ("GET", FILE_PATH): self._handle_file_question}
        self._heartbeats = http.Listener(routes, LIMITS)
        self._shards = ShardServer(identity.context, replicator) if identity else None
        self._session: aiohttp.ClientSession | None = None
        self.listener: Listener | None = None
        """The address and certificate fingerprint of this agent's server, or None until it has started."""

    async def start(self) -> None:
        if self._identity is None or self._shards is None:
            return
        port = self._heartbeats.start(0, self._address, self._identity.context)
        self._session = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=PING_TIMEOUT_SECONDS))
        self.listener = Listener(
            address=f"{self._address}:{port}",
            certificate=self._identity.fingerprint,
            shard_port=self._shards.start(0, self._address),
        )

    async def stop(self) -> None:
        self.set_peers(())
        session = self._session
        self._session = None  # A directive that arrives from now on starts no heartbeats.
        if session is not None:
            await session.close()
        if self._shards is not None:
            await self._shards.stop(STOP_SECONDS)
            await self._heartbeats.stop(STOP_SECONDS)

    def set_peers(self, peers: Iterable[Peer]) -> None:
        """Replace the set of monitored peers. A known peer that is listed without an address keeps its previous one."""
        new_peers = {peer.slot: peer for peer in peers}
        for slot, monitored in list(self._monitored.items()):
            current = new_peers.get(slot)
            if current is not None and monitored.is_same_as(current):
                del new_peers[slot]
            else:
                monitored.ping_task.cancel()
                del self._monitored[slot]
        for slot, peer in new_peers.items():
            if peer.listener is not None and self._session is not None:
                ping_task = keep_running(f"heartbeats to slot {slot}", partial(self._ping_forever, slot, peer.listener))
                self._monitored[slot] = _MonitoredPeer(peer, ping_task)

    def ping_now(self) -> None:
        """Ping all peers now.

        Ranks take snapshots at the same step, so a new local one means that peers have one too.
        """
        for monitored in self._monitored.values():
            monitored.wakeup.set()

    def get_heartbeats(self) -> tuple[PeerHealth, ...]:
        """Return how long each peer has been unresponsive, in slot order."""
        return tuple(
            PeerHealth(
                incarnation=monitored.peer.incarnation, unreachable_seconds=round(monitored.unresponsive_seconds, 1)
            )
            for _, monitored in sorted(self._monitored.items())
        )

    def get_listener(self, slot: int) -> Listener | None:
        """Return the endpoint of a monitored peer. This may be called from any thread."""
        monitored = self._monitored.get(slot)
        return monitored.peer.listener if monitored is not None else None

    async def ask_first_pod(self, own_slot: int, path: str) -> bool:
        """Return whether a path is known to exist in slot 0. The question passes through the slots in between."""
        if own_slot == 0:
            return await check_exists(path)
        listener = self.get_listener(own_slot - 1)
        if listener is None or self._session is None:
            return False
        with suppress(aiohttp.ClientError, OSError, TimeoutError):
            async with self._get(listener, FILE_PATH, {"slot": str(own_slot - 1), "path": path}) as response:
                return response.status == 200
        return False

    async def _handle_file_question(self, request: web.BaseRequest) -> web.Response:
        slot = request.query.get("slot", "")
        if not self._replicator.is_authorized(request.headers.get("Authorization", "")) or not slot.isdecimal():
            return web.Response(status=204)
        http.Connection.of(request).trust("peers")
        exists = await self.ask_first_pod(int(slot), request.query.get("path", ""))
        return web.Response(status=200 if exists else 204)

    async def _handle_ping(self, request: web.BaseRequest) -> web.Response:
        connection = http.Connection.of(request)
        if connection.is_trusted:
            connection.release_bytes(connection.buffered_bytes)
        if not self._replicator.is_authorized(request.headers.get("Authorization", "")):
            return web.Response(status=204)
        connection.trust("peers")
        return web.Response(body=self._replicator.encode_offer())

    async def _ping_forever(self, slot: int, listener: Listener) -> None:
        while True:
            started_at = time.monotonic()
            responded = await self._ping(slot, listener)
            monitored = self._monitored.get(slot)
            if monitored is None or monitored.peer.listener != listener:
                return  # The peer was removed, but a timeout at the same moment has swallowed the cancellation.
            if responded:
                if monitored.unresponsive_seconds >= PING_TIMEOUT_SECONDS:
                    logger.info(
                        "the peer in slot %s is responding again after %.0f s", slot, monitored.unresponsive_seconds
                    )
                monitored.unresponsive_seconds = 0.0
            await monitored.wakeup.wait_and_clear(PING_INTERVAL_SECONDS)
            if not responded:
                # Cap the increment, so that a stall of this agent is not blamed on the peer.
                monitored.unresponsive_seconds += min(
                    time.monotonic() - started_at, PING_TIMEOUT_SECONDS + PING_INTERVAL_SECONDS
                )

    async def _ping(self, slot: int, listener: Listener) -> bool:
        """Send one heartbeat and return whether it was answered.

        Any response with the expected certificate shows life.
        """
        with suppress(aiohttp.ClientError, OSError, TimeoutError):
            async with self._get(listener, PATH) as response:
                if response.status == 200:
                    self._replicator.handle_offer(slot, listener, await response.read())
                return True
        return False

    def _get(
        self, listener: Listener, path: str, query: dict[str, str] | None = None
    ) -> AbstractAsyncContextManager[aiohttp.ClientResponse]:
        """Send a request with the attempt's token to a peer that has the expected certificate."""
        assert self._session is not None
        pin = aiohttp.Fingerprint(bytes.fromhex(listener.certificate))
        return self._session.get(
            build_url(listener, path), params=query, ssl=pin, headers=self._replicator.authorization
        )


def build_url(listener: Listener, path: str = PATH) -> str:
    host, _, port = listener.address.rpartition(":")
    if ":" in host:
        host = f"[{host}]"
    return f"https://{host}:{port}{path}"
