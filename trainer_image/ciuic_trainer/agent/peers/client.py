"""One shard out of another pod's memory, checked against its checksum.

Called from threads: of `neighbours_copies`, which keeps copies, and of `restoring`, which goes on from one.
"""

import hashlib
import ssl
import zlib
from collections.abc import Callable, Generator
from http import HTTPStatus
from http.client import HTTPException, HTTPResponse, HTTPSConnection

from ciuic_api.wire.lineage import CheckpointId
from ciuic_api.wire.messages import Listener
from ciuic_trainer.agent.checkpoints.pod_tier import Copy
from ciuic_trainer.checkpointing.manifest import DamagedCheckpointError
from ciuic_trainer.checkpointing.shard_reader import ShardStream
from ciuic_trainer.storage.memory_reader import TransferCanceledError
from ciuic_trainer.storage.s3 import StoreUnreachableError

PATH = "/v1/neighbour"
SCHEME = "Bearer"
CHECKSUM, DUE = "X-Ciuic-Crc32", "X-Ciuic-Due"
SILENT_SECONDS = 10.0
PIECE_BYTES = 1024**2


def read_shard(
    listener: Listener | None, token: str, checkpoint: CheckpointId, wanted: Callable[[], bool], rank: int
) -> Copy:
    """Raises Damaged, Unreachable, or Abandoned where it is not wanted any more: at once or while it is read.

    An agent that was started anew has another certificate, and knows no token until it has heard the operator. Its copies
    are still there: that is no fault of theirs.
    """
    if listener is None:
        raise StoreUnreachableError("it is not known yet where the neighbour listens")
    host, _, port = listener.address.rpartition(":")
    connection = HTTPSConnection(host, int(port), timeout=SILENT_SECONDS, context=_any_certificate())
    try:
        connection.connect()
        certificate = connection.sock.getpeercert(binary_form=True)
        if hashlib.sha256(certificate or b"").hexdigest() != listener.certificate:
            raise StoreUnreachableError("somebody else answers in the neighbour's place")
        headers = {"Authorization": f"{SCHEME} {token}"}
        connection.request("GET", f"{PATH}/{rank}/{checkpoint}", headers=headers)
        response = connection.getresponse()
        if response.status == HTTPStatus.FORBIDDEN:
            raise StoreUnreachableError("the neighbour is not of this attempt")
        if response.status != 200:
            raise DamagedCheckpointError(
                f"the neighbour does not have {checkpoint} of rank {rank} (status {response.status})"
            )
        size_bytes, crc = int(response.headers["Content-Length"]), int(response.headers[CHECKSUM])
        due = response.headers[DUE] == "1"
    except (OSError, HTTPException) as error:
        connection.close()
        raise StoreUnreachableError(f"the neighbour does not answer: {error}") from error
    except (DamagedCheckpointError, StoreUnreachableError):
        connection.close()
        raise
    return Copy(ShardStream(size_bytes, _checked(connection, response, (size_bytes, crc), wanted)), due)


def _checked(
    connection: HTTPSConnection, response: HTTPResponse, expected: tuple[int, int], wanted: Callable[[], bool]
) -> Generator[memoryview, None, None]:
    """The last piece comes only when all of it is sound."""
    size_bytes = crc = 0
    last = memoryview(b"")
    try:
        while piece := response.read(PIECE_BYTES):
            if not wanted():
                raise TransferCanceledError
            yield last
            size_bytes, crc, last = size_bytes + len(piece), zlib.crc32(piece, crc), memoryview(piece)
    except (OSError, HTTPException) as error:
        raise StoreUnreachableError(f"the neighbour broke off: {error}") from error
    finally:
        connection.close()
    if (size_bytes, crc) != expected:
        raise DamagedCheckpointError("the neighbour's copy fails its checksum: it was written over, or is damaged")
    yield last


def _any_certificate() -> ssl.SSLContext:
    """It is compared with the digest that the operator told."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    return context
