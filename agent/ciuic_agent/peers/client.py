"""A blocking HTTPS client that streams a checkpoint shard from a peer's memory and verifies its checksum."""

import hashlib
import ssl
import zlib
from collections.abc import Callable, Generator
from http import HTTPStatus
from http.client import HTTPException, HTTPResponse, HTTPSConnection

from ciuic_agent.checkpoints.pod_tier import PeerShard
from ciuic_api.wire.lineage import CheckpointId
from ciuic_api.wire.messages import Listener
from ciuic_store.backends.base import StoreUnreachableError
from ciuic_store.backends.memory_reader import TransferCanceledError
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.shard_reader import ShardStream

PATH = "/v1/peer"
AUTH_SCHEME = "Bearer"
CHECKSUM_HEADER, PERSIST_HEADER = "X-Ciuic-Crc32", "X-Ciuic-Persist"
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
    if listener is None:
        raise StoreUnreachableError("the peer's address is not known yet")
    host = listener.address.rpartition(":")[0]
    connection = HTTPSConnection(
        host, listener.shard_port, timeout=TIMEOUT_SECONDS, context=_create_unverified_context()
    )
    try:
        connection.connect()
        certificate = connection.sock.getpeercert(binary_form=True)
        if hashlib.sha256(certificate or b"").hexdigest() != listener.certificate:
            raise StoreUnreachableError("the server at the peer's address has an unexpected TLS certificate")
        headers = {"Authorization": f"{AUTH_SCHEME} {token}"}
        connection.request("GET", f"{PATH}/{rank}/{checkpoint}", headers=headers)
        response = connection.getresponse()
        if response.status == HTTPStatus.FORBIDDEN:
            raise StoreUnreachableError("the peer rejected the token of this attempt")
        if response.status != 200:
            raise DamagedCheckpointError(
                f"the peer does not have checkpoint {checkpoint} of rank {rank} (HTTP {response.status})"
            )
        size_bytes, crc = int(response.headers["Content-Length"]), int(response.headers[CHECKSUM_HEADER])
        persist = response.headers[PERSIST_HEADER] == "1"
    except (OSError, HTTPException) as error:
        connection.close()
        raise StoreUnreachableError(f"the peer is not responding: {error}") from error
    except (DamagedCheckpointError, StoreUnreachableError):
        connection.close()
        raise
    return PeerShard(
        ShardStream(size_bytes, _stream_verified(connection, response, (size_bytes, crc), is_needed)), persist
    )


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
