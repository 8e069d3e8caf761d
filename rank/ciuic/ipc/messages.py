"""Notifications from a rank to its agent over a Unix datagram socket. The authoritative state is kept in files.

A lost datagram only causes a delay, so the sender never blocks, retries or raises.
"""

from __future__ import annotations

import json
import socket
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Union

from ciuic.protocol.records import CheckpointId, RestoreFailure, Rollback

SOCKET_NAME = "messages.sock"
"""The agent's socket is beside the directories of the attempts."""
MAX_DATAGRAM_BYTES = 64 * 1024
FATAL_ERROR_PREFIX = "rank {rank}: "
"""Marks the line on stderr that holds the built-in trainer's fatal error, so that the agent can find it."""


@dataclass(frozen=True)
class CheckpointWritten:
    """Notifies the agent that a snapshot is complete, so that it does not have to wait for its next poll."""

    rank: int
    checkpoint: CheckpointId
    persist: bool


@dataclass(frozen=True)
class RankWarning:
    """A warning for the user, for example about a skipped step or a setting that could not be applied."""

    rank: int
    reason: str
    message: str


@dataclass(frozen=True)
class RollbackRequested:
    """Requests a rollback just before all ranks exit. If every rank's request is lost, the next attempt repeats it."""

    rank: int
    rollback: Rollback


@dataclass(frozen=True)
class RestoreFailed:
    """Reports a failed restore just before the rank exits. If the message is lost, the next attempt repeats it."""

    rank: int
    failure: RestoreFailure


@dataclass(frozen=True)
class ProfileWritten:
    """Notifies the agent that a profiler trace was written to the directory of the rank's progress file."""

    rank: int
    name: str


@dataclass(frozen=True)
class SettingsResolved:
    """Summarizes the built-in trainer's settings, including their defaults, for the job's status."""

    rank: int
    summary: str


@dataclass(frozen=True)
class RequestMade:
    """Notifies the agent that a script's process waits for an answer to the request in its record."""


RankMessage = Union[
    CheckpointWritten, RankWarning, RollbackRequested, RestoreFailed, ProfileWritten, SettingsResolved, RequestMade
]


class Sender:
    """Sends messages from a rank to its agent. It is thread-safe."""

    def __init__(self, path: Path) -> None:
        self._path = str(path)
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.setblocking(False)

    def send(self, message: RankMessage) -> None:
        datagram = json.dumps([type(message).__name__, asdict(message)]).encode()
        with suppress(OSError):
            self._socket.sendto(datagram, self._path)

    def close(self) -> None:
        self._socket.close()


def bind(path: Path) -> socket.socket:
    """Create the non-blocking socket on which the agent receives messages from its ranks."""
    path.unlink(missing_ok=True)
    receiver = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    receiver.setblocking(False)
    receiver.bind(str(path))
    return receiver
