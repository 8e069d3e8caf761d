"""Reads the parts of an automatic save from this pod and from others, in the same way as the shards of a stored checkpoint."""

import threading
import time
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import closing
from functools import cache
from http.client import HTTPException, HTTPSConnection

import msgspec

from ciuic_agent.peers import transfer
from ciuic_agent.threads import run_concurrently
from ciuic_api.wire.lineage import CheckpointId
from ciuic_api.wire.messages import Listener
from ciuic_store.archive import INDEX_PREFIX_BYTES
from ciuic_store.backends.base import StoreUnreachableError
from ciuic_store.backends.transfers import TransferCanceledError, TransferPool
from ciuic_store.file_tier import FileTier, PartSummary
from ciuic_store.manifest import DamagedCheckpointError, Manifest, ShardRecord
from ciuic_store.shards import ShardReader
from ciuic_store.snapshots.memory_tier import SnapshotNotFoundError

CONNECTIONS = 4
BUSY_PEER_SECONDS = 20.0
"""All pods may need the files of one, which refuses connections beyond a limit. A read is repeated for this long."""

Holders = Mapping[int, FileTier | Listener | None]
"""The local tier or the pod that has each slot's part. None stands for a pod whose address is not known yet."""


class PartReader:
    """Presents the parts of one save as objects whose key is the slot. It is thread-safe, and can be used after `close`."""

    def __init__(self, checkpoint: CheckpointId, holders: Holders, token: str, is_needed: Callable[[], bool]) -> None:
        self._checkpoint = checkpoint
        self._holders = holders
        self._token = token
        self._is_needed = is_needed
        self._lock = threading.Lock()
        self._idle: list[tuple[Listener | None, HTTPSConnection]] = []
        self._index_prefixes: dict[int, bytes] = {}
        self.summaries: dict[int, PartSummary] = {}

    def open(self) -> ShardReader:
        """Return a reader with one shard for each holder. Raises StoreUnreachableError or DamagedCheckpointError."""
        slots, checkpoint = list(self._holders), self._checkpoint
        self.summaries = dict(zip(slots, run_concurrently(self._summarize, slots), strict=True))
        shards = tuple(
            ShardRecord(
                rank=rank, world_size=len(slots), checkpoint=checkpoint, size_bytes=part.size_bytes, crc32s=part.crc32s
            )
            for rank, part in enumerate(self.summaries.values())
        )
        manifest = Manifest(checkpoint=checkpoint, world_size=len(slots), compatibility_key="", shards=shards)
        return ShardReader(self, manifest, lambda rank: str(slots[rank]), self._is_needed, place="the pods")

    def read_ranges(self, parts: Sequence[tuple[str, range]], is_needed: Callable[[], bool]) -> Generator[bytes]:
        with closing(_get_pool().map(lambda item: self._read(int(item[0]), item[1]), parts)) as results:
            yield from results

    def close(self) -> None:
        self._close_idle(0)

    def _summarize(self, slot: int) -> PartSummary:
        holder = self._holders[slot]
        try:
            if isinstance(holder, FileTier):
                return holder.summarize(self._checkpoint)
            # The index is needed next, and this saves a second connection to each pod.
            summary, self._index_prefixes[slot] = self._request(holder, slot, [None, range(INDEX_PREFIX_BYTES)])
            return msgspec.json.decode(summary, type=PartSummary)
        except (SnapshotNotFoundError, msgspec.DecodeError) as error:
            raise DamagedCheckpointError(str(error)) from error

    def _read(self, slot: int, part: range) -> bytes:
        holder, prefix = self._holders[slot], self._index_prefixes.pop(slot, b"")
        if part.stop <= len(prefix):
            return prefix[part.start : part.stop]
        if not isinstance(holder, FileTier):
            return self._request(holder, slot, [part])[0]
        try:
            return bytes(holder.read_range(self._checkpoint, part))
        except SnapshotNotFoundError as error:
            raise DamagedCheckpointError(str(error)) from error

    def _request(self, listener: Listener | None, slot: int, parts: Sequence[range | None]) -> list[bytes]:
        """Ask a pod for byte ranges, or with None for the summary, over one connection."""
        deadline, bodies = time.monotonic() + BUSY_PEER_SECONDS, list[bytes]()
        connection = self._take_idle(listener)
        while len(bodies) < len(parts):
            if not self._is_needed():
                raise TransferCanceledError
            try:
                if connection is None or connection.sock is None:
                    connection = transfer.connect(listener)
                response = transfer.request(connection, self._token, self._checkpoint, slot, parts[len(bodies)])
                bodies.append(response.read())
            except (StoreUnreachableError, OSError, HTTPException) as error:
                if connection is not None:
                    connection.close()
                if listener is None or time.monotonic() > deadline:
                    raise StoreUnreachableError(f"the part of pod {slot} cannot be read: {error}") from error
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


def copy_part(
    tier: FileTier, listener: Listener, token: str, checkpoint: CheckpointId, is_needed: Callable[[], bool]
) -> None:
    """Copy a part from another pod, unless the tier has it. The errors are those of `FileTier.receive`."""
    if any(header.checkpoint == checkpoint for header in tier.list_snapshots()):
        return
    with closing(PartReader(checkpoint, {tier.slot: listener}, token, is_needed)) as parts:
        reader = parts.open()
        tier.receive(reader, 0, persist=parts.summaries[tier.slot].persist)


@cache
def _get_pool() -> TransferPool:
    return TransferPool(CONNECTIONS)
