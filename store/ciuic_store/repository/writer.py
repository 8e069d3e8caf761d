"""Uploads and commits checkpoints: first each shard, then its record, then the attempt records, and last the manifest.

Every pod calls `put_shard` for its shards, without waiting for the others. One pod calls `commit` until all shard
records exist, and then writes the manifest.

The key of a shard always gets the same content, so every write can be repeated after a lost response. A pod, the holder
of its replica and its successor may all upload the same files, each into its own chunks. The key of an index therefore
contains its checksum. Only the record is overwritten, and a manifest has its own copy of that.
"""

from collections.abc import Sequence
from functools import partial
from itertools import dropwhile

import msgspec

from ciuic.ipc.checkpoint_directory import BatchDigest
from ciuic.protocol.records import CheckpointId
from ciuic_api.wire.lineage import Attempt
from ciuic_store.backends.base import (
    ObjectNotFoundError,
    Store,
    StoreRejectedError,
    StoreUnreachableError,
    WriteConflictError,
    call_with_retries,
)
from ciuic_store.backends.transfers import RangeReader
from ciuic_store.manifest import BLOCK_BYTES, DamagedCheckpointError, Manifest, ShardRecord
from ciuic_store.repository.attempts import AttemptLog
from ciuic_store.repository.catalog import CheckpointCatalog
from ciuic_store.repository.chunks import ChunkStore
from ciuic_store.repository.layout import RunLayout, get_basename
from ciuic_store.repository.requests import put_once, request_each
from ciuic_store.shards import ChecksumReader


class CheckpointWriter:
    """Writes checkpoints under the UID of one job."""

    def __init__(
        self,
        store: Store,
        layout: RunLayout,
        chunks: ChunkStore,
        catalog: CheckpointCatalog,
        attempts: AttemptLog,
        compatibility_key: str,
    ) -> None:
        self._store = store
        self._layout = layout
        self._chunks = chunks
        self._catalog = catalog
        self._attempts = attempts
        self._compatibility_key = compatibility_key

    def put_shard(self, record: ShardRecord, body: RangeReader) -> None:
        """Upload a shard and then its record.

        Any pod may repeat this, even after the commit. The record of an index must already have its checksums. After
        an outage, this continues the interrupted upload.
        """
        if self._catalog.is_inherited(record.checkpoint):
            return
        if record.token:
            record = msgspec.structs.replace(record, variant=record.crc32)
        name = self._layout.get_name(record.checkpoint)
        key = self._layout.get_key("steps", name, record.object_name)
        reader = ChecksumReader(body)
        try:
            self._store.upload(key, reader, f"rank {record.rank}")
        except StoreUnreachableError:  # The upload may have succeeded even though its response was lost.
            if (key, record.size_bytes) not in [(entry.key, entry.size_bytes) for entry in self._store.list(key)]:
                raise
        record = msgspec.structs.replace(record, block_size_bytes=BLOCK_BYTES, crc32s=reader.finish())
        call_with_retries(
            partial(self._store.put, self._layout.get_record_key(name, record.rank), msgspec.json.encode(record))
        )

    def put_next_batches(self, checkpoint: CheckpointId, slot: int, batches: Sequence[BatchDigest]) -> None:
        """Store the digests of the batches that a slot has read after a checkpoint."""
        self._store.put(
            self._layout.get_key("steps", self._layout.get_name(checkpoint), f"batch-{slot:05d}"),
            msgspec.json.encode(batches),
        )

    def commit(self, checkpoint: CheckpointId, lineage: Sequence[Attempt], world_size: int) -> list[int]:
        """Write the manifest of a checkpoint with `world_size` shards. If any are missing, returns their ranks instead.

        The attempts in `lineage` are recorded too. Even an attempt without checkpoints is needed to link later attempts
        to the checkpoints of its ancestors.
        """
        if self._catalog.is_inherited(checkpoint):
            return []
        directory = self._layout.get_name(checkpoint)
        names = {get_basename(entry.key) for entry in self._store.list(self._layout.get_key("steps", directory, ""))}
        unlisted = [rank for rank in range(world_size) if f"rank-{rank:05d}.json" not in names]
        # One record that is really missing prevents the commit, so the later ones need no request.
        missing = list(
            dropwhile(lambda rank: self._store.has_object(self._layout.get_record_key(directory, rank)), unlisted)
        )
        has_first_shard = any(name.startswith("rank-00000") for name in names)
        if missing == [0] and has_first_shard and checkpoint in self._catalog.list_committed():
            return []  # A deletion has removed the first record and was then called off.
        if missing:
            return missing
        read_record = partial(self._read_shard_record, checkpoint, world_size=world_size)
        records = request_each(read_record, range(world_size))
        manifest = Manifest(
            checkpoint=checkpoint,
            world_size=world_size,
            compatibility_key=self._compatibility_key,
            shards=tuple(records),
        )
        if len({record.token for record in records}) > 1:
            raise WriteConflictError("the pods have uploaded parts of different saves")
        if chunk := self._chunks.find_missing_chunk(manifest.chunks):
            raise WriteConflictError(f"its chunk {chunk} has been deleted")
        self._attempts.record_lineage(checkpoint.attempt, lineage)
        try:
            put_once(self._store, self._layout.get_manifest_key(self._layout.get_name(checkpoint)), manifest)
        except WriteConflictError:
            if not self._has_committed_save(manifest):
                raise
        return []

    def _has_committed_save(self, manifest: Manifest) -> bool:
        """Return whether another upload of the same files has been committed."""
        try:
            return self._catalog.get_manifest(manifest.checkpoint).has_same_save(manifest)
        except (DamagedCheckpointError, ObjectNotFoundError, StoreRejectedError):
            return False

    def _read_shard_record(self, checkpoint: CheckpointId, rank: int, world_size: int) -> ShardRecord:
        key = self._layout.get_record_key(self._layout.get_name(checkpoint), rank)
        try:
            record = msgspec.json.decode(self._store.get(key)[0], type=ShardRecord)
        except msgspec.DecodeError as error:
            raise DamagedCheckpointError(f"{key} cannot be read: {error}") from error
        if (record.checkpoint, record.rank, record.world_size) != (checkpoint, rank, world_size):
            raise DamagedCheckpointError(f"{key} describes another shard")
        return record
