"""Tells the other pods which checkpoints slot 0 has found, because only rank 0 writes the file that completes one.

Announcements pass through the store, so that uploads continue while the operator is down.
"""

from contextlib import suppress

import msgspec

from ciuic_agent.directories.confinement import PathSigner
from ciuic_agent.directories.saves import SaveSummary
from ciuic_agent.threads import Worker
from ciuic_api.wire.lineage import CheckpointId
from ciuic_store.backends.base import StoreError
from ciuic_store.repository import CheckpointRepository

MIN_POLL_SECONDS = 0.5
MAX_REQUESTS_PER_SECOND = 20
"""All pods of a job together read the announcement at most this often."""


class Announcement(msgspec.Struct, frozen=True, kw_only=True):
    attempt: int = 0
    discovered_root: str | None = None
    """The directory that a framework has named most recently, unless it is within `checkpoint.directory`."""
    root_signature: str = ""
    saves: tuple[SaveSummary, ...] = ()
    """The newest saves of the attempt, oldest first."""
    uploading: CheckpointId | None = None
    """The latest upload of slot 0. Other pods give it priority, so that slow uploads all skip the same checkpoints."""
    deleted: tuple[CheckpointId, ...] = ()
    """The saves that the script has deleted from the disk of slot 0."""
    is_final: bool = False
    """Whether the ranks have exited and no further save follows."""

    def verify_root(self, signer: PathSigner) -> str | None:
        """Return the discovered directory if an agent has announced it, and not just anyone who can write to the store."""
        if self.discovered_root and signer.verify(self.root_signature, self.discovered_root):
            return self.discovered_root
        return None


class Announcer:
    """Publishes an announcement, or polls the one of `followed_attempt`, in a background thread."""

    def __init__(self, repository: CheckpointRepository | None, nodes: int) -> None:
        self._repository = repository
        self._poll_seconds = max(MIN_POLL_SECONDS, nodes / MAX_REQUESTS_PER_SECOND)
        self._outgoing = self._published = self.incoming = Announcement()
        self._worker = Worker("announcements", self._exchange_forever)
        self.followed_attempt = 0

    def start(self) -> None:
        if self._repository is not None:
            self._worker.start()

    def publish(self, announcement: Announcement) -> None:
        if announcement != self._outgoing:
            self._outgoing = announcement
            self._worker.wake()

    @property
    def is_published(self) -> bool:
        return self._repository is None or self._published == self._outgoing

    def get_incoming(self, attempt: int) -> Announcement:
        """Return the last announcement that was received, or an empty one if that belongs to another attempt."""
        incoming = self.incoming
        return incoming if incoming.attempt == attempt else Announcement()

    def receive(self, attempt: int) -> None:
        """Update `incoming` if the store has an announcement for the attempt and is reachable."""
        if self._repository is not None:
            with suppress(StoreError, msgspec.DecodeError):
                self.incoming = msgspec.json.decode(self._repository.get_announcement(attempt), type=Announcement)

    def _exchange_forever(self) -> None:
        assert self._repository is not None
        while True:
            if (outgoing := self._outgoing) != self._published:
                with suppress(StoreError):  # The uploader reports outages.
                    self._repository.put_announcement(outgoing.attempt, msgspec.json.encode(outgoing))
                    self._published = outgoing
            if self.followed_attempt:
                self.receive(self.followed_attempt)
            self._worker.sleep(self._poll_seconds if self.followed_attempt else MIN_POLL_SECONDS)
