"""The blocking HTTPS client and server through which a pod reads the parts of checkpoints in another, and calls its
agent."""

import hashlib
import io
import json
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus
from http.client import HTTPException, HTTPResponse, HTTPSConnection
from http.server import BaseHTTPRequestHandler
from typing import Any, Protocol

import msgspec

from ciuic.protocol.records import CheckpointId
from ciuic.system.priority import yield_to_ranks
from ciuic_api.aio.listener import Limits, ThreadedListener
from ciuic_api.wire.messages import Listener
from ciuic_store.backends.base import StoreUnreachableError
from ciuic_store.backends.transfers import bypass_socket_wrappers
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.snapshots.memory_tier import SnapshotNotFoundError
from ciuic_store.tiers import PartHolder

PATH = "/v1/peer"
AUTH_SCHEME = "Bearer"
SLICE_HEADER = "X-Ciuic-Slice"
TIMEOUT_SECONDS = 10.0
WRITE_BYTES = 4 * 1024**2
"""The timeout applies to a whole write, which must succeed on a slow link too."""
MAX_CALL_BYTES = 128 * 1024**2
"""A call can carry the listing of a whole directory."""


def connect(listener: Listener | None) -> HTTPSConnection:
    """Connect to a peer and check its certificate. Raises StoreUnreachableError."""
    if listener is None:
        raise StoreUnreachableError("the peer's address is not known yet")
    host = listener.address.rpartition(":")[0]
    connection = HTTPSConnection(
        host, listener.shard_port, timeout=TIMEOUT_SECONDS, context=_create_unverified_context()
    )
    connection.auto_open = False  # A new connection would send the token without this check.
    try:
        connection.connect()
        certificate = connection.sock.getpeercert(binary_form=True)
    except OSError as error:
        connection.close()
        raise StoreUnreachableError(f"the peer is not responding: {error}") from error
    if hashlib.sha256(certificate or b"").hexdigest() != listener.certificate:
        connection.close()
        raise StoreUnreachableError("the server at the peer's address has an unexpected TLS certificate")
    return connection


def request(
    connection: HTTPSConnection, token: str, checkpoint: CheckpointId, rank: int, part: range | None = None
) -> HTTPResponse:
    """Ask for the summary or a byte range of a part. An error closes the connection.

    A certificate or token mismatch counts as unreachable: a restarted agent has a new certificate and no token yet, but
    its parts are still valid.
    """
    headers = {"Authorization": f"{AUTH_SCHEME} {token}"}
    if part is not None:
        headers[SLICE_HEADER] = json.dumps([part.start, part.stop])
    try:
        connection.request("GET", f"{PATH}/{rank}/{checkpoint}", headers=headers)
        response = connection.getresponse()
    except (OSError, HTTPException) as error:
        connection.close()
        raise StoreUnreachableError(f"the peer is not responding: {error}") from error
    if response.status == HTTPStatus.OK:
        bypass_socket_wrappers(response)
        return response
    connection.close()
    if response.status == HTTPStatus.NOT_FOUND:
        raise DamagedCheckpointError(f"the peer does not have checkpoint {checkpoint} of rank {rank} (HTTP 404)")
    if response.status == HTTPStatus.FORBIDDEN:
        raise StoreUnreachableError("the peer rejected the token of this attempt")
    raise StoreUnreachableError(f"the peer has answered with HTTP {response.status}")


def post(connection: HTTPSConnection, token: str, name: str, body: bytes, timeout_seconds: float) -> bytes:
    """Call a function of the peer's `PodGroup`.

    An error closes the connection, and is raised as StoreUnreachableError.
    """
    with suppress(OSError, HTTPException):
        connection.sock.settimeout(timeout_seconds)
        connection.request("POST", f"{PATH}/{name}", body, {"Authorization": f"{AUTH_SCHEME} {token}"})
        response = connection.getresponse()
        if response.status == HTTPStatus.OK:
            return response.read()
    connection.close()
    raise StoreUnreachableError("the peer is not responding")


def _create_unverified_context() -> ssl.SSLContext:
    """Return a TLS context without CA verification. The caller must check the certificate's fingerprint."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


# --- The server has its own threads, so that it cannot delay heartbeats ---

MAX_CONNECTIONS = 64
"""At most this many peers are served at a time."""
LIMITS = Limits(connections=64, connections_per_source=48, request_bytes=8 * 1024)
"""Any pod in the cluster can connect. These limits apply to each port until a client has sent the token."""


class ShardHolder(Protocol):
    def is_authorized(self, authorization: str) -> bool: ...

    def find_part(self, rank: int, checkpoint: CheckpointId) -> PartHolder | None: ...

    def answer(self, name: str, body: bytes) -> bytes: ...


class ShardServer(ThreadedListener):
    def __init__(self, context: ssl.SSLContext, holder: ShardHolder) -> None:
        super().__init__(self._serve_client, LIMITS, MAX_CONNECTIONS)
        self._context = context
        self._holder = holder

    def _serve_client(self, client: socket.socket, trust: Callable[[], bool]) -> None:
        client.settimeout(TIMEOUT_SECONDS)
        with self._context.wrap_socket(client, server_side=True) as connection:
            _Handler(self._holder, trust, connection, connection.getpeername(), self)


class _RequestReader(io.BufferedReader):
    """Limits the size of a request. The standard library would accept 6 MiB of headers."""

    remaining_bytes = 0

    def readline(self, size: int | None = -1, /) -> bytes:
        line = super().readline(self.remaining_bytes + 1)
        self.remaining_bytes -= len(line)
        if self.remaining_bytes < 0:
            raise ConnectionError("the request is too large")
        return line


class _Handler(BaseHTTPRequestHandler):
    disable_nagle_algorithm = True
    protocol_version = "HTTP/1.1"
    rbufsize = 0
    server: Any
    rfile: _RequestReader

    def __init__(self, holder: ShardHolder, trust: Callable[[], bool], *arguments: Any) -> None:
        self._holder = holder
        self._trust = trust
        super().__init__(*arguments)

    def setup(self) -> None:
        super().setup()
        self.rfile = _RequestReader(self.rfile)

    def handle_one_request(self) -> None:
        self.rfile.remaining_bytes = LIMITS.request_bytes
        super().handle_one_request()

    def _admit(self) -> bool:
        if not self._holder.is_authorized(self.headers.get("Authorization", "")):
            self.send_error(HTTPStatus.FORBIDDEN)
            return False
        if not self._trust():
            raise ConnectionError("too many peers are being served")  # The peer tries again.
        return True

    def do_POST(self) -> None:
        if not self._admit():
            return
        length = self.headers.get("Content-Length", "")
        if not length.isdecimal() or int(length) > MAX_CALL_BYTES:
            self.send_error(HTTPStatus.REQUEST_ENTITY_TOO_LARGE)
            return
        self._send(self._holder.answer(self.path.removeprefix(f"{PATH}/"), self.rfile.read(int(length))))

    def do_GET(self) -> None:
        if not self._admit():
            return
        yield_to_ranks()  # This thread serves one connection, and calls use other connections than copies.
        rank, _, name = self.path.removeprefix(f"{PATH}/").partition("/")
        checkpoint = CheckpointId.parse(name)
        tier = self._holder.find_part(int(rank), checkpoint) if rank.isdecimal() and checkpoint else None
        if tier is None or checkpoint is None:
            self.send_error(HTTPStatus.NOT_FOUND)
            return
        try:
            if SLICE_HEADER in self.headers:
                self._send(tier.read_range(checkpoint, range(*json.loads(self.headers[SLICE_HEADER]))))
            else:
                self._send(msgspec.json.encode(tier.summarize(checkpoint)))
        except SnapshotNotFoundError:
            self.send_error(HTTPStatus.NOT_FOUND)

    def _send(self, body: bytes | memoryview) -> None:
        self.send_response_only(HTTPStatus.OK)
        self.send_header("Content-Length", str(len(body)))
        if len(self.server.trusted) > MAX_CONNECTIONS // 2:
            self.send_header("Connection", "close")  # Other pods are waiting for their turn.
        # OpenSSL writes each record of 16 KiB separately. With this option, the kernel sends full packets.
        self.connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, True)
        self.end_headers()
        for start in range(0, len(body), WRITE_BYTES):
            self.wfile.write(memoryview(body)[start : start + WRITE_BYTES])
        self.connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, False)

    def log_message(self, *_: object) -> None:
        """Keep requests out of the training log."""
