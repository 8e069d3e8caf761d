"""An HTTPS server that streams snapshots to peers from its own threads, so that it cannot delay heartbeats."""

import socket
import ssl
import threading
from contextlib import suppress
from functools import partial
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from typing import Any

from ciuic.snapshots.memory_tier import SnapshotNotFoundError
from ciuic_api.wire.lineage import CheckpointId

from .client import CHECKSUM_HEADER, CHUNK_BYTES, PATH, PERSIST_HEADER, TIMEOUT_SECONDS
from .replicator import Replicator

MAX_CONNECTIONS = 64
"""Any pod in the cluster can connect, so the number of threads is limited."""
SEND_TIMEOUT_SECONDS = 300.0
"""The receiver allocates its buffers after it has learned the shard's size, and does not read in the meantime."""


class ShardServer(ThreadingTCPServer):
    """Listens on a free port. Call `handle_request` whenever the socket is readable."""

    daemon_threads = True
    request_queue_size = MAX_CONNECTIONS

    def __init__(self, address: str, context: ssl.SSLContext, replicator: Replicator) -> None:
        self.address_family = socket.AF_INET6 if ":" in address else socket.AF_INET
        super().__init__((address, 0), partial(_Handler, replicator))
        self.socket.setblocking(False)
        self._context = context
        self._connections = threading.Semaphore(MAX_CONNECTIONS)

    def verify_request(self, request: Any, client_address: Any) -> bool:
        return self._connections.acquire(blocking=False)

    def finish_request(self, request: Any, client_address: Any) -> None:
        try:
            request.settimeout(TIMEOUT_SECONDS)
            with suppress(OSError), self._context.wrap_socket(request, server_side=True) as connection:
                super().finish_request(connection, client_address)
        finally:
            self._connections.release()


class _Handler(BaseHTTPRequestHandler):
    disable_nagle_algorithm = True

    def __init__(self, replicator: Replicator, *arguments: Any) -> None:
        self._replicator = replicator
        super().__init__(*arguments)

    def do_GET(self) -> None:
        """Stream a snapshot or replica. The body ends early if its buffer is overwritten."""
        if not self._replicator.is_authorized(self.headers.get("Authorization", "")):
            self.send_error(HTTPStatus.FORBIDDEN)
            return
        rank, _, name = self.path.removeprefix(f"{PATH}/").partition("/")
        tier = self._replicator.find_tier(int(rank)) if rank.isdecimal() else None
        checkpoint = CheckpointId.parse(name)
        if tier is None or checkpoint is None:
            self.send_error(HTTPStatus.NOT_FOUND)
            return
        try:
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

    def log_message(self, *_: object) -> None:
        """Keep requests out of the training log."""
