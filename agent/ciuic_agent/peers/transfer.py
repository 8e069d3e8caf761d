"""The blocking HTTPS client and server that stream a shard from one pod's memory to another and verify its checksum."""

import hashlib
import json
import socket
import ssl
import zlib
from collections.abc import Callable, Generator
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from http.client import HTTPException, HTTPResponse, HTTPSConnection
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from typing import Any, Protocol

import msgspec

from ciuic_agent.checkpoints.snapshots import PeerShard
from ciuic_api.wire.lineage import CheckpointId
from ciuic_api.wire.messages import Listener
from ciuic_store.backends.base import StoreUnreachableError
from ciuic_store.backends.transfers import TransferCanceledError
from ciuic_store.file_tier import FileTier
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.shards import ShardStream
from ciuic_store.snapshots.memory_tier import MemoryTier, SnapshotNotFoundError

PATH = "/v1/peer"
AUTH_SCHEME = "Bearer"
CHECKSUM_HEADER, PERSIST_HEADER = "X-Ciuic-Crc32", "X-Ciuic-Persist"
SLICE_HEADER = "X-Ciuic-Slice"
TIMEOUT_SECONDS = 10.0
CHUNK_BYTES = 1024**2


def read_shard(
    listener: Listener | None, token: str, checkpoint: CheckpointId, is_needed: Callable[[], bool], rank: int
) -> PeerShard:
    """Open a stream of one rank's checkpoint shard from a peer's memory.

    Opening or reading raises an error if the peer is unreachable, the shard is missing or corrupt, or `is_needed` returns
    False. A certificate or token mismatch counts as unreachable: a restarted peer agent has a new certificate and no
    token yet, but its replicas are still valid.
    """
    connection = connect(listener)
    response = request(connection, token, checkpoint, rank)
    size_bytes, crc = int(response.headers["Content-Length"]), int(response.headers[CHECKSUM_HEADER])
    chunks = _stream_verified(connection, response, (size_bytes, crc), is_needed)
    return PeerShard(ShardStream(size_bytes, chunks), response.headers[PERSIST_HEADER] == "1")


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
    """Ask for a snapshot, or for the summary or a byte range of an automatic save. An error closes the connection."""
    headers = {"Authorization": f"{AUTH_SCHEME} {token}"}
    if part is not None:
        headers[SLICE_HEADER] = json.dumps([part.start, part.stop])
    try:
        connection.request("GET", f"{PATH}/{rank}/{checkpoint}", headers=headers)
        response = connection.getresponse()
        if response.status == HTTPStatus.FORBIDDEN:
            raise StoreUnreachableError("the peer rejected the token of this attempt")
        if response.status != 200:
            raise DamagedCheckpointError(
                f"the peer does not have checkpoint {checkpoint} of rank {rank} (HTTP {response.status})"
            )
    except (OSError, HTTPException) as error:
        connection.close()
        raise StoreUnreachableError(f"the peer is not responding: {error}") from error
    except (DamagedCheckpointError, StoreUnreachableError):
        connection.close()
        raise
    return response


def _stream_verified(
    connection: HTTPSConnection, response: HTTPResponse, expected: tuple[int, int], is_needed: Callable[[], bool]
) -> Generator[memoryview, None, None]:
    """Yield the response in chunks, withholding the last one until the size and CRC-32 have been verified."""
    size_bytes = crc = 0
    last = memoryview(b"")
    try:
        while chunk := response.read(CHUNK_BYTES):
            if not is_needed():
                raise TransferCanceledError
            yield last
            size_bytes, crc, last = size_bytes + len(chunk), zlib.crc32(chunk, crc), memoryview(chunk)
    except (OSError, HTTPException) as error:
        raise StoreUnreachableError(f"the transfer from the peer was interrupted: {error}") from error
    finally:
        connection.close()
    if (size_bytes, crc) != expected:
        raise DamagedCheckpointError(
            "the shard from the peer has a checksum mismatch: it was overwritten or is corrupt"
        )
    yield last


def _create_unverified_context() -> ssl.SSLContext:
    """Return a TLS context without CA verification. The caller must check the certificate's fingerprint."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context


# --- The server has its own threads, so that it cannot delay heartbeats ---

MAX_CONNECTIONS = 64
"""Any pod in the cluster can connect, so the number of threads is limited."""
SEND_TIMEOUT_SECONDS = 300.0
"""The receiver allocates its buffers after it has learned the shard's size, and does not read in the meantime."""


class ShardHolder(Protocol):
    def is_authorized(self, authorization: str) -> bool: ...

    def find_tier(self, rank: int) -> MemoryTier | FileTier | None: ...


class ShardServer(ThreadingTCPServer):
    """Listens on a free port. Call `handle_request` whenever the socket is readable."""

    daemon_threads = True
    request_queue_size = MAX_CONNECTIONS

    def __init__(self, address: str, context: ssl.SSLContext, holder: ShardHolder) -> None:
        self.address_family = socket.AF_INET6 if ":" in address else socket.AF_INET
        super().__init__((address, 0), partial(_Handler, holder))
        self.socket.setblocking(False)
        self._context = context
        self.connections: set[socket.socket] = set()

    def verify_request(self, request: Any, client_address: Any) -> bool:
        if len(self.connections) >= MAX_CONNECTIONS:
            return False
        self.connections.add(request)
        return True

    def finish_request(self, request: Any, client_address: Any) -> None:
        try:
            request.settimeout(TIMEOUT_SECONDS)
            with suppress(OSError), self._context.wrap_socket(request, server_side=True) as connection:
                super().finish_request(connection, client_address)
        finally:
            self.connections.discard(request)


class _Handler(BaseHTTPRequestHandler):
    disable_nagle_algorithm = True
    protocol_version = "HTTP/1.1"
    server: ShardServer

    def __init__(self, holder: ShardHolder, *arguments: Any) -> None:
        self._holder = holder
        super().__init__(*arguments)

    def do_GET(self) -> None:
        """Stream a snapshot or replica. The body ends early if its buffer is overwritten."""
        if not self._holder.is_authorized(self.headers.get("Authorization", "")):
            self.send_error(HTTPStatus.FORBIDDEN)
            return
        rank, _, name = self.path.removeprefix(f"{PATH}/").partition("/")
        tier = self._holder.find_tier(int(rank)) if rank.isdecimal() else None
        checkpoint = CheckpointId.parse(name)
        if tier is None or checkpoint is None:
            self.send_error(HTTPStatus.NOT_FOUND)
            return
        try:
            if isinstance(tier, FileTier):
                self._send_part(tier, checkpoint)
                return
            self.close_connection = True
            with tier.open_unlocked(checkpoint, CHUNK_BYTES) as (snapshot, chunks):
                self.send_response(HTTPStatus.OK)
                self.send_header("Content-Length", str(snapshot.size_bytes))
                self.send_header(CHECKSUM_HEADER, str(snapshot.crc32))
                self.send_header(PERSIST_HEADER, str(int(snapshot.persist)))
                self.end_headers()
                self.connection.settimeout(SEND_TIMEOUT_SECONDS)
                self.wfile.writelines(chunks)
        except SnapshotNotFoundError:
            self.send_error(HTTPStatus.NOT_FOUND)

    def _send_part(self, tier: FileTier, checkpoint: CheckpointId) -> None:
        if SLICE_HEADER in self.headers:
            body = tier.read_range(checkpoint, range(*json.loads(self.headers[SLICE_HEADER])))
        else:
            body = memoryview(msgspec.json.encode(tier.summarize(checkpoint)))
        self.send_response(HTTPStatus.OK)
        self.send_header("Content-Length", str(len(body)))
        if len(self.server.connections) > MAX_CONNECTIONS // 2:
            self.send_header("Connection", "close")  # Other pods are waiting for their turn.
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        """Keep requests out of the training log."""
