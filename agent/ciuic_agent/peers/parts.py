"""Reads the parts of a checkpoint from this pod and from others, in the same way as the shards of a stored one."""

import threading
import time
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import closing
from http.client import HTTPException, HTTPSConnection

import msgspec

from ciuic.protocol.records import CheckpointId
from ciuic_agent.peers import transfer
from ciuic_api.wire.messages import Listener
from ciuic_store.backends.base import ObjectNotFoundError, StoreUnreachableError
from ciuic_store.backends.transfers import (
    TransferCanceledError,
    TransferPool,
    count_copy_threads,
    run_concurrently,
)
from ciuic_store.locations import Location
from ciuic_store.manifest import DamagedCheckpointError, Manifest
from ciuic_store.shards import ShardReader
from ciuic_store.snapshots.memory_tier import SnapshotNotFoundError
from ciuic_store.tiers import PartHolder, PartSummary, PartTier, Tiers, list_missing
from ciuic_store.volume_watch import watch_volume

CONNECTIONS = count_copy_threads()
_POOL = TransferPool(CONNECTIONS)
INDEX_PREFIX_BYTES = 64 * 1024
"""Most indexes fit into one request of this size."""
BUSY_PEER_SECONDS = 20.0
"""All pods may need the files of one, which refuses connections beyond a limit. A restore repeats a read for this
long."""

Holders = Mapping[int, PartHolder | Listener | None]
"""The local tier or the pod that has each part. None stands for a pod whose address is not known yet."""


class PartReader:
    """Presents the parts of one checkpoint as objects whose key is their number.

    It is thread-safe, even after `close`.
    """

    def __init__(
        self,
        checkpoint: CheckpointId,
        holders: Holders,
        token: str,
        is_needed: Callable[[], bool],
        *,
        retry_seconds: float = 0.0,
    ) -> None:
        """A read from a pod that does not respond is repeated for `retry_seconds`."""
        self._retry_seconds = retry_seconds
        self._checkpoint = checkpoint
        self._holders = holders
        self._token = token
        self._is_needed = is_needed
        self._lock = threading.Lock()
        self._idle: list[tuple[Listener | None, HTTPSConnection]] = []
        self._index_prefixes: dict[int, bytes] = {}
        self.summaries: dict[int, PartSummary] = {}

    def _open(self, number: int) -> ShardReader:
        """Return a reader whose only shard is this part. Raises StoreUnreachableError or DamagedCheckpointError."""
        with watch_volume(None):
            self.summaries[number] = summary = self._summarize(number)
        manifest = Manifest(checkpoint=self._checkpoint, world_size=1, compatibility_key="", shards=(summary.record,))
        return ShardReader(self, manifest, lambda _: str(number), self._is_needed, place="the pods")

    def locate(self, slot: int) -> Location:
        """Open a pod's part of a script's checkpoint. This is an `Opener`."""
        if slot not in self._holders:
            raise ObjectNotFoundError(f"no pod has part {slot}")
        return Location(self._open(slot), 0)

    def copy(self, number: int, tier: PartTier, before_write: Callable[[], None] = lambda: None) -> None:
        """Copy a part into a tier. `before_write` is called once its holder has answered. See `PartTier.receive`."""
        reader = self._open(number)
        before_write()
        tier.receive(reader, persist=self.summaries[number].persist)

    def read_ranges(self, parts: Sequence[tuple[str, range]], is_needed: Callable[[], bool]) -> Generator[bytes]:
        return _POOL.map(lambda item: self._read(int(item[0]), item[1]), parts)

    def close(self) -> None:
        self._close_idle(0)

    def _summarize(self, number: int) -> PartSummary:
        holder = self._holders[number]
        try:
            if holder is not None and not isinstance(holder, Listener):
                return holder.summarize(self._checkpoint)
            # The index of a script's files is needed next, and this saves a second connection to each pod.
            summary, self._index_prefixes[number] = self._request(holder, number, [None, range(INDEX_PREFIX_BYTES)])
            return msgspec.json.decode(summary, type=PartSummary)
        except (SnapshotNotFoundError, msgspec.DecodeError) as error:
            raise DamagedCheckpointError(str(error)) from error

    def _read(self, number: int, part: range) -> bytes:
        holder = self._holders[number]
        prefix = self._index_prefixes.pop(number, b"")
        if part.stop <= len(prefix):
            return prefix[part.start : part.stop]
        if holder is None or isinstance(holder, Listener):
            return self._request(holder, number, [part])[0]
        try:
            return bytes(holder.read_range(self._checkpoint, part))
        except SnapshotNotFoundError as error:
            raise DamagedCheckpointError(str(error)) from error

    def _request(self, listener: Listener | None, number: int, parts: Sequence[range | None]) -> list[bytes]:
        """Ask a pod for byte ranges, or with None for the summary, over one connection."""
        deadline = time.monotonic() + self._retry_seconds
        bodies = list[bytes]()
        connection = self._take_idle(listener)
        while len(bodies) < len(parts):
            if not self._is_needed():
                raise TransferCanceledError
            is_new = connection is None or connection.sock is None
            try:
                if connection is None or is_new:
                    connection = transfer.connect(listener)
                response = transfer.request(connection, self._token, self._checkpoint, number, parts[len(bodies)])
                bodies.append(response.read())
            except (StoreUnreachableError, OSError, HTTPException) as error:
                if connection is not None:
                    connection.close()
                if not is_new:  # The server closes a connection that has been idle.
                    continue
                if listener is None or time.monotonic() > deadline:
                    raise StoreUnreachableError(f"part {number} of the checkpoint cannot be read: {error}") from error
                time.sleep(0.1)
        assert connection is not None
        with self._lock:
            self._idle.append((listener, connection))
        self._close_idle(CONNECTIONS)
        return bodies

    def _take_idle(self, listener: Listener | None) -> HTTPSConnection | None:
        with self._lock:
            for entry in reversed(self._idle):
                if entry[0] == listener:
                    self._idle.remove(entry)
                    return entry[1]
        return None

    def _close_idle(self, kept: int) -> None:
        with self._lock:
            while len(self._idle) > kept:
                self._idle.pop(0)[1].close()


def copy_parts(
    tiers: Tiers,
    listener: Listener,
    token: str,
    checkpoint: CheckpointId,
    is_needed: Callable[[], bool],
    before_write: Callable[[], None] = lambda: None,
) -> None:
    """Copy the parts that the tiers lack from another pod. See `PartReader.copy`."""
    with closing(PartReader(checkpoint, dict.fromkeys(tiers, listener), token, is_needed)) as parts:
        run_concurrently(
            lambda number: parts.copy(number, tiers[number], before_write), list_missing(tiers, checkpoint)
        )
