"""The checkpoints of one run in S3: owner, attempts, shards, manifests. Synchronous; used by `uploads`, `run_watch`
and `memory`, from their threads.

OWNER.json                       whose run it is; changed by compare-and-set
attempts/<n>.json                parent and restored checkpoint; written once, before the attempt's first manifest
steps/<step>.a<attempt>/rank-%05d         a shard
steps/<step>.a<attempt>/rank-%05d.json    its record: size and checksum, written after it
manifests/<step>.a<attempt>.json          makes the checkpoint exist; written once, when every record is there
"""

import io
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from functools import partial
from typing import TypeVar

import msgspec

from ciuic_api.training.compatibility import difference
from ciuic_api.wire.lineage import Attempt, CheckpointId, filter_by_lineage, trace_lineage
from ciuic_api.wire.messages import Owner, RetentionPolicy
from ciuic_trainer.storage.s3 import Exists, Listed, Missing, Refused, Store, Unreachable, patiently

from .manifest import Damaged, Manifest, ShardRecord, UnsupportedVersion, merged, read_manifest
from .retention import find_abandoned, find_expired, find_incomplete
from .shard_reader import Content, ShardReader

AT_ONCE = 8
"""Requests for small objects of which there is one per rank or attempt."""

Item = TypeVar("Item")
Result = TypeVar("Result")


class RunStore:
    def __init__(self, store: Store, prefix: str, *, world_size: int, contract: str) -> None:
        self._store = store
        self._prefix = prefix
        self._world_size = world_size
        self._contract = contract
        self._recorded: set[Attempt] = set()
        """Attempt records known to be written."""
        self._attempts: dict[str, tuple[str, Attempt]] = {}
        """By key, with the ETag: a record is written once, so it is read once."""

    @property
    def parts_taken(self) -> int:
        return self._store.parts_taken

    def _key(self, *parts: str) -> str:
        return "/".join((self._prefix, *parts))

    def _shard_key(self, checkpoint: CheckpointId, rank: int) -> str:
        return self._key("steps", str(checkpoint), f"rank-{rank:05d}")

    # --- whose run it is ------------------------------------------------------------------------------------------

    def probe(self, nonce: str) -> None:
        """Write, read, list, write on both conditions, delete: what checkpoints will need. Raises Refused or Unreachable."""
        key = self._key(f".probe-{nonce}")
        etag = self._store.put(key, b"probe", new=True)
        try:
            if self._store.get(key)[0] != b"probe":
                raise Refused(f"bucket {self._store.bucket} gives back something else than was written")
            if key not in [found.key for found in self._store.list(key)]:
                raise Refused(
                    f"bucket {self._store.bucket} does not list what is written below {self._prefix}; apply the job anew"
                    " with a checkpoint.path without empty parts, . and .."
                )
            self._must_refuse("If-None-Match", lambda: self._store.put(key, b"again", new=True))
            self._store.put(key, b"changed", etag=etag)
            self._must_refuse("If-Match", lambda: self._store.put(key, b"again", etag=etag))
        finally:
            self._store.delete(key)

    def _must_refuse(self, condition: str, write: Callable[[], object]) -> None:
        try:
            write()
        except Exists:
            return
        raise Refused(f"bucket {self._store.bucket} ignores {condition}, so two attempts could overwrite each other")

    def owner(self) -> tuple[Owner | None, str]:
        try:
            data, etag = self._store.get(self._key("OWNER.json"))
        except Missing:
            return None, ""
        try:
            return msgspec.json.decode(data, type=Owner), etag
        except msgspec.DecodeError as error:
            raise Refused(f"{self._key('OWNER.json')} can not be read ({error}): correct or delete it") from error

    def claim(self, mine: Owner, take_over: str) -> Owner | None:
        """Write OWNER.json for this attempt. Returns who stands in the way: another job, or a later attempt; else None."""
        known, etag = self.owner()
        if known == mine:
            return None
        if known is not None:
            stranger = known.uid != mine.uid
            if (stranger and known.uid != take_over) or (not stranger and known.attempt > mine.attempt):
                return known
        data = msgspec.json.encode(mine)
        try:
            if known is None:
                self._store.put(self._key("OWNER.json"), data, new=True)
            else:
                self._store.put(self._key("OWNER.json"), data, etag=etag)
        except Exists:
            other, _ = self.owner()
            if other == known:  # S3 says 409 also where two writes met and neither counts
                raise Unreachable(f"{self._key('OWNER.json')} could not be written: try again") from None
            return other if other != mine else None
        return None

    # --- what there is --------------------------------------------------------------------------------------------

    def attempts(self) -> list[Attempt]:
        """All records, by number."""
        listed = [
            entry
            for entry in self._store.list(self._key("attempts/"))
            if _name(entry.key).removesuffix(".json").isdecimal()
        ]
        fresh = [entry for entry in listed if self._attempts.get(entry.key, ("",))[0] != entry.etag]
        for entry, link in zip(fresh, self._each(lambda found: self._attempt(found.key), fresh), strict=True):
            self._attempts[entry.key] = (entry.etag, link)
        return sorted((self._attempts[entry.key][1] for entry in listed), key=lambda attempt: attempt.attempt)

    def _attempt(self, key: str) -> Attempt:
        data, _ = self._store.get(key)
        try:
            return msgspec.json.decode(data, type=Attempt)
        except msgspec.DecodeError as error:
            raise Refused(
                f"{key} can not be read ({error}): bring it back, or choose another checkpoint.run"
            ) from error

    def checkpoints(self) -> list[CheckpointId]:
        """Those that have a manifest."""
        names = [_name(entry.key).removesuffix(".json") for entry in self._store.list(self._key("manifests/"))]
        return [checkpoint for name in names if (checkpoint := CheckpointId.parse(name)) is not None]

    def manifest(self, checkpoint: CheckpointId) -> Manifest:
        """Read the manifest of a checkpoint. Raises Damaged, Missing, or Refused if its version is unsupported."""
        data, _ = self._store.get(self._key("manifests", f"{checkpoint}.json"))
        try:
            return read_manifest(data, checkpoint)
        except UnsupportedVersion as error:
            raise Refused(str(error)) from error

    def check_present(self, manifest: Manifest) -> None:
        """Raises Damaged when a shard is not there with its size: as far as a listing can tell."""
        listed = {
            entry.key: entry.size_bytes for entry in self._store.list(self._key("steps", f"{manifest.checkpoint}/"))
        }
        for shard in manifest.shards:
            key = self._shard_key(manifest.checkpoint, shard.rank)
            if key not in listed:
                raise Damaged(f"rank-{shard.rank:05d} is missing")
            if listed[key] != shard.size_bytes:
                raise Damaged(f"rank-{shard.rank:05d} has {listed[key]} bytes instead of {shard.size_bytes}")

    # --- writing --------------------------------------------------------------------------------------------------

    def put_shard(self, record: ShardRecord, body: io.IOBase) -> None:
        """The shard, then its record. Writing it again is harmless: the identity is in the key."""
        key = self._shard_key(record.checkpoint, record.rank)
        try:
            self._store.upload(key, body)
        except Unreachable:  # perhaps it is there, and only the answer was lost
            if (key, record.size_bytes) not in [(found.key, found.size_bytes) for found in self._store.list(key)]:
                raise
        patiently(partial(self._store.put, f"{key}.json", msgspec.json.encode(record)))

    def put_evidence(self, name: str, data: bytes) -> str:
        """Its address. What was seen of one failure in one pod; beside the checkpoints, and kept as long as they.

        Tried more than once: after a hang all pods come together, and nobody sees that moment again."""
        key = self._key("evidence", name)
        self._store.upload(key, io.BytesIO(data))
        return f"s3://{self._store.bucket}/{key}"

    def put_profile(self, name: str, file: io.IOBase) -> str:
        """Its address, likewise."""
        key = self._key("evidence", "profiles", name)
        self._store.upload(key, file)
        return f"s3://{self._store.bucket}/{key}"

    def record(self, attempt: int, lineage: Sequence[Attempt]) -> None:
        """It, and those that led to it."""
        for link in trace_lineage(attempt, lineage):
            try:
                self.put_attempt(link)
            except Exists:  # the operator joins links of an old ancestor where there are too many
                if link.attempt == attempt:
                    raise

    def put_attempt(self, attempt: Attempt) -> None:
        """Written once. Raises Exists when another process wrote something else under this number."""
        if attempt in self._recorded:
            return
        key = self._key("attempts", f"{attempt.attempt}.json")
        try:
            self._store.put(key, msgspec.json.encode(attempt), new=True)
        except Exists:
            if self._attempt(key) != attempt:
                raise
        self._recorded.add(attempt)

    def commit(self, checkpoint: CheckpointId, lineage: Sequence[Attempt]) -> list[int]:
        """Write the manifest when every shard's record is there. Returns the ranks that are missing; none: it is done.

        `lineage` is written down with it: an attempt that committed nothing is a link without which nobody could
        tell later that the checkpoints of its ancestors count.
        """
        names = {_name(entry.key) for entry in self._store.list(self._key("steps", f"{checkpoint}/"))}
        missing = [rank for rank in range(self._world_size) if f"rank-{rank:05d}.json" not in names]
        if missing:
            return missing
        records = self._each(lambda rank: self._record(checkpoint, rank), range(self._world_size))
        self.record(checkpoint.attempt, lineage)
        manifest = Manifest(
            checkpoint=checkpoint, world_size=self._world_size, contract=self._contract, shards=tuple(records)
        )
        key = self._key("manifests", f"{checkpoint}.json")
        try:
            self._store.put(key, msgspec.json.encode(manifest), new=True)
        except Exists:
            if self.manifest(checkpoint) != manifest:
                raise
        return []

    def _record(self, checkpoint: CheckpointId, rank: int) -> ShardRecord:
        key = f"{self._shard_key(checkpoint, rank)}.json"
        try:
            record = msgspec.json.decode(self._store.get(key)[0], type=ShardRecord)
        except msgspec.DecodeError as error:
            raise Damaged(f"{key} can not be read: {error}") from error
        if (record.checkpoint, record.rank, record.world_size) != (checkpoint, rank, self._world_size):
            raise Damaged(f"{key} describes another shard")
        return record

    # --- deleting: the manifest first, then the shards ------------------------------------------------------------

    def retain(
        self, tip: int, lineage: Sequence[Attempt], keep: RetentionPolicy, may_delete: Callable[[], bool]
    ) -> Iterator[CheckpointId]:
        """Delete what is on the lineage and need not be kept, and what such a deletion left that was interrupted: one, and what
        it was, each time that the next is asked for."""
        attempts, manifests = merged(self.attempts(), lineage), self.checkpoints()
        left = find_incomplete(self._with_shards(), manifests, tip, attempts, keep)
        best = self._best(filter_by_lineage(manifests, tip, attempts))
        for checkpoint in [*left, *find_expired(manifests, tip, attempts, keep, best)]:
            if self._delete(checkpoint, may_delete):
                yield checkpoint

    def _best(self, newest_first: Sequence[CheckpointId]) -> CheckpointId | None:
        """As the newest one knows it. Where that one never became whole, the best before it."""
        for checkpoint in newest_first:
            best = self.manifest(checkpoint).shards[0].best
            if best is None or best in newest_first:
                return best
        return None

    def sweep(
        self, tip: int, lineage: Sequence[Attempt], before: datetime, may_delete: Callable[[], bool]
    ) -> Iterator[CheckpointId]:
        """Likewise delete what former attempts left on dead branches, where all of it was written `before`: one that was cut off
        may be writing still. Likewise uploads that were broken off."""
        attempts, found = merged(self.attempts(), lineage), {*self._with_shards(), *self.checkpoints()}
        for upload in self._store.unfinished(self._key("steps/")):
            checkpoint = CheckpointId.parse(upload.key.split("/")[-2])
            if upload.begun < before and checkpoint is not None and checkpoint.attempt < tip and may_delete():
                self._store.abort(upload)
        for checkpoint in find_abandoned(found, tip, attempts):
            is_old = all(entry.modified < before for entry in self._objects(checkpoint))
            if is_old and self._delete(checkpoint, may_delete):
                yield checkpoint

    def highest_attempt(self) -> int:
        """Of those that have uploaded anything, whether or not it was committed."""
        return max((checkpoint.attempt for checkpoint in self._with_shards()), default=0)

    def _with_shards(self) -> list[CheckpointId]:
        found = [CheckpointId.parse(name) for name in self._store.folders(self._key("steps/"))]
        return [checkpoint for checkpoint in found if checkpoint is not None]

    def _objects(self, checkpoint: CheckpointId) -> list[Listed]:
        manifest = self._store.list(self._key("manifests", f"{checkpoint}.json"))
        return [*manifest, *self._store.list(self._key("steps", f"{checkpoint}/"))]

    def _delete(self, checkpoint: CheckpointId, may_delete: Callable[[], bool]) -> bool:
        """False where leave was not given, or ended."""
        if not may_delete():
            return False
        self._store.delete(self._key("manifests", f"{checkpoint}.json"))
        keys = [entry.key for entry in self._store.list(self._key("steps", f"{checkpoint}/"))]
        if not may_delete():
            return False
        self._each(self._store.delete, keys)
        return True

    # --- reading back ---------------------------------------------------------------------------------------------

    def read_shard(self, checkpoint: CheckpointId, rank: int, wanted: Callable[[], bool] = lambda: True) -> Content:
        """The shard for a rank of this job, whatever the world size that wrote the checkpoint.

        Raises Damaged or Missing, at once or while the content is read.
        """
        manifest = self.manifest(checkpoint)
        if differs := difference(manifest.contract, self._contract):
            raise Damaged(f"it does not fit this job: {differs}")
        reader = self.reader(manifest, wanted)
        return (
            reader.same(rank) if manifest.world_size == self._world_size else reader.resharded(rank, self._world_size)
        )

    def reader(self, manifest: Manifest, wanted: Callable[[], bool] = lambda: True) -> ShardReader:
        return ShardReader(self._store, manifest, lambda rank: self._shard_key(manifest.checkpoint, rank), wanted)

    def _each(self, call: Callable[[Item], Result], items: Sequence[Item]) -> list[Result]:
        if len(items) < 2:
            return [call(item) for item in items]
        with ThreadPoolExecutor(max_workers=AT_ONCE, thread_name_prefix="objects") as pool:
            coming = [pool.submit(patiently, partial(call, item)) for item in items]
            try:
                return [one.result() for one in coming]
            finally:
                for one in coming:
                    one.cancel()


def _name(key: str) -> str:
    return key.rsplit("/", 1)[1]
