"""Heartbeats between agents: each agent runs a TLS server and pings the agents of adjacent slots every second.

The operator considers a pod lost if neither it nor the pod's peers can reach it.
"""

import asyncio
import logging
import time
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field

import aiohttp
from aiohttp import web

from ciuic_api.wire.messages import Listener, Peer, PeerHealth

from .client import PATH
from .replicator import Copies
from .tls import Identity

logger = logging.getLogger(__name__)

PING_SECONDS = 1.0
ANSWER_SECONDS = 1.5


@dataclass
class _Known:
    """A peer agent and the state of the heartbeats sent to it."""

    neighbour: Peer
    pinging: asyncio.Task[None]
    silent_seconds: float = 0.0
    soon: asyncio.Event = field(default_factory=asyncio.Event)
    """Setting this event sends the next heartbeat immediately."""


class Neighbours:
    """Serves heartbeat and shard requests from peer agents, and tracks whether those peers respond."""

    def __init__(self, identity: Identity, address: str, copies: Copies) -> None:
        """Create the peer server without starting it. `address` is the IP address at which other pods reach this one."""
        self._copies = copies
        self._identity = identity
        self._address = address
        self._known: dict[int, _Known] = {}
        """The monitored peers, keyed by slot."""
        self._runner: web.AppRunner | None = None
        self._session: aiohttp.ClientSession | None = None
        self.listener: Listener | None = None
        """The address and certificate fingerprint of this agent's server, or None until it has started."""

    async def start(self) -> None:
        app = web.Application()
        app.router.add_get(PATH, self._answer)
        app.router.add_get(PATH + r"/{rank:\d+}/{checkpoint}", self._copies.give)
        self._runner = web.AppRunner(app, handle_signals=False, access_log=None, shutdown_timeout=0.1)
        await self._runner.setup()
        site = web.TCPSite(self._runner, self._address, 0, ssl_context=self._identity.context)
        await site.start()
        port = self._runner.addresses[0][1]
        self._session = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=ANSWER_SECONDS))
        self.listener = Listener(address=f"{self._address}:{port}", certificate=self._identity.certificate)

    async def stop(self) -> None:
        self.know(())
        if self._session is not None:
            await self._session.close()
        if self._runner is not None:
            await self._runner.cleanup()

    def know(self, told: Iterable[Peer]) -> None:
        """Replace the set of monitored peers. A known peer that is listed without an address keeps its previous one."""
        neighbours = {neighbour.slot: neighbour for neighbour in told}
        for slot, known in list(self._known.items()):
            now = neighbours.get(slot)
            same = now is not None and now.incarnation == known.neighbour.incarnation
            if same and now is not None and now.listener in (None, known.neighbour.listener):
                del neighbours[slot]
            else:
                known.pinging.cancel()
                del self._known[slot]
        for slot, neighbour in neighbours.items():
            if neighbour.listener is not None and self._session is not None:
                pinging = asyncio.create_task(self._ping_forever(slot, neighbour.listener))
                self._known[slot] = _Known(neighbour, pinging)

    def ask_soon(self) -> None:
        """Ping all peers now. Ranks take snapshots at the same step, so a new local one means that peers have one too."""
        for known in self._known.values():
            known.soon.set()

    def seen(self) -> tuple[PeerHealth, ...]:
        """Return how long each peer has been unresponsive, in slot order."""
        return tuple(
            PeerHealth(incarnation=known.neighbour.incarnation, unreachable_seconds=round(known.silent_seconds, 1))
            for _, known in sorted(self._known.items())
        )

    def listener_of(self, slot: int) -> Listener | None:
        return self._known[slot].neighbour.listener if slot in self._known else None

    async def _answer(self, request: web.Request) -> web.Response:
        if not self._copies.knows(request):
            return web.Response(status=204)
        return web.Response(body=self._copies.newest())

    async def _ping_forever(self, slot: int, listener: Listener) -> None:
        while True:
            began = time.monotonic()
            answered = await self._ping(slot, listener)
            known = self._known[slot]
            if answered:
                if known.silent_seconds >= ANSWER_SECONDS:
                    logger.info("the peer in slot %s is responding again after %.0f s", slot, known.silent_seconds)
                known.silent_seconds = 0.0
            with suppress(TimeoutError):
                async with asyncio.timeout(PING_SECONDS):
                    await known.soon.wait()
            known.soon.clear()
            if not answered:
                # Cap the increment, so that a stall of this agent is not blamed on the peer.
                known.silent_seconds += min(time.monotonic() - began, ANSWER_SECONDS + PING_SECONDS)

    async def _ping(self, slot: int, listener: Listener) -> bool:
        """Send one heartbeat and return whether the peer is alive. Any response with the expected certificate counts."""
        assert self._session is not None
        pin = aiohttp.Fingerprint(bytes.fromhex(listener.certificate))
        with suppress(aiohttp.ClientError, OSError, TimeoutError):
            async with self._session.get(url(listener), ssl=pin, headers=self._copies.authorization) as response:
                if response.status == 200:
                    self._copies.offered(slot, listener, await response.read())
                return True
        return False


def url(listener: Listener) -> str:
    host, _, port = listener.address.rpartition(":")
    if ":" in host:
        host = f"[{host}]"
    return f"https://{host}:{port}{PATH}"
