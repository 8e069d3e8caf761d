"""Tells the other pods which checkpoints slot 0 has found, because only rank 0 writes the file that completes one.

Announcements pass through the store, so that uploads continue while the operator is down.
"""

import time
from contextlib import suppress

import msgspec

from ciuic_agent.threads import Worker
from ciuic_api.wire.lineage import CheckpointId
from ciuic_store.archive import Part
from ciuic_store.backends.base import StoreError
from ciuic_store.repository import CheckpointRepository

MIN_POLL_SECONDS = 0.5
MAX_REQUESTS_PER_SECOND = 20
"""All pods of a job together read the announcement at most this often."""


class Announcement(msgspec.Struct, frozen=True):
    attempt: int = 0
    root: str = ""
    parts: tuple[Part, ...] = ()
    """The newest parts of slot 0, without their file lists."""
    uploading: CheckpointId | None = None
    """The latest upload of slot 0. Other pods give it priority, so that slow uploads all skip the same checkpoints."""


class Announcer:
    """Publishes `outgoing`, or polls the announcement of `followed_attempt`, in a background thread."""

    def __init__(self, repository: CheckpointRepository, nodes: int) -> None:
        self._repository = repository
        self._poll_seconds = max(MIN_POLL_SECONDS, nodes / MAX_REQUESTS_PER_SECOND)
        self.outgoing = self.incoming = Announcement()
        self.followed_attempt = 0

    def start(self) -> None:
        Worker("announcements", self._exchange_forever).start()

    def receive(self, attempt: int) -> None:
        """Update `incoming` if the store has an announcement for the attempt and is reachable."""
        with suppress(StoreError, msgspec.DecodeError):
            self.incoming = msgspec.json.decode(self._repository.get_announcement(attempt), type=Announcement)

    def _exchange_forever(self) -> None:
        published = Announcement()
        while True:
            if (outgoing := self.outgoing) != published:
                with suppress(StoreError):  # The uploader reports outages.
                    self._repository.put_announcement(outgoing.attempt, msgspec.json.encode(outgoing))
                    published = outgoing
            if self.followed_attempt:
                self.receive(self.followed_attempt)
            time.sleep(self._poll_seconds if self.followed_attempt else MIN_POLL_SECONDS)
