"""Commits, reads and deletes the checkpoints of one run in a store. All calls block. The run's prefix contains:

claims/                                       the jobs that have owned the run
starts/<attempt>                              a new run began here, and lower attempts belong to earlier runs
pins/                                         the checkpoints that users, forks, exports and jobs protect
code/                                         the code snapshots of jobs with `spec.code`, and their package versions
fingerprint.json                              the settings of the built-in trainer's last start; it is overwritten
attempts/<attempt>.<uid>.json                 its parent and restored checkpoint; written before its first manifest
steps/<step>.a<attempt>.<uid>/rank-%05d       a shard of the built-in trainer
steps/<step>.a<attempt>.<uid>/rank-%05d-<crc> a shard of a script, which is the index of a pod's files
steps/<step>.a<attempt>.<uid>/rank-%05d.json  the shard's size and checksums; written after the shard
steps/<step>.a<attempt>.<uid>/batch-%05d      the digests of a pod's next batches; optional, and written later
manifests/<step>.a<attempt>.<uid>.json        commits the checkpoint; written after all shard records
chunks/<slot>/<step>.a<attempt>.<uid>.<id>    contents of files; written before the first index that refers to them
mirror/<attempt>.<uid>/<slot>.json            the index of a pod's files since the last checkpoint; it is overwritten
mirror/<attempt>.<uid>/<slot>.final.json      the same, after the last process of the attempt had ended
results/                                      the last successful script's files, as plain objects; see `results.py`
export/                                       the built-in trainer's model, unless `training.export.path` is set
diagnostics/a<attempt>/                       what the pods collected about a stall or a failure
logs/                                         the files of experiment trackers
archive/                                      each job's summary, log and curves; see `run_archive.py`

Lifecycle of a checkpoint. Every pod calls `put_shard` for its shards, without waiting for the others. One pod calls
`commit` until all shard records exist, and then writes the manifest. Retention later deletes the manifest and then the
shards.

A store offers no transactions or locks, only objects that appear atomically, and any writer can die between two
requests. The order of the requests therefore carries all guarantees:

- A checkpoint exists if and only if its manifest does. The manifest is written last and deleted first, so an
  interruption leaves only shards that no reader uses and that retention collects.
- Whoever finds a manifest can also trace its lineage, because the attempt records are written before it.
- The key of a shard or chunk always gets the same content, so every write can be repeated after a lost response.
- A pod, the holder of its replica and its successor may all upload the same files, each into its own chunks. The key
  of an index therefore contains its checksum. Only the record is overwritten, and a manifest has its own copy of that.
- No job can overwrite another's data, because `<uid>` is the UID of the writer. Objects
  are neither read nor deleted if the claims assign their attempt number to another job than their writer. This is what
  keeps a run safe in stores without conditional writes, where two jobs can briefly believe that they own it.
- A deletion asks for permission before each step, because the attempt may have been superseded since it began.
- A deletion first removes the record of shard 0, which the manifest has made redundant, and then reads the pins. A pin
  is first written, and then that record is read. At least one of the two sees the other, so a checkpoint is never
  deleted after `pin` has returned. The deletion writes nothing, so this also works in a full store.
"""

import dataclasses
import io
import re
import uuid
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import NamedTuple, TypeVar

import msgspec

from ciuic.ipc.checkpoint_directory import BatchDigest
from ciuic.protocol.records import CheckpointId
from ciuic_api.training.compatibility import describe_key_difference
from ciuic_api.wire.agent_config import get_code_key
from ciuic_api.wire.fingerprint import Fingerprint
from ciuic_api.wire.lineage import Attempt, trace_lineage
from ciuic_api.wire.messages import Owner, StoredCheckpoints
from ciuic_store.backends.base import (
    PART_BYTES,
    ObjectInfo,
    ObjectNotFoundError,
    Store,
    StoreRejectedError,
    StoreUnreachableError,
    WriteConflictError,
    call_with_retries,
)
from ciuic_store.backends.transfers import RangeReader, as_range_reader, run_concurrently
from ciuic_store.claims import AmbiguousOwnerError, ClaimLog, find_attempt_owner
from ciuic_store.locations import Location
from ciuic_store.manifest import (
    BLOCK_BYTES,
    DamagedCheckpointError,
    Manifest,
    ShardRecord,
    UnsupportedVersion,
    list_blocks,
    merge_attempts,
    read_manifest,
)
from ciuic_store.parts import CheckpointPart, decode_part
from ciuic_store.pins import Pin, PinKind, PinRefusedError, PinSet
from ciuic_store.retention import (
    MAX_ATTEMPTS_WITH_RECORDS,
    Cause,
    Inventory,
    Traits,
    find_stale_uploads,
    find_unneeded_attempts,
    select_unused_chunks,
)
from ciuic_store.run_archive import RunArchive
from ciuic_store.shards import ChecksumReader, ShardReader, ShardStream
from ciuic_store.volume_watch import watch_volume

MAX_CONCURRENCY = 8
"""At most this many requests for per-rank or per-attempt objects run concurrently."""
MAX_RECORD_DELETIONS = 100
"""One call deletes the records of at most this many attempts, because uploads wait for it."""
MAX_UPLOAD_AGE = timedelta(hours=24)
"""An unfinished upload of an earlier attempt is aborted at this age, even if its checkpoint is still of use."""

RESULTS_DIRECTORY = "results"
RESULTS_LISTING = ".ciuic-results.json"

_NAME = re.compile(r"(?:(?P<step>\d{1,18})\.a)?(?P<attempt>\d{1,18})\.(?P<uid>[\w-]+)")

_CHUNK = re.compile(r"\d{1,9}/(?P<step>\d{1,18})\.a(?P<attempt>\d{1,18})\.[\w-]*\.\w+")
_UPDATE = re.compile(r"(?P<writer>\d{1,18}\.[\w-]+)/(?P<slot>\d{1,9})(?P<final>\.final)?\.json")

Item = TypeVar("Item")
Result = TypeVar("Result")


class UpdateKey(NamedTuple):
    """Names a stored update. The greater of two keys of one slot is the newer one."""

    attempt: int
    slot: int
    is_final: bool
    key: str


class CheckpointRepository:
    """One job's view of a run. It can be shared between threads, because it only caches what never changes."""

    def __init__(self, store: Store, prefix: str, *, compatibility_key: str, job_uid: str = "") -> None:
        """Without `job_uid`, the run can be read and pinned, but no checkpoint can be written."""
        self._job_uid = job_uid
        self._claims = ClaimLog(store, prefix)
        self.pins = PinSet(store, prefix)
        self.archive = RunArchive(store, prefix)
        self._committed: dict[CheckpointId, str] | None = None
        """The name in the store of each checkpoint that was committed at the time of the last listing."""
        self._store = store
        self._prefix = prefix
        self._compatibility_key = compatibility_key
        self._traits: dict[CheckpointId, Traits] | None = None
        """The committed checkpoints of the last inventory that have not been deleted since. It is replaced as a
        whole."""
        self._stored_bytes = 0
        self._recorded: set[Attempt] = set()
        """These attempt records are known to exist in the store."""
        self._attempts: dict[str, tuple[str, Attempt]] = {}
        """Caches the ETag and content of each attempt record by object key, since the records never change."""

    @property
    def parts_uploaded(self) -> int:
        return self._store.parts_uploaded

    @property
    def stored(self) -> StoredCheckpoints | None:
        """The number and size of the committed checkpoints, or None before `take_inventory`. This does not block."""
        traits = self._traits
        if traits is None:
            return None
        return StoredCheckpoints(count=len(traits), size_bytes=self._stored_bytes)

    def _set_traits(self, traits: dict[CheckpointId, Traits]) -> None:
        chunks = {name: size_bytes for item in traits.values() for name, size_bytes in item.chunks.items()}
        self._stored_bytes = sum(item.size_bytes for item in traits.values()) + sum(chunks.values())
        self._traits = traits

    def _key(self, *parts: str) -> str:
        return "/".join((self._prefix, *parts))

    def _name(self, identifier: object) -> str:
        """Return the name under which this job stores a checkpoint or an attempt."""
        return f"{identifier}.{self._job_uid}"

    def _record_key(self, name: str, rank: int) -> str:
        return self._key("steps", name, f"rank-{rank:05d}.json")

    def _manifest_key(self, name: str) -> str:
        return self._key("manifests", f"{name}.json")

    # --- Ownership ---

    def ping(self) -> None:
        """Send one cheap request. Raises StoreError if it fails."""
        with suppress(ObjectNotFoundError):
            self._store.get(self._key(".probe"))

    def probe(self, nonce: str) -> bool:
        """Check that the store supports writes, reads, listings and deletes, and return whether it has
        create-if-absent.

        Raises StoreRejectedError or StoreUnreachableError.
        """
        key = self._key(f".probe-{nonce}")
        self._store.put(key, b"probe")
        try:
            if self._store.get(key)[0] != b"probe":
                raise StoreRejectedError(f"{self._store.location} returned different data than was written to it")
            if key not in [entry.key for entry in self._store.list(key)]:
                raise StoreRejectedError(
                    f"{self._store.location} does not list objects written under {self._prefix}; use a store with"
                    " read-after-write consistency, an endpoint without the bucket name, and a checkpoint.path that has"
                    " no empty, '.' or '..' segments"
                )
            self._store.detect_create_if_absent(key)
        finally:
            self._store.delete(key)
        return self._store.has_create_if_absent

    def read_owner(self) -> Owner | None:
        """Return the job that owns the run or has bid for it. Raises AmbiguousOwnerError."""
        return self._claims.read_owner(self._job_uid)

    def claim(self, claimant: Owner, take_over: str) -> Owner | None:
        """Claim the run. Returns None on success, or the other job or later attempt that owns it."""
        return self._claims.claim(claimant, take_over)

    def read_fingerprint(self) -> Fingerprint:
        """Return the settings with which the run was last trained. It has no fields if it is missing or unreadable."""
        try:
            data, _ = self._store.get(self._key("fingerprint.json"))
            return msgspec.json.decode(data, type=dict[str, tuple[str, ...]])
        except (ObjectNotFoundError, msgspec.DecodeError, UnicodeDecodeError):
            return {}

    def put_fingerprint(self, fingerprint: Fingerprint) -> None:
        self._store.put(self._key("fingerprint.json"), msgspec.json.encode(fingerprint))

    # --- Code ---

    def get_code_uri(self, digest: str) -> str:
        return self._store.get_uri(get_code_key(self._prefix, digest))

    def read_code(self, digest: str) -> Iterator[bytes]:
        """Stream a compressed code snapshot. Raises ObjectNotFoundError immediately if it has not been uploaded."""
        key = get_code_key(self._prefix, digest)
        size_bytes = next((entry.size_bytes for entry in self._store.list(key) if entry.key == key), None)
        if size_bytes is None:
            raise ObjectNotFoundError(f"{key} is not in {self._store.location}")
        parts = [(key, block) for block in list_blocks(size_bytes, PART_BYTES)]
        return self._store.read_ranges(parts, lambda: True)

    def copy_code(self, target: "CheckpointRepository") -> None:
        """Copy the code snapshots and the recorded package versions to another run."""
        for key in self._store.list_files(self._key("code/")):
            target.put_file(f"code/{_basename(key)}", self._store.get(key)[0])

    def read_requirements(self, digest: str, image_hash: str) -> str | None:
        """Return the package versions that were resolved for a snapshot in an image, or None if there are none yet."""
        key = get_code_key(self._prefix, digest, f"{image_hash}.requirements.txt")
        try:
            return self._store.get(key)[0].decode(errors="replace")
        except ObjectNotFoundError:
            return None

    def record_requirements(self, digest: str, image_hash: str, text: str) -> str:
        """Record resolved package versions unless another pod has done so, and return those that apply."""
        if not self._store.has_create_if_absent:
            self.probe(uuid.uuid4().hex)
        if self.read_requirements(digest, image_hash) is None:
            with suppress(WriteConflictError):
                self._store.put(
                    get_code_key(self._prefix, digest, f"{image_hash}.requirements.txt"), text.encode(), new=True
                )
        return self.read_requirements(digest, image_hash) or text

    # --- Listing ---

    def _filter_by_owner(self, names: Iterable[str]) -> list[re.Match[str]]:
        """Parse object names, and drop those whose writer did not own the attempt. Raises AmbiguousOwnerError."""
        matches = [match for name in names if (match := _NAME.fullmatch(name))]
        if any(match["uid"] != self._job_uid for match in matches):
            claims = self._claims.list_claims()
            matches = [
                match for match in matches if find_attempt_owner(claims, int(match["attempt"])) in (None, match["uid"])
            ]
        by_attempt: dict[str, re.Match[str]] = {}
        for match in matches:
            first = by_attempt.setdefault(match["attempt"], match)
            if first["uid"] != match["uid"]:
                raise AmbiguousOwnerError(
                    f"{first[0]} and {match[0]} in {self._store.get_uri(self._prefix)} are from different jobs with the"
                    " same attempt number: delete the objects of one job, or choose another checkpoint.run"
                )
        return matches

    def _index_checkpoints(self, names: Iterable[str]) -> dict[CheckpointId, str]:
        matches = self._filter_by_owner(names)
        return {CheckpointId(int(match["step"]), int(match["attempt"])): match[0] for match in matches if match["step"]}

    def _list_records(self, directory: str) -> dict[str, ObjectInfo]:
        """List the JSON objects of a directory by their name without the extension."""
        prefix = self._key(directory, "")
        entries = (entry for entry in self._store.list(prefix) if entry.key.endswith(".json"))
        return {entry.key.removeprefix(prefix).removesuffix(".json"): entry for entry in entries}

    def list_attempts(self) -> list[Attempt]:
        """Return all attempt records of the run, sorted by attempt number."""
        records = self._list_records("attempts")
        listed = [records[match[0]] for match in self._filter_by_owner(records)]
        fresh = [entry for entry in listed if self._attempts.get(entry.key, (None,))[0] != entry.etag]
        fresh_links = _request_each(self._read_attempt, [entry.key for entry in fresh])
        for entry, link in zip(fresh, fresh_links, strict=True):
            if link is not None:
                self._attempts[entry.key] = (entry.etag, link)
        links = (self._attempts[entry.key][1] for entry in listed if entry.key in self._attempts)
        return sorted(links, key=lambda attempt: attempt.attempt)

    def _read_attempt(self, key: str) -> Attempt | None:
        try:
            return msgspec.json.decode(self._store.get(key)[0], type=Attempt)
        except ObjectNotFoundError:
            return None  # Retention has deleted it since the listing.
        except msgspec.DecodeError as error:
            raise StoreRejectedError(
                f"{key} cannot be read ({error}): restore the object, or choose another checkpoint.run"
            ) from error

    def list_checkpoints(self) -> list[CheckpointId]:
        """List the committed checkpoints, which are those that have a manifest."""
        return list(self._list_committed())

    def list_commit_times(self) -> dict[CheckpointId, datetime]:
        records = self._list_records("manifests")
        self._committed = committed = self._index_checkpoints(records)
        return {checkpoint: records[name].modified for checkpoint, name in committed.items()}

    def find_results(self) -> str | None:
        """Return the URI of the published results, or None unless they are complete."""
        if not self._store.list(self._key(RESULTS_DIRECTORY, RESULTS_LISTING)):
            return None
        return self._store.get_uri(self._key(RESULTS_DIRECTORY, ""))

    def measure_directories(self) -> dict[str, int]:
        """Return the size in bytes of the run's large directories. This lists every object in them."""
        names = ("steps", RESULTS_DIRECTORY, "diagnostics", "logs", "archive")
        sizes = {name: sum(entry.size_bytes for entry in self._store.list(self._key(name, ""))) for name in names}
        sizes["steps"] += sum(self.list_chunks().values())
        return sizes

    def _list_committed(self) -> dict[CheckpointId, str]:
        self._committed = committed = self._index_checkpoints(self._list_records("manifests"))
        return committed

    def _locate(self, checkpoint: CheckpointId) -> str:
        """Return the name in the store of a committed checkpoint. Raises ObjectNotFoundError."""
        name = (self._committed or {}).get(checkpoint) or self._list_committed().get(checkpoint)
        if name is None:
            raise ObjectNotFoundError(f"the manifest of checkpoint {checkpoint} is not in {self._store.location}")
        return name

    def find_writer(self, checkpoint: CheckpointId) -> str:
        """Return the UID of the job that wrote a committed checkpoint."""
        return self._locate(checkpoint).removeprefix(str(checkpoint)).lstrip(".")

    def _is_inherited(self, checkpoint: CheckpointId) -> bool:
        """Return whether an earlier owner committed the checkpoint, so that this job must not write it again."""
        committed = self._committed
        if committed is None:
            committed = self._list_committed()
        return committed.get(checkpoint) not in (None, self._name(checkpoint))

    def get_manifest(self, checkpoint: CheckpointId) -> Manifest:
        """Read the manifest of a checkpoint.

        Raises DamagedCheckpointError, ObjectNotFoundError, or StoreRejectedError if its version is unsupported.
        """
        data, _ = self._store.get(self._manifest_key(self._locate(checkpoint)))
        try:
            return read_manifest(data, checkpoint)
        except UnsupportedVersion as error:
            raise StoreRejectedError(str(error)) from error

    def check_present(self, manifest: Manifest) -> None:
        """Raise DamagedCheckpointError if the store listing shows that a shard of the manifest is missing or has the
        wrong size."""
        prefix = self._key("steps", self._locate(manifest.checkpoint), "")
        listed = {entry.key: entry.size_bytes for entry in self._store.list(prefix)}
        for shard in manifest.shards:
            key = prefix + shard.object_name
            if key not in listed:
                raise DamagedCheckpointError(f"rank-{shard.rank:05d} is missing")
            if listed[key] != shard.size_bytes:
                raise DamagedCheckpointError(
                    f"rank-{shard.rank:05d} has {listed[key]} bytes instead of {shard.size_bytes}"
                )
        if missing := self.find_missing_chunk(manifest.chunks):
            raise DamagedCheckpointError(f"its chunk {missing} is missing or too short")

    # --- Chunks ---

    def name_chunk(self, checkpoint: CheckpointId, slot: int) -> str:
        return f"{slot}/{self._name(checkpoint)}.{uuid.uuid4().hex[:12]}"

    def get_chunk_key(self, chunk: str) -> str:
        if not _CHUNK.fullmatch(chunk):  # The name may come from the store.
            raise DamagedCheckpointError(f"its chunk {chunk!r:.100} has an invalid name")
        return self._key("chunks", chunk)

    def rename_chunk(self, chunk: str, checkpoint: CheckpointId) -> str:
        """Return the name that a chunk would have if it had been uploaded for another checkpoint."""
        return re.sub(r"/\d+\.a\d+\.", f"/{checkpoint}.", chunk, count=1)

    def read_chunk(self, chunk: str, span: range) -> bytes:
        """Read from a chunk without verifying it."""
        return b"".join(self._store.read_ranges([(self.get_chunk_key(chunk), span)], lambda: True))

    def put_chunk(self, chunk: str, body: RangeReader) -> None:
        self._store.upload(self.get_chunk_key(chunk), body)

    def list_chunks(self, prefix: str = "") -> dict[str, int]:
        """Return the size in bytes of each chunk."""
        directory = self._key("chunks/")
        return {entry.key.removeprefix(directory): entry.size_bytes for entry in self._store.list(directory + prefix)}

    def count_chunks(self, checkpoint: CheckpointId) -> int:
        return sum(f"/{self._name(checkpoint)}." in chunk for chunk in self.list_chunks())

    def find_chunks(self, chunks: Collection[str]) -> dict[str, int]:
        """Return the size in bytes of those chunks that exist.

        Those of one pod are found without listing the others.
        """
        prefixes = {f"{chunk.partition('/')[0]}/" for chunk in chunks if _CHUNK.fullmatch(chunk)}
        if not prefixes:
            return {}
        listed = self.list_chunks(prefixes.pop() if len(prefixes) == 1 else "")
        return {chunk: listed[chunk] for chunk in chunks if chunk in listed}

    def find_missing_chunk(self, sizes: Mapping[str, int]) -> str | None:
        present = self.find_chunks(sizes)
        return next((chunk for chunk, size_bytes in sizes.items() if present.get(chunk, -1) < size_bytes), None)

    def delete_chunks(self, chunks: Iterable[str]) -> None:
        _request_each(self._store.delete, list(map(self.get_chunk_key, chunks)))

    def delete_unused_chunks(self, run: Inventory, may_delete: Callable[[], bool]) -> None:
        """Delete the chunks that nothing needs, after `take_inventory` has returned `run` and checkpoints were
        deleted."""
        remaining = self._traits or {}
        released = {chunk for item in run.committed.keys() - remaining.keys() for chunk in run.committed[item].chunks}
        matches = filter(None, map(_CHUNK.fullmatch, self.list_chunks()))
        origins = {match[0]: CheckpointId(int(match["step"]), int(match["attempt"])) for match in matches}
        unused = select_unused_chunks(dataclasses.replace(run, committed=remaining), origins, released)
        if unused and may_delete():
            self.delete_chunks(unused)

    # --- Writing ---

    def put_shard(self, record: ShardRecord, body: RangeReader) -> None:
        """Upload a shard and then its record.

        Any pod may repeat this, even after the commit. The record of an index must already have its checksums. After
        an outage, this continues the interrupted upload.
        """
        if self._is_inherited(record.checkpoint):
            return
        if record.token:
            record = msgspec.structs.replace(record, variant=record.crc32)
        name = self._name(record.checkpoint)
        key = self._key("steps", name, record.object_name)
        reader = ChecksumReader(body)
        try:
            self._store.upload(key, reader, f"rank {record.rank}")
        except StoreUnreachableError:  # The upload may have succeeded even though its response was lost.
            if (key, record.size_bytes) not in [(entry.key, entry.size_bytes) for entry in self._store.list(key)]:
                raise
        record = msgspec.structs.replace(record, block_size_bytes=BLOCK_BYTES, crc32s=reader.finish())
        call_with_retries(partial(self._store.put, self._record_key(name, record.rank), msgspec.json.encode(record)))

    def put_file(self, name: str, content: Path | bytes, is_needed: Callable[[], bool] = lambda: True) -> str:
        """Upload a file that is not part of a checkpoint, such as a log or diagnostics, and return its URI.

        `name` is relative to the run. A file that is growing is uploaded up to its current size. Raises OSError if it
        cannot be read, StoreError after the store's retries, and TransferCanceledError once `is_needed` returns False.
        """
        with ExitStack() as stack:
            if isinstance(content, Path):
                with watch_volume(content):
                    reader = as_range_reader(stack.enter_context(content.open("rb")))
            else:
                reader = as_range_reader(io.BytesIO(content))
            reader.is_needed = is_needed
            self._store.upload(self._key(name), reader, name.partition("/")[0])
        return self._store.get_uri(self._key(name))

    def put_next_batches(self, checkpoint: CheckpointId, slot: int, batches: Sequence[BatchDigest]) -> None:
        self._store.put(self._key("steps", self._name(checkpoint), f"batch-{slot:05d}"), msgspec.json.encode(batches))

    def read_next_batches(self, checkpoint: CheckpointId, slot: int) -> tuple[BatchDigest, ...]:
        with suppress(ObjectNotFoundError, msgspec.DecodeError):
            data, _ = self._store.get(self._key("steps", self._locate(checkpoint), f"batch-{slot:05d}"))
            return msgspec.json.decode(data, type=tuple[BatchDigest, ...])
        return ()

    def put_update(self, attempt: int, slot: int, part: CheckpointPart) -> None:
        """Store a pod's index of what its directories hold since its last checkpoint.

        The final one does not replace the one before it.
        """
        name = f"{slot}.final.json" if part.is_final else f"{slot}.json"
        self._store.put(self._key("mirror", self._name(attempt), name), msgspec.json.encode(part))

    def open_update(self, slot: int, token: str, run_start: int, is_needed: Callable[[], bool]) -> Location | None:
        """Return the slot's newest intact update of the checkpoint with this token, or None if there is none.

        The search ends at the first attempt that has an update of another checkpoint.
        """
        matches = self._filter_by_owner(self._store.list_directories(self._key("mirror/")))
        for match in sorted(matches, key=lambda match: int(match["attempt"]), reverse=True):
            if int(match["attempt"]) < run_start:
                break
            has_update = False
            for name in (f"{slot}.final.json", f"{slot}.json"):
                with suppress(ObjectNotFoundError, DamagedCheckpointError):
                    part = decode_part(self._store.get(self._key("mirror", match[0], name))[0])
                    has_update = True
                    if part.token == token and not self.find_missing_chunk(part.list_chunks()):
                        return self._open_index(part, is_needed)
            if has_update:
                break
        return None

    def list_updates(self) -> list[UpdateKey]:
        """Return the updates of all pods and attempts, newest attempt first."""
        directory = self._key("mirror/")
        names = (entry.key.removeprefix(directory) for entry in self._store.list(directory))
        matches = list(filter(None, map(_UPDATE.fullmatch, names)))
        owners = self._filter_by_owner({match["writer"] for match in matches})
        attempts = {owner[0]: int(owner["attempt"]) for owner in owners}
        updates = [
            UpdateKey(attempts[match["writer"]], int(match["slot"]), bool(match["final"]), directory + match[0])
            for match in matches
            if match["writer"] in attempts
        ]
        return sorted(updates, reverse=True)

    def read_update(self, update: UpdateKey, is_needed: Callable[[], bool]) -> Location:
        """Raises DamagedCheckpointError or ObjectNotFoundError."""
        return self._open_index(decode_part(self._store.get(update.key)[0]), is_needed)

    def delete_updates(self) -> None:
        """Delete the updates that this job has written."""
        own = [update.key for update in self.list_updates() if f"/{self._name(update.attempt)}/" in update.key]
        _request_each(self._store.delete, own)

    def _open_index(self, part: CheckpointPart, is_needed: Callable[[], bool]) -> Location:
        manifest = Manifest(checkpoint=part.checkpoint, world_size=0, compatibility_key="", shards=())
        return Location(ShardReader(self._store, manifest, str, is_needed, chunk_key=self.get_chunk_key), 0, part)

    def record_lineage(self, attempt: int, lineage: Sequence[Attempt]) -> None:
        """Write the missing records of an attempt and its ancestors.

        Raises WriteConflictError if the attempt already has a different record.
        """
        links = [link for link in trace_lineage(attempt, lineage) if link not in self._recorded]
        if not links:
            return
        stored = {link.attempt: link for link in self.list_attempts()}
        for link in links:
            if link.attempt not in stored:
                self._put_once(self._key("attempts", f"{self._name(link.attempt)}.json"), link)
            elif link.attempt == attempt and stored[attempt] != link:
                # The operator compacts long lineages, so only an ancestor's record may differ.
                raise WriteConflictError(f"attempt {attempt} is already recorded with another lineage")
            self._recorded.add(link)

    def _put_once(self, key: str, record: Attempt | Manifest) -> None:
        """Write a record unless it exists. Raises WriteConflictError if it exists with other content."""
        data = msgspec.json.encode(record)
        try:
            stored, _ = self._store.get(key)
        except ObjectNotFoundError:
            with suppress(WriteConflictError):
                self._store.put(key, data, new=True)
                return
            stored, _ = self._store.get(key)
        if stored != data:
            raise WriteConflictError(f"{key} in {self._store.location} was written by another client")

    def commit(self, checkpoint: CheckpointId, lineage: Sequence[Attempt], world_size: int) -> list[int]:
        """Write the manifest of a checkpoint with `world_size` shards. If any are missing, returns their ranks instead.

        The attempts in `lineage` are recorded too. Even an attempt without checkpoints is needed to link later attempts
        to the checkpoints of its ancestors.
        """
        if self._is_inherited(checkpoint):
            return []
        names = {_basename(entry.key) for entry in self._store.list(self._key("steps", self._name(checkpoint), ""))}
        missing = [rank for rank in range(world_size) if f"rank-{rank:05d}.json" not in names]
        has_first_shard = any(name.startswith("rank-00000") for name in names)
        if missing == [0] and has_first_shard and checkpoint in self._list_committed():
            return []  # A deletion has removed the first record and was then called off.
        if missing:
            return missing
        read_record = partial(self._read_shard_record, checkpoint, world_size=world_size)
        records = _request_each(read_record, range(world_size))
        manifest = Manifest(
            checkpoint=checkpoint,
            world_size=world_size,
            compatibility_key=self._compatibility_key,
            shards=tuple(records),
        )
        if len({record.token for record in records}) > 1:
            raise WriteConflictError("the pods have uploaded parts of different saves")
        if chunk := self.find_missing_chunk(manifest.chunks):
            raise WriteConflictError(f"its chunk {chunk} has been deleted")
        self.record_lineage(checkpoint.attempt, lineage)
        try:
            self._put_once(self._manifest_key(self._name(checkpoint)), manifest)
        except WriteConflictError:
            if not self._has_committed_save(manifest):
                raise
        return []

    def _has_committed_save(self, manifest: Manifest) -> bool:
        """Return whether another upload of the same files has been committed."""
        try:
            return self.get_manifest(manifest.checkpoint).has_same_save(manifest)
        except (DamagedCheckpointError, ObjectNotFoundError, StoreRejectedError):
            return False

    def _read_shard_record(self, checkpoint: CheckpointId, rank: int, world_size: int) -> ShardRecord:
        key = self._record_key(self._name(checkpoint), rank)
        try:
            record = msgspec.json.decode(self._store.get(key)[0], type=ShardRecord)
        except msgspec.DecodeError as error:
            raise DamagedCheckpointError(f"{key} cannot be read: {error}") from error
        if (record.checkpoint, record.rank, record.world_size) != (checkpoint, rank, world_size):
            raise DamagedCheckpointError(f"{key} describes another shard")
        return record

    # --- Pinning and deleting ---

    def pin(
        self,
        manifest: Manifest,
        *,
        user: str | None,
        reason: str | None,
        expires: datetime | None,
        kind: PinKind | None = None,
    ) -> str:
        """Keep a checkpoint from being deleted, and return the key of the pin. Raises PinRefusedError or StoreError."""
        checkpoint = manifest.checkpoint
        name = self._locate(manifest.checkpoint)
        pin = Pin(checkpoint=checkpoint, user=user, reason=reason, kind=kind, expires=expires)
        key = self.pins.add(pin)
        try:
            self._store.get(self._record_key(name, 0))
            self._store.get(self._manifest_key(name))
        except ObjectNotFoundError:
            self.pins.remove(key)
            raise PinRefusedError(f"retention has already begun to delete checkpoint {checkpoint}") from None
        return key

    def take_inventory(self, tip: int, lineage: Sequence[Attempt], old_before: datetime) -> Inventory:
        """List what retention needs to know. Checkpoints that were committed before `old_before` count as old."""
        uploaded = self._list_uploaded()  # This comes first, or a checkpoint could look incomplete after its commit.
        times = self.list_commit_times()
        known = self._traits or {}
        traits = {}
        for checkpoint in times:
            if checkpoint in known and not known[checkpoint].is_damaged:
                traits[checkpoint] = known[checkpoint]
            else:
                with suppress(ObjectNotFoundError):
                    traits[checkpoint] = self.read_traits(checkpoint)
        self._set_traits(traits)
        return Inventory(
            tip=tip,
            run_start=self.archive.read_run_start(),
            attempts=merge_attempts(self.list_attempts(), lineage),
            committed=traits,
            uploaded=uploaded.keys(),
            protected=self.pins.list_protected(datetime.now(UTC)),
            old={checkpoint for checkpoint in traits if times[checkpoint] < old_before},
        )

    def read_traits(self, checkpoint: CheckpointId) -> Traits:
        """Read the facts that retention needs from a manifest. Raises ObjectNotFoundError."""
        try:
            manifest = self.get_manifest(checkpoint)
        except DamagedCheckpointError:
            return Traits(is_damaged=True)
        size_bytes = sum(shard.size_bytes for shard in manifest.shards)
        first = manifest.shards[0]
        return Traits(size_bytes, manifest.chunks, manifest.is_automatic, first.best, kept=first.kept or ())

    def delete_checkpoints(
        self, causes: Mapping[CheckpointId, Cause], may_delete: Callable[[], bool]
    ) -> Iterator[CheckpointId]:
        """Delete checkpoints in order, one per iteration, until permission is denied. Pinned ones are skipped."""
        if not causes:
            return
        names = self._list_uploaded() | self._list_committed()
        for checkpoint, cause in causes.items():
            name = names.get(checkpoint)
            if name is None:
                continue
            manifest_key = self._manifest_key(name)
            if cause is Cause.INCOMPLETE and self._store.list(manifest_key):
                continue  # It was committed after the inventory.
            if self._is_pinned(checkpoint):
                continue
            if not may_delete():
                return
            self._store.delete(self._record_key(name, 0))  # From now on, `pin` refuses the checkpoint.
            if self._is_pinned(checkpoint):
                continue
            if not may_delete():
                return
            self._store.delete(manifest_key)
            if self._traits is not None:
                self._set_traits({other: traits for other, traits in self._traits.items() if other != checkpoint})
            keys = [entry.key for entry in self._store.list(self._key("steps", name, ""))]
            if not may_delete():
                return
            _request_each(self._store.delete, keys)
            yield checkpoint

    def _is_pinned(self, checkpoint: CheckpointId) -> bool:
        return checkpoint in self.pins.list_protected(datetime.now(UTC))

    def abort_stale_uploads(self, run: Inventory, now: datetime, may_delete: Callable[[], bool]) -> None:
        """Free the space of the uploads that killed pods have left unfinished."""
        uploads = self._store.list_incomplete_uploads(self._key("steps/"))
        names = {upload: upload.key.split("/")[-2] for upload in uploads}
        for upload in self._store.list_incomplete_uploads(self._key("chunks/")):
            names[upload] = _basename(upload.key).rpartition(".")[0]
        unfinished = self._index_checkpoints(names.values())
        useless = find_stale_uploads(unfinished.keys(), run.committed.keys(), run.tip, run.attempts)
        earlier = {name: checkpoint for checkpoint, name in unfinished.items() if checkpoint.attempt < run.tip}
        stale = []
        for upload, name in names.items():
            checkpoint = earlier.get(name)
            if checkpoint is not None and (checkpoint in useless or now - upload.initiated > MAX_UPLOAD_AGE):
                stale.append(upload)
        for directory in (f"{RESULTS_DIRECTORY}/", "diagnostics/"):
            others = self._store.list_incomplete_uploads(self._key(directory))
            stale += [upload for upload in others if now - upload.initiated > MAX_UPLOAD_AGE]
        if stale and may_delete():
            _request_each(self._store.abort, stale)

    def delete_old_records(self, run: Inventory, now: datetime, may_delete: Callable[[], bool]) -> None:
        """Delete expired pins, and what old attempts have stored other than checkpoints."""
        unneeded = find_unneeded_attempts({*run.uploaded, *run.committed}, run.tip, run.attempts)
        links = {}
        if unneeded:
            links = self._group_by_attempt("attempts", r"(\d{1,18})\.")
        groups = [
            [links[number] for number in unneeded if number in links],
            [[key] for key in self._claims.list_redundant(MAX_ATTEMPTS_WITH_RECORDS)],
            [[key] for key, pin in self.pins.read().items() if not pin.is_active(now)],
        ]
        for directory in ("diagnostics", "mirror"):
            records = self._group_by_attempt(directory, r"a?(\d{1,18})[./]")
            own = [keys for attempt, keys in records.items() if attempt >= run.run_start]
            groups.append(own[:-MAX_ATTEMPTS_WITH_RECORDS])
        for group in groups:
            keys = [key for keys in group[:MAX_RECORD_DELETIONS] for key in keys]
            if keys and may_delete():
                _request_each(self._store.delete, keys)

    def _group_by_attempt(self, directory: str, pattern: str) -> dict[int, list[str]]:
        """Return the keys in a directory by the attempt number that `pattern` captures, lowest attempt first."""
        prefix = self._key(directory, "")
        keys: dict[int, list[str]] = {}
        for entry in self._store.list(prefix):
            if match := re.match(pattern, entry.key.removeprefix(prefix)):
                keys.setdefault(int(match[1]), []).append(entry.key)
        return dict(sorted(keys.items()))

    def highest_attempt(self) -> int:
        """Return the highest attempt number that has uploaded a shard, committed or not, or 0 if none has."""
        return max((checkpoint.attempt for checkpoint in self._list_uploaded()), default=0)

    def _list_uploaded(self) -> dict[CheckpointId, str]:
        return self._index_checkpoints(self._store.list_directories(self._key("steps/")))

    # --- Reading ---

    def read_shard(
        self, checkpoint: CheckpointId, rank: int, world_size: int, is_needed: Callable[[], bool] = lambda: True
    ) -> ShardStream:
        """Stream the shard for one of `world_size` ranks, resharding the checkpoint if it was written at another size.

        Raises DamagedCheckpointError or ObjectNotFoundError, either immediately or while the stream is read.
        """
        manifest = self.get_manifest(checkpoint)
        if mismatch := describe_key_difference(manifest.compatibility_key, self._compatibility_key):
            raise DamagedCheckpointError(f"it is incompatible with this job: {mismatch}")
        reader = self.open_reader(manifest, is_needed)
        if manifest.world_size == world_size:
            return reader.read_original(rank)
        return reader.read_resharded(rank, world_size)

    def open_reader(self, manifest: Manifest, is_needed: Callable[[], bool] = lambda: True) -> ShardReader:
        name = self._locate(manifest.checkpoint)

        def get_shard_key(rank: int) -> str:
            return self._key("steps", name, manifest.shards[rank].object_name)

        return ShardReader(self._store, manifest, get_shard_key, is_needed, chunk_key=self.get_chunk_key)


def _request_each(call: Callable[[Item], Result], items: Sequence[Item]) -> list[Result]:
    if len(items) < 2:
        return [call(item) for item in items]
    return run_concurrently(lambda item: call_with_retries(partial(call, item)), items, MAX_CONCURRENCY)


def _basename(key: str) -> str:
    return key.rsplit("/", 1)[1]
