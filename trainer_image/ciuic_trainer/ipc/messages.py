"""Notifications from a rank to its agent over a Unix datagram socket. The authoritative state is kept in files.

A lost datagram only causes a delay, so the sender never blocks, retries or raises.
"""

import socket
from pathlib import Path

import msgspec

from ciuic_api.wire.lineage import CheckpointId
from ciuic_api.wire.messages import RestoreFailure, Rollback

MAX_DATAGRAM_BYTES = 64 * 1024
FATAL_ERROR_PREFIX = "rank {rank}: "
"""Marks the line on stderr that holds the built-in trainer's fatal error, so that the agent can find it."""


class CheckpointWritten(msgspec.Struct, frozen=True, tag="checkpoint"):
    """Notifies the agent that a snapshot is complete, so that it does not have to wait for its next poll."""

    rank: int
    checkpoint: CheckpointId
    persist: bool


class RankWarning(msgspec.Struct, frozen=True, tag="record"):
    """A warning for the user, for example about a skipped step or a setting that could not be applied."""

    rank: int
    reason: str
    message: str


class RollbackRequested(msgspec.Struct, frozen=True, tag="rollback"):
    """Requests a rollback just before all ranks exit. If every rank's request is lost, the next attempt repeats it."""

    rank: int
    rollback: Rollback


class RestoreFailed(msgspec.Struct, frozen=True, tag="restore-failed"):
    """Reports a failed restore just before the rank exits. If the message is lost, the next attempt repeats it."""

    rank: int
    failure: RestoreFailure


class ProfileWritten(msgspec.Struct, frozen=True, tag="profiled"):
    """Notifies the agent that a profiler trace was written to the directory of the rank's progress file."""

    rank: int
    name: str


RankMessage = CheckpointWritten | RankWarning | RollbackRequested | RestoreFailed | ProfileWritten

_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder(RankMessage).decode


class Sender:
    """Sends messages from a rank to its agent. It is thread-safe."""

    def __init__(self, path: Path) -> None:
        self._path = str(path)
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.setblocking(False)

    def send(self, message: RankMessage) -> bool:
        """Send a message and return whether the agent's socket accepted it. A failure can safely be ignored."""
        try:
            self._socket.sendto(_encode(message), self._path)
        except OSError:
            return False
        return True


def bind(path: Path) -> socket.socket:
    """Create the non-blocking socket on which the agent receives messages from its ranks."""
    path.unlink(missing_ok=True)
    receiver = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    receiver.setblocking(False)
    receiver.bind(str(path))
    return receiver


def decode(datagram: bytes) -> RankMessage | None:
    """Decode a rank's message. Returns None for invalid data, since any process in the pod can write to the socket."""
    try:
        return _decode(datagram)
    except msgspec.DecodeError:
        return None
