"""Commits, reads and deletes the checkpoints of one run in S3. All calls block. The run's prefix contains:

OWNER.json                                the job that owns the run; updated by compare-and-swap
attempts/<n>.json                         the attempt's parent and restored checkpoint; written once, before its first manifest
steps/<step>.a<attempt>/rank-%05d         a shard
steps/<step>.a<attempt>/rank-%05d.json    the shard's size and checksums; written after the shard
manifests/<step>.a<attempt>.json          commits the checkpoint; written once, after all shard records
directories/<attempt>.json                the checkpoints that slot 0 has found in a script's checkpoint directory
outputs/                                  the other files in that directory when the script finished
"""

import io
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from functools import partial
from typing import TypeVar

import msgspec

from ciuic_api.training.compatibility import describe_key_difference
from ciuic_api.wire.lineage import Attempt, CheckpointId, filter_by_lineage, trace_lineage
from ciuic_api.wire.messages import Owner, RetentionPolicy
from ciuic_trainer.storage.base import (
    ObjectInfo,
    ObjectNotFoundError,
    Store,
    StoreRejectedError,
    StoreUnreachableError,
    WriteConflictError,
    call_with_retries,
)
from ciuic_trainer.storage.memory_reader import as_range_reader

from .checksums import ChecksumReader
from .manifest import DamagedCheckpointError, Manifest, ShardRecord, UnsupportedVersion, merge_attempts, read_manifest
from .retention import find_abandoned, find_expired, find_incomplete
from .shard_reader import ShardReader, ShardStream

MAX_CONCURRENCY = 8
"""At most this many requests for per-rank or per-attempt objects run concurrently."""

Item = TypeVar("Item")
Result = TypeVar("Result")


class CheckpointRepository:
    def __init__(self, store: Store, prefix: str, *, world_size: int, compatibility_key: str) -> None:
        self._store = store
        self._prefix = prefix
        self._world_size = world_size
        self._compatibility_key = compatibility_key
        self._recorded: set[Attempt] = set()
        """These attempt records are known to exist in S3."""
        self._attempts: dict[str, tuple[str, Attempt]] = {}
        """Caches the ETag and content of each attempt record by object key, since the records never change."""

    @property
    def parts_uploaded(self) -> int:
        return self._store.parts_uploaded

    def _key(self, *parts: str) -> str:
        return "/".join((self._prefix, *parts))

    def _shard_key(self, checkpoint: CheckpointId, rank: int) -> str:
        return self._key("steps", str(checkpoint), f"rank-{rank:05d}")

    # --- Ownership ---

    def probe(self, nonce: str) -> None:
        """Check that the bucket supports reads, listings, conditional writes and deletes.

        Raises StoreRejectedError or StoreUnreachableError.
        """
        key = self._key(f".probe-{nonce}")
        etag = self._store.put(key, b"probe", new=True)
        try:
            if self._store.get(key)[0] != b"probe":
                raise StoreRejectedError(f"{self._store.location} returned different data than was written to it")
            if key not in [entry.key for entry in self._store.list(key)]:
                raise StoreRejectedError(
                    f"{self._store.location} does not list objects written under {self._prefix}; recreate the job"
                    " with a checkpoint.path that has no empty, '.' or '..' segments"
                )
            self._require_conflict("If-None-Match", lambda: self._store.put(key, b"again", new=True))
            self._store.put(key, b"changed", etag=etag)
            self._require_conflict("If-Match", lambda: self._store.put(key, b"again", etag=etag))
        finally:
            self._store.delete(key)

    def _require_conflict(self, condition: str, write: Callable[[], object]) -> None:
        try:
            write()
        except WriteConflictError:
            return
        raise StoreRejectedError(
            f"{self._store.location} ignores {condition}, so two attempts could overwrite each other"
        )

    def read_owner(self) -> tuple[Owner | None, str]:
        try:
            data, etag = self._store.get(self._key("OWNER.json"))
        except ObjectNotFoundError:
            return None, ""
        try:
            return msgspec.json.decode(data, type=Owner), etag
        except msgspec.DecodeError as error:
            raise StoreRejectedError(
                f"{self._key('OWNER.json')} cannot be read ({error}): correct or delete it"
            ) from error

    def claim(self, claimant: Owner, take_over: str) -> Owner | None:
        """Claim the run by writing OWNER.json. Returns None on success, or the other job or later attempt that owns it."""
        current, etag = self.read_owner()
        if current == claimant:
            return None
        if current is not None:
            is_other_job = current.uid != claimant.uid
            if (is_other_job and current.uid != take_over) or (not is_other_job and current.attempt > claimant.attempt):
                return current
        data = msgspec.json.encode(claimant)
        try:
            if current is None:
                self._store.put(self._key("OWNER.json"), data, new=True)
            else:
                self._store.put(self._key("OWNER.json"), data, etag=etag)
        except WriteConflictError:
            other, _ = self.read_owner()
            if other == current:  # S3 also returns 409 if two writes conflict and neither succeeds.
                raise StoreUnreachableError(f"{self._key('OWNER.json')} could not be written: try again") from None
            return other if other != claimant else None
        return None

    # --- Listing ---

    def list_attempts(self) -> list[Attempt]:
        """Return all attempt records of the run, sorted by attempt number."""
        listed = [
            entry
            for entry in self._store.list(self._key("attempts/"))
            if _basename(entry.key).removesuffix(".json").isdecimal()
        ]
        fresh = [entry for entry in listed if self._attempts.get(entry.key, ("",))[0] != entry.etag]
        for entry, link in zip(
            fresh, self._map_concurrently(lambda info: self._read_attempt(info.key), fresh), strict=True
        ):
            self._attempts[entry.key] = (entry.etag, link)
        return sorted((self._attempts[entry.key][1] for entry in listed), key=lambda attempt: attempt.attempt)

    def _read_attempt(self, key: str) -> Attempt:
        data, _ = self._store.get(key)
        try:
            return msgspec.json.decode(data, type=Attempt)
        except msgspec.DecodeError as error:
            raise StoreRejectedError(
                f"{key} cannot be read ({error}): restore the object, or choose another checkpoint.run"
            ) from error

    def list_checkpoints(self) -> list[CheckpointId]:
        """List the committed checkpoints, which are those that have a manifest."""
        names = [_basename(entry.key).removesuffix(".json") for entry in self._store.list(self._key("manifests/"))]
        return [checkpoint for name in names if (checkpoint := CheckpointId.parse(name)) is not None]

    def get_manifest(self, checkpoint: CheckpointId) -> Manifest:
        """Read the manifest of a checkpoint.

        Raises DamagedCheckpointError, ObjectNotFoundError, or StoreRejectedError if its version is unsupported.
        """
        data, _ = self._store.get(self._key("manifests", f"{checkpoint}.json"))
        try:
            return read_manifest(data, checkpoint)
        except UnsupportedVersion as error:
            raise StoreRejectedError(str(error)) from error

    def check_present(self, manifest: Manifest) -> None:
        """Raise DamagedCheckpointError if the S3 listing shows that a shard of the manifest is missing or has the wrong size."""
        listed = {
            entry.key: entry.size_bytes for entry in self._store.list(self._key("steps", f"{manifest.checkpoint}/"))
        }
        for shard in manifest.shards:
            key = self._shard_key(manifest.checkpoint, shard.rank)
            if key not in listed:
                raise DamagedCheckpointError(f"rank-{shard.rank:05d} is missing")
            if listed[key] != shard.size_bytes:
                raise DamagedCheckpointError(
                    f"rank-{shard.rank:05d} has {listed[key]} bytes instead of {shard.size_bytes}"
                )

    # --- Writing ---

    def put_shard(self, record: ShardRecord, body: io.IOBase) -> None:
        """Upload a shard and then its record. This is idempotent, because the key identifies the checkpoint and rank."""
        key = self._shard_key(record.checkpoint, record.rank)
        reader = ChecksumReader(as_range_reader(body))
        try:
            self._store.upload(key, reader)
        except StoreUnreachableError:  # The upload may have succeeded even though its response was lost.
            if (key, record.size_bytes) not in [(entry.key, entry.size_bytes) for entry in self._store.list(key)]:
                raise
        record = msgspec.structs.replace(record, crc32s=reader.finish())
        call_with_retries(partial(self._store.put, f"{key}.json", msgspec.json.encode(record)))

    def put_diagnostics(self, name: str, data: bytes) -> str:
        """Upload one pod's diagnostics of a failure to the run's prefix and return their S3 URI.

        The upload is retried, because all pods upload together after a hang and the data cannot be collected again.
        """
        key = self._key("diagnostics", name)
        self._store.upload(key, io.BytesIO(data))
        return self._store.get_uri(key)

    def put_profile(self, name: str, file: io.IOBase) -> str:
        """Upload a profiler trace to the run's prefix and return its S3 URI."""
        key = self._key("diagnostics", "profiles", name)
        self._store.upload(key, file)
        return self._store.get_uri(key)

    def put_output(self, name: str, file: io.IOBase) -> str:
        """Upload a final output of a custom script and return its S3 URI."""
        key = self._key("outputs", name)
        self._store.upload(key, file)
        return self._store.get_uri(key)

    def put_announcement(self, attempt: int, data: bytes) -> None:
        self._store.put(self._key("directories", f"{attempt}.json"), data)

    def get_announcement(self, attempt: int) -> bytes:
        return self._store.get(self._key("directories", f"{attempt}.json"))[0]

    def record_lineage(self, attempt: int, lineage: Sequence[Attempt]) -> None:
        """Write the records of an attempt and all its ancestors to S3."""
        for link in trace_lineage(attempt, lineage):
            try:
                self.put_attempt(link)
            except WriteConflictError:  # The operator compacts long lineages, so an ancestor's record may differ.
                if link.attempt == attempt:
                    raise

    def put_attempt(self, attempt: Attempt) -> None:
        """Write an attempt's record once. Raises WriteConflictError if a different record has the same attempt number."""
        if attempt in self._recorded:
            return
        key = self._key("attempts", f"{attempt.attempt}.json")
        try:
            self._store.put(key, msgspec.json.encode(attempt), new=True)
        except WriteConflictError:
            if self._read_attempt(key) != attempt:
                raise
        self._recorded.add(attempt)

    def commit(self, checkpoint: CheckpointId, lineage: Sequence[Attempt]) -> list[int]:
        """Commit a checkpoint by writing its manifest. If any shards are missing, returns their ranks and writes nothing.

        The attempts in `lineage` are recorded too. Even an attempt without checkpoints is needed to link later attempts to
        the checkpoints of its ancestors.
        """
        names = {_basename(entry.key) for entry in self._store.list(self._key("steps", f"{checkpoint}/"))}
        missing = [rank for rank in range(self._world_size) if f"rank-{rank:05d}.json" not in names]
        if missing:
            return missing
        records = self._map_concurrently(
            lambda rank: self._read_shard_record(checkpoint, rank), range(self._world_size)
        )
        self.record_lineage(checkpoint.attempt, lineage)
        manifest = Manifest(
            checkpoint=checkpoint,
            world_size=self._world_size,
            compatibility_key=self._compatibility_key,
            shards=tuple(records),
        )
        key = self._key("manifests", f"{checkpoint}.json")
        try:
            self._store.put(key, msgspec.json.encode(manifest), new=True)
        except WriteConflictError:
            if self.get_manifest(checkpoint) != manifest:
                raise
        return []

    def _read_shard_record(self, checkpoint: CheckpointId, rank: int) -> ShardRecord:
        key = f"{self._shard_key(checkpoint, rank)}.json"
        try:
            record = msgspec.json.decode(self._store.get(key)[0], type=ShardRecord)
        except msgspec.DecodeError as error:
            raise DamagedCheckpointError(f"{key} cannot be read: {error}") from error
        if (record.checkpoint, record.rank, record.world_size) != (checkpoint, rank, self._world_size):
            raise DamagedCheckpointError(f"{key} describes another shard")
        return record

    # --- Deleting: first the manifest, then the shards ---

    def delete_expired(
        self, tip: int, lineage: Sequence[Attempt], keep: RetentionPolicy, may_delete: Callable[[], bool]
    ) -> Iterator[CheckpointId]:
        """Delete expired and incomplete checkpoints on the lineage. Each iteration deletes one and yields its ID."""
        attempts, manifests = merge_attempts(self.list_attempts(), lineage), self.list_checkpoints()
        incomplete = find_incomplete(self._list_uploaded(), manifests, tip, attempts, keep)
        best = self._find_best(filter_by_lineage(manifests, tip, attempts))
        for checkpoint in [*incomplete, *find_expired(manifests, tip, attempts, keep, best)]:
            if self._delete(checkpoint, may_delete):
                yield checkpoint

    def _find_best(self, newest_first: Sequence[CheckpointId]) -> CheckpointId | None:
        """Return the committed checkpoint with the lowest validation loss, according to the newest manifests."""
        for checkpoint in newest_first:
            best = self.get_manifest(checkpoint).shards[0].best
            if best is None or best in newest_first:
                return best
        return None

    def delete_abandoned(
        self, tip: int, lineage: Sequence[Attempt], before: datetime, may_delete: Callable[[], bool]
    ) -> Iterator[CheckpointId]:
        """Abort stale multipart uploads, then delete and yield the checkpoints of abandoned branches one at a time.

        Only data written earlier than `before` is removed, because a disconnected attempt may still be uploading.
        """
        attempts, checkpoints = (
            merge_attempts(self.list_attempts(), lineage),
            {*self._list_uploaded(), *self.list_checkpoints()},
        )
        for upload in self._store.list_incomplete_uploads(self._key("steps/")):
            checkpoint = CheckpointId.parse(upload.key.split("/")[-2])
            if upload.initiated < before and checkpoint is not None and checkpoint.attempt < tip and may_delete():
                self._store.abort(upload)
        for checkpoint in find_abandoned(checkpoints, tip, attempts):
            is_old = all(entry.modified < before for entry in self._list_objects(checkpoint))
            if is_old and self._delete(checkpoint, may_delete):
                yield checkpoint

    def highest_attempt(self) -> int:
        """Return the highest attempt number that has uploaded a shard, committed or not, or 0 if none has."""
        return max((checkpoint.attempt for checkpoint in self._list_uploaded()), default=0)

    def _list_uploaded(self) -> list[CheckpointId]:
        parsed = [CheckpointId.parse(name) for name in self._store.list_directories(self._key("steps/"))]
        return [checkpoint for checkpoint in parsed if checkpoint is not None]

    def _list_objects(self, checkpoint: CheckpointId) -> list[ObjectInfo]:
        manifest = self._store.list(self._key("manifests", f"{checkpoint}.json"))
        return [*manifest, *self._store.list(self._key("steps", f"{checkpoint}/"))]

    def _delete(self, checkpoint: CheckpointId, may_delete: Callable[[], bool]) -> bool:
        """Delete a checkpoint from S3. Returns False if permission to delete is denied or revoked."""
        if not may_delete():
            return False
        self._store.delete(self._key("manifests", f"{checkpoint}.json"))
        keys = [entry.key for entry in self._store.list(self._key("steps", f"{checkpoint}/"))]
        if not may_delete():
            return False
        self._map_concurrently(self._store.delete, keys)
        return True

    # --- Reading ---

    def read_shard(
        self, checkpoint: CheckpointId, rank: int, is_needed: Callable[[], bool] = lambda: True
    ) -> ShardStream:
        """Stream the shard for a rank of this job, resharding the checkpoint if it was written at another world size.

        Raises DamagedCheckpointError or ObjectNotFoundError, either immediately or while the stream is read.
        """
        manifest = self.get_manifest(checkpoint)
        if mismatch := describe_key_difference(manifest.compatibility_key, self._compatibility_key):
            raise DamagedCheckpointError(f"it is incompatible with this job: {mismatch}")
        reader = self.open_reader(manifest, is_needed)
        if manifest.world_size == self._world_size:
            return reader.read_original(rank)
        return reader.read_resharded(rank, self._world_size)

    def open_reader(self, manifest: Manifest, is_needed: Callable[[], bool] = lambda: True) -> ShardReader:
        return ShardReader(self._store, manifest, lambda rank: self._shard_key(manifest.checkpoint, rank), is_needed)

    def _map_concurrently(self, call: Callable[[Item], Result], items: Sequence[Item]) -> list[Result]:
        if len(items) < 2:
            return [call(item) for item in items]
        with ThreadPoolExecutor(max_workers=MAX_CONCURRENCY, thread_name_prefix="objects") as pool:
            futures = [pool.submit(call_with_retries, partial(call, item)) for item in items]
            try:
                return [future.result() for future in futures]
            finally:
                for future in futures:
                    future.cancel()


def _basename(key: str) -> str:
    return key.rsplit("/", 1)[1]
