"""The listener behind all ports of the operator and the agent.

It limits what a client can cost before it is authenticated. A connection starts as anonymous and belongs to its source
address. It serves one request, within a deadline and a size limit. A handler that has authenticated the client calls
`Connection.trust`. The connection then belongs to a tenant, and stays open for as long as it receives data.

Invariants:

- The number of anonymous connections, their buffered bytes and their rate are limited, from before the TLS handshake.
- When a shared limit is reached, the source that uses the most of it loses a connection. A flood from some addresses
  therefore does not lock out the API server, the kubelet or pods at other addresses.
- If many sources have a few young connections each, as when all agents reconnect, new ones wait in the kernel's queue.
- Anonymous clients never displace a trusted connection, and tenants never displace each other's.
"""

import asyncio
import logging
import socket
import ssl
import threading
import time
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field

from aiohttp import web
from aiohttp.http import HttpProcessingError

from .tasks import spawn
from .token_bucket import TokenBucket

log = logging.getLogger(__name__)

Handler = Callable[[web.BaseRequest], Awaitable[web.StreamResponse]]

REQUEST_SECONDS = 15.0
"""An anonymous connection is closed after this long, whether it is in the handshake, sending or receiving."""
GRACE_SECONDS = 2.0
FEW_CONNECTIONS = 4
"""A connection is not displaced in its first seconds, unless the port is full and its source has more than a few."""
BURST_SECONDS = 8.0
"""An idle source saves up the connections that its rate allows in this time."""
BYTES_PER_CONNECTION = 400 * 1024
"""For the rate of a source, receiving this much counts like one more connection."""
TOTAL_RATE = 50.0
OVERLOAD_FACTOR = 10
"""While all sources of a port together open more connections per second, each one counts this many times."""
MAX_SOURCES = 4096
MAX_WAITING_CONNECTIONS = 2048
"""This exceeds the number of requests that an API server handles at once, which is 600 by default."""
ACCEPT_BATCH = 64
ACCEPT_PAUSE_SECONDS = 0.02
TRUSTED_CONNECTION_BYTES = 4 * 1024**2
TENANT_BYTES = 64 * 1024**2
"""These limit the data that has been received but not handled. Reading pauses long before a connection reaches its
limit."""
TENANT_CONNECTIONS = 16_384
SILENCE_CHECK_SECONDS = 5.0
MAX_SILENT_CHECKS = 10
"""A trusted connection is dead after 50 s without data. Counting checks keeps a pause of the operator from being
counted."""
_CLIENT_ERRORS = (ConnectionError, TimeoutError, ssl.SSLError, HttpProcessingError, web.RequestPayloadError)


@dataclass(frozen=True, kw_only=True)
class Limits:
    """The limits of one port for anonymous clients."""

    connections: int = 256
    connections_per_source: int = 128
    request_bytes: int = 32 * 1024
    """The size of a request, including its headers."""
    total_bytes: int = 16 * 1024**2
    rate_per_source: float = 25.0
    """The new connections per second. A TLS handshake takes about 2 ms of CPU time."""


@dataclass(eq=False)
class _Owner:
    """A source address or a tenant, with its connections in the order of their arrival."""

    name: str
    connections: dict["Connection", None] = field(default_factory=dict)
    buffered_bytes: int = 0


def _is_server_error(record: logging.LogRecord) -> bool:
    """Drop the tracebacks of malformed and interrupted requests, with which any client could fill the log."""
    error = record.exc_info[1] if record.exc_info else None
    return not isinstance(error, _CLIENT_ERRORS)


def _is_worth_logging(record: logging.LogRecord) -> bool:
    """Drop the traceback with which uvloop reports that a client has closed its socket in the middle of a TLS
    record."""
    error = record.exc_info[1] if record.exc_info else None
    return not (isinstance(error, RuntimeError) and str(record.msg).startswith("Fatal error on SSL protocol"))


log.addFilter(_is_server_error)
logging.getLogger("asyncio").addFilter(_is_worth_logging)


class Connection(web.RequestHandler):
    """One client connection, from before its TLS handshake until it is closed."""

    def __init__(self, listener: "Listener", server: web.Server, client: socket.socket, rate: TokenBucket) -> None:
        loop = asyncio.get_running_loop()
        # Without decompression, the size of a request is also the limit of its memory.
        super().__init__(server, loop=loop, logger=log, access_log=None, auto_decompress=False, lingering_time=0)  # type: ignore[arg-type]
        self._listener = listener
        self._client = client
        self.rate = rate
        self.tokens = 0.0
        """This connection has used so many tokens of its source's rate."""
        self.owner: _Owner | None = None
        """This is None once the connection has been closed."""
        self.is_trusted = False
        self.buffered_bytes = 0
        self.silent_checks = 0
        """The number of consecutive checks at which this trusted connection had received nothing new."""
        self.opened_at = time.monotonic()
        self.deadline = loop.call_later(REQUEST_SECONDS, listener.drop, self, "timeout")

    @staticmethod
    def of(request: web.BaseRequest) -> "Connection":
        assert isinstance(request.protocol, Connection)
        return request.protocol

    def trust(self, tenant: str, *, refunds_rate: bool = True) -> bool:
        """Move an authenticated connection to its tenant. Returns False if it is closed or the tenant has too many."""
        return self._listener.trust(self, tenant, refunds_rate)

    def release_bytes(self, count: int) -> None:
        """Record that the handler of a trusted connection has processed this many bytes."""
        count = min(count, self.buffered_bytes)
        self.buffered_bytes -= count
        if self.owner is not None:
            self.owner.buffered_bytes -= count

    def abort(self) -> None:
        if self.transport is not None:
            # uvloop logs an error if a TLS transport is closed while it delivers data.
            asyncio.get_running_loop().call_soon(self.transport.abort)
            return
        with suppress(OSError):
            self._client.shutdown(socket.SHUT_RDWR)  # This makes the handshake fail.

    def data_received(self, data: bytes) -> None:
        self.silent_checks = 0
        if self._listener.accept_bytes(self, len(data)):
            super().data_received(data)

    def connection_lost(self, exc: BaseException | None) -> None:
        self._listener.forget(self)
        super().connection_lost(exc)


class Listener:
    """Serves `routes`, which are keyed by method and path. `on_drop` receives the name of each limit that is
    enforced."""

    def __init__(
        self,
        routes: Mapping[tuple[str, str], Handler],
        limits: Limits,
        on_drop: Callable[[str], None] = lambda limit: None,
    ) -> None:
        self._routes = routes
        self._limits = limits
        self._on_drop = on_drop
        self._sources: dict[str, _Owner] = {}
        self._tenants: dict[str, _Owner] = {}
        self._anonymous: dict[Connection, None] = {}
        self._anonymous_bytes = 0
        self._source_rates: OrderedDict[str, TokenBucket] = OrderedDict()
        self._total_rate = _build_bucket(TOTAL_RATE)
        self._socket: socket.socket | None = None
        self._tls: ssl.SSLContext | None = None

    def start(self, port: int, host: str | None = None, tls: ssl.SSLContext | None = None) -> int:
        """Start to accept connections and return the port.

        Port 0 selects a free one. Raises OSError if it is in use.
        """
        is_dual = host is None and socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if is_dual or ":" in (host or "") else socket.AF_INET
        self._socket = socket.create_server((host or "", port), family=family, backlog=4096, dualstack_ipv6=is_dual)
        self._socket.setblocking(False)
        self._server = web.Server(self._handle)
        self._tls = tls
        self._resume_accepting()
        self._close_silent_connections()
        bound_port: int = self._socket.getsockname()[1]
        return bound_port

    async def stop(self, seconds: float = 1.0) -> None:
        """Close the port, and give running handlers `seconds` to finish."""
        if self._socket is None:
            return
        asyncio.get_running_loop().remove_reader(self._socket.fileno())
        self._socket.close()
        self._socket = None
        self._silence_check.cancel()
        for connection in [entry for entry in self._anonymous if entry.transport is None]:
            connection.abort()
        self._server.pre_shutdown()
        await self._server.shutdown(seconds)

    async def _handle(self, request: web.BaseRequest) -> web.StreamResponse:
        handler = self._routes.get((request.method, request.path))
        try:
            response = await handler(request) if handler else web.Response(status=404, text="not found")
        except _CLIENT_ERRORS as error:
            # The request keeps this error. Its traceback would keep the partial body until the next garbage collection.
            error.__traceback__ = None
            response = web.Response(status=400, text="the request is incomplete")
        if not Connection.of(request).is_trusted:
            response.force_close()
        return response

    # ---- new connections

    def _resume_accepting(self) -> None:
        if self._socket is not None:
            asyncio.get_running_loop().add_reader(self._socket.fileno(), self._accept, self._socket)

    def _pause_accepting(self, listening: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        loop.remove_reader(listening.fileno())
        loop.call_later(ACCEPT_PAUSE_SECONDS, self._resume_accepting)

    def _accept(self, listening: socket.socket) -> None:
        for _ in range(ACCEPT_BATCH):
            is_full = len(self._anonymous) >= self._limits.connections
            displaced = self._find_displaceable() if is_full else None
            if is_full and displaced is None:
                self._pause_accepting(listening)
                return
            try:
                client, address = listening.accept()
            except BlockingIOError:
                return
            except OSError:  # For example, the process has no free file descriptor.
                self._pause_accepting(listening)
                return
            self._admit(client, address[0], displaced)

    def _find_displaceable(self) -> Connection | None:
        busiest = max(self._sources.values(), key=lambda source: len(source.connections))
        if len(busiest.connections) > FEW_CONNECTIONS:
            return next(iter(busiest.connections))
        return _find_old_connection(self._anonymous)

    def _admit(self, client: socket.socket, address: str, displaced: Connection | None) -> None:
        rate = self._get_source_rate(address)
        refusal = "rate" if rate.delay_seconds() else None
        source = self._sources.get(address) or _Owner(address)
        if len(source.connections) >= self._limits.connections_per_source:
            displaced = _find_old_connection(source.connections)
            if displaced is None:
                refusal = "connections"
        if refusal is not None:
            client.close()
            self._on_drop(refusal)
            return
        if displaced is not None:
            self.drop(displaced, "connections")
        connection = Connection(self, self._server, client, rate)
        connection.owner = self._sources[address] = source
        source.connections[connection] = self._anonymous[connection] = None
        self._charge(connection, 1.0)
        spawn(self._connect(connection, client), name="handshake", critical=False)

    async def _connect(self, connection: Connection, client: socket.socket) -> None:
        try:
            await asyncio.get_running_loop().connect_accepted_socket(lambda: connection, client, ssl=self._tls)
        except OSError:
            self.forget(connection)
            client.close()

    def _get_source_rate(self, address: str) -> TokenBucket:
        rate = self._source_rates.pop(address, None) or _build_bucket(self._limits.rate_per_source)
        self._source_rates[address] = rate
        if len(self._source_rates) > MAX_SOURCES:
            self._source_rates.popitem(last=False)
        return rate

    def _charge(self, connection: Connection, tokens: float) -> None:
        if self._total_rate.delay_seconds():
            tokens *= OVERLOAD_FACTOR
        else:
            self._total_rate.consume(tokens)
        connection.rate.consume(tokens)
        connection.tokens += tokens

    # ---- open connections

    def accept_bytes(self, connection: Connection, count: int) -> bool:
        """Count received bytes, close connections that are over a limit, and return whether this one is still open."""
        owner = connection.owner
        if owner is None:
            return False
        connection.buffered_bytes += count
        owner.buffered_bytes += count
        if connection.is_trusted:
            if connection.buffered_bytes > TRUSTED_CONNECTION_BYTES or owner.buffered_bytes > TENANT_BYTES:
                self.drop(connection, "memory")
            return connection.owner is not None
        self._anonymous_bytes += count
        self._charge(connection, count / BYTES_PER_CONNECTION)
        if connection.buffered_bytes > self._limits.request_bytes:
            self.drop(connection, "size")
        while self._anonymous_bytes > self._limits.total_bytes:
            largest = max(self._sources.values(), key=lambda source: source.buffered_bytes)
            self.drop(max(largest.connections, key=lambda entry: entry.buffered_bytes), "memory")
        return connection.owner is not None

    def trust(self, connection: Connection, tenant: str, refunds_rate: bool) -> bool:
        if connection.is_trusted:
            return connection.owner is not None
        owner = self._tenants.get(tenant) or _Owner(tenant)
        if connection.owner is None or len(owner.connections) >= TENANT_CONNECTIONS:
            return False
        self.forget(connection)
        connection.owner = self._tenants[tenant] = owner
        connection.is_trusted = True
        connection.buffered_bytes = 0
        owner.connections[connection] = None
        if refunds_rate:
            connection.rate.consume(-connection.tokens)
            self._total_rate.consume(-1.0)
        return True

    def _close_silent_connections(self) -> None:
        """Close dead connections, and repeat that later.

        The timers of aiohttp's heartbeat would cost more for each message.
        """
        self._silence_check = asyncio.get_running_loop().call_later(
            SILENCE_CHECK_SECONDS, self._close_silent_connections
        )
        for connection in [entry for tenant in self._tenants.values() for entry in tenant.connections]:
            if connection.transport is not None:  # A thread has its own timeout.
                connection.silent_checks += 1
            if connection.silent_checks > MAX_SILENT_CHECKS:
                self.forget(connection)
                connection.abort()

    def drop(self, connection: Connection, limit: str) -> None:
        self.forget(connection)
        connection.abort()
        self._on_drop(limit)

    def forget(self, connection: Connection) -> None:
        """Stop counting a connection for its owner."""
        owner = connection.owner
        connection.owner = None
        if owner is None:
            return
        connection.deadline.cancel()
        del owner.connections[connection]
        owner.buffered_bytes -= connection.buffered_bytes
        if not connection.is_trusted:
            del self._anonymous[connection]
            self._anonymous_bytes -= connection.buffered_bytes
        if not owner.connections:
            owners = self._tenants if connection.is_trusted else self._sources
            del owners[owner.name]


class QueueingListener(Listener):
    """Lets connections wait for their turn instead of refusing them, for a client that speaks for many users.

    The API server cannot prove who it is, and its address depends on the cluster's network. A limit for each source
    would let one of its users lock out the others. Here all sources share `Limits.rate_per_source` and take turns, so
    a flood costs a bounded amount of time and only delays the others. A waiting connection costs only its socket.
    """

    def __init__(
        self, routes: Mapping[tuple[str, str], Handler], limits: Limits, on_drop: Callable[[str], None]
    ) -> None:
        super().__init__(routes, limits, on_drop)
        self._shared_rate = _build_bucket(limits.rate_per_source)
        self._queues: dict[str, deque[socket.socket]] = {}
        """The waiting connections of each source, in the order in which the sources get their turns."""
        self._waiting = 0
        self._next_turn: asyncio.TimerHandle | None = None

    async def stop(self, seconds: float = 1.0) -> None:
        while self._queues:
            self._take_waiting(next(iter(self._queues))).close()
        await super().stop(seconds)

    def _accept(self, listening: socket.socket) -> None:
        for _ in range(ACCEPT_BATCH):
            try:
                client, address = listening.accept()
            except BlockingIOError:
                break
            except OSError:  # For example, the process has no free file descriptor.
                self._pause_accepting(listening)
                break
            self._queues.setdefault(address[0], deque()).append(client)
            self._waiting += 1
            if self._waiting > MAX_WAITING_CONNECTIONS:
                self._take_waiting(max(self._queues, key=lambda source: len(self._queues[source]))).close()
                self._on_drop("connections")
        if self._next_turn is None:
            self._admit_waiting()

    def _admit_waiting(self) -> None:
        self._next_turn = None
        while not self._shared_rate.delay_seconds():
            address = next(filter(self._has_free_slot, self._queues), None)
            is_full = len(self._anonymous) >= self._limits.connections
            displaced = _find_old_connection(self._anonymous) if is_full else None
            if address is None or (is_full and displaced is None):
                break
            self._admit(self._take_waiting(address), address, displaced)
        if self._queues:
            self._next_turn = asyncio.get_running_loop().call_later(ACCEPT_PAUSE_SECONDS, self._admit_waiting)

    def _has_free_slot(self, address: str) -> bool:
        source = self._sources.get(address)
        return source is None or len(source.connections) < self._limits.connections_per_source

    def _take_waiting(self, address: str) -> socket.socket:
        """Remove the oldest waiting connection of a source, and move the source to the end of the line."""
        queue = self._queues.pop(address)
        client = queue.popleft()
        self._waiting -= 1
        if queue:
            self._queues[address] = queue
        return client

    def _get_source_rate(self, address: str) -> TokenBucket:
        return self._shared_rate

    def _charge(self, connection: Connection, tokens: float) -> None:
        self._shared_rate.consume(tokens)


class ThreadedListener(Listener):
    """Serves each connection in a thread, for transfers that must not delay the event loop.

    `serve` receives a blocking socket, and a function to call once the client is authenticated. That function returns
    False if `max_trusted` clients are being served already. `serve` must set a timeout, and limit the size of what it
    reads.
    """

    def __init__(
        self, serve: Callable[[socket.socket, Callable[[], bool]], None], limits: Limits, max_trusted: int
    ) -> None:
        super().__init__({}, limits)
        self._serve = serve
        self._max_trusted = max_trusted
        self._lock = threading.Lock()
        self.trusted: set[Connection] = set()

    async def _connect(self, connection: Connection, client: socket.socket) -> None:
        loop = asyncio.get_running_loop()

        def trust() -> bool:
            with self._lock:
                if connection not in self.trusted and len(self.trusted) < self._max_trusted:
                    self.trusted.add(connection)
                    loop.call_soon_threadsafe(connection.trust, "peers")
                return connection in self.trusted

        def finish() -> None:
            self.forget(connection)
            client.close()

        def run() -> None:
            try:
                # TLS takes over the socket that it wraps. The original remains, so that the event loop can abort it.
                with suppress(OSError), client.dup() as duplicate:
                    self._serve(duplicate, trust)
            finally:
                self.trusted.discard(connection)
                with suppress(RuntimeError):  # The event loop has been closed.
                    loop.call_soon_threadsafe(finish)

        threading.Thread(target=run, name="connection", daemon=True).start()


def _build_bucket(per_second: float) -> TokenBucket:
    return TokenBucket(per_second, per_second * BURST_SECONDS)


def _find_old_connection(connections: Mapping[Connection, None]) -> Connection | None:
    oldest = next(iter(connections))
    return oldest if time.monotonic() - oldest.opened_at >= GRACE_SECONDS else None
