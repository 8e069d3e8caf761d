"""Opens the objects of a committed checkpoint. `ciuic_store.shards` verifies their content while it is read."""

from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

import msgspec

from ciuic.ipc.checkpoint_directory import BatchDigest
from ciuic.protocol.records import CheckpointId
from ciuic_api.training.compatibility import describe_key_difference
from ciuic_store.backends.base import ObjectNotFoundError, Store
from ciuic_store.manifest import DamagedCheckpointError, Manifest
from ciuic_store.repository.catalog import CheckpointCatalog
from ciuic_store.repository.chunks import ChunkStore
from ciuic_store.repository.layout import RunLayout
from ciuic_store.shards import ShardReader, ShardStream


class StoredObjects(NamedTuple):
    """The sizes in bytes of the objects of all checkpoints of a run."""

    steps: dict[str, int]
    """By key."""
    chunks: dict[str, int]
    """By name."""

    @property
    def size_bytes(self) -> int:
        return sum(self.steps.values()) + sum(self.chunks.values())


class CheckpointReader:
    """Reads committed checkpoints, whichever job has written them."""

    def __init__(
        self, store: Store, layout: RunLayout, chunks: ChunkStore, catalog: CheckpointCatalog, compatibility_key: str
    ) -> None:
        self._store = store
        self._layout = layout
        self._chunks = chunks
        self._catalog = catalog
        self._compatibility_key = compatibility_key

    def list_objects(self) -> StoredObjects:
        """List the shards and chunks once, for a caller that checks many checkpoints."""
        return StoredObjects(self._list_sizes(self._layout.get_key("steps", "")), self._chunks.list_chunks())

    def _list_sizes(self, prefix: str) -> dict[str, int]:
        return {entry.key: entry.size_bytes for entry in self._store.list(prefix)}

    def check_present(self, manifest: Manifest, objects: StoredObjects | None = None) -> None:
        """Check that the store has each shard and chunk of a manifest with the expected size.

        It verifies no content. `objects` must have been listed after the commit. Raises DamagedCheckpointError.
        """
        prefix = self._layout.get_key("steps", self._catalog.locate(manifest.checkpoint), "")
        listed = objects.steps if objects else self._list_sizes(prefix)
        for shard in manifest.shards:
            key = prefix + shard.object_name
            if key not in listed:
                if self._store.has_object(key, shard.size_bytes):
                    continue
                raise DamagedCheckpointError(f"rank-{shard.rank:05d} is missing")
            if listed[key] != shard.size_bytes:
                raise DamagedCheckpointError(
                    f"rank-{shard.rank:05d} has {listed[key]} bytes instead of {shard.size_bytes}"
                )
        if missing := next(self._chunks.find_missing_chunks(manifest.chunks, objects and objects.chunks), None):
            raise DamagedCheckpointError(f"its chunk {missing} is missing or too short")

    def read_shard(
        self, checkpoint: CheckpointId, rank: int, world_size: int, is_needed: Callable[[], bool] = lambda: True
    ) -> ShardStream:
        """Stream the shard for one of `world_size` ranks, resharding the checkpoint if it was written at another size.

        Raises DamagedCheckpointError or ObjectNotFoundError, either immediately or while the stream is read.
        """
        manifest = self._catalog.get_manifest(checkpoint)
        if mismatch := describe_key_difference(manifest.compatibility_key, self._compatibility_key):
            raise DamagedCheckpointError(f"it is incompatible with this job: {mismatch}")
        reader = self.open_reader(manifest, is_needed)
        if manifest.world_size == world_size:
            return reader.read_original(rank)
        return reader.read_resharded(rank, world_size)

    def open_reader(self, manifest: Manifest, is_needed: Callable[[], bool] = lambda: True) -> ShardReader:
        """Return a reader for the shards of a committed checkpoint. Raises ObjectNotFoundError."""
        name = self._catalog.locate(manifest.checkpoint)

        def get_shard_key(rank: int) -> str:
            return self._layout.get_key("steps", name, manifest.shards[rank].object_name)

        return ShardReader(self._store, manifest, get_shard_key, is_needed, chunk_key=self._chunks.get_chunk_key)

    def read_next_batches(self, checkpoint: CheckpointId, slot: int) -> tuple[BatchDigest, ...]:
        """Return the digests of a slot's batches after a checkpoint, or none if they are missing or unreadable."""
        with suppress(ObjectNotFoundError, msgspec.DecodeError):
            data, _ = self._store.get(
                self._layout.get_key("steps", self._catalog.locate(checkpoint), f"batch-{slot:05d}")
            )
            return msgspec.json.decode(data, type=tuple[BatchDigest, ...])
        return ()
