"""Deletes the checkpoints that the policy in `ciuic_store.retention` selects, and orders pins against deletions.

- The manifest is deleted before the shards, so an interruption leaves only shards that no reader uses.
- A deletion asks for permission before each step, because the attempt may have been superseded since it began.
- A deletion first removes the record of shard 0, which the manifest has made redundant, and then reads the pins. A pin
  is first written, and then that record is read. At least one of the two sees the other, so a checkpoint is never
  deleted after `pin` has returned. The deletion writes nothing, so this also works in a full store.
"""

import dataclasses
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime

from ciuic.protocol.records import CheckpointId
from ciuic_api.wire.lineage import Attempt
from ciuic_api.wire.messages import StoredCheckpoints
from ciuic_store.backends.base import ObjectNotFoundError, Store
from ciuic_store.manifest import Manifest, merge_attempts
from ciuic_store.pins import Pin, PinKind, PinRefusedError, PinSet
from ciuic_store.repository.attempts import AttemptLog
from ciuic_store.repository.catalog import CheckpointCatalog
from ciuic_store.repository.chunks import CHUNK_NAME, ChunkStore, is_result_chunk
from ciuic_store.repository.layout import RunLayout
from ciuic_store.repository.requests import request_each
from ciuic_store.retention import Cause, Inventory, Traits, select_unused_chunks
from ciuic_store.run_archive import RunArchive


class RetentionExecutor:
    """Takes the inventory of a run, and pins and deletes its checkpoints."""

    def __init__(
        self,
        store: Store,
        layout: RunLayout,
        chunks: ChunkStore,
        catalog: CheckpointCatalog,
        attempts: AttemptLog,
        pins: PinSet,
        archive: RunArchive,
    ) -> None:
        self._store = store
        self._layout = layout
        self._chunks = chunks
        self._catalog = catalog
        self._attempts = attempts
        self._pins = pins
        self._archive = archive
        self._traits: dict[CheckpointId, Traits] | None = None
        """The committed checkpoints of the last inventory that are not deleted yet. It is replaced as a whole."""
        self._stored_bytes = 0

    @property
    def stored(self) -> StoredCheckpoints | None:
        """Return the number and size of the committed checkpoints without blocking, or None before an inventory."""
        traits = self._traits
        if traits is None:
            return None
        return StoredCheckpoints(count=len(traits), size_bytes=self._stored_bytes)

    def _set_traits(self, traits: dict[CheckpointId, Traits]) -> None:
        chunks = {name: size_bytes for item in traits.values() for name, size_bytes in item.chunks.items()}
        self._stored_bytes = sum(item.size_bytes for item in traits.values()) + sum(chunks.values())
        self._traits = traits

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
        name = self._catalog.locate(manifest.checkpoint)
        pin = Pin(checkpoint=checkpoint, user=user, reason=reason, kind=kind, expires=expires)
        key = self._pins.add(pin)
        try:
            self._store.get(self._layout.get_record_key(name, 0))
            self._store.get(self._layout.get_manifest_key(name))
        except ObjectNotFoundError:
            self._pins.remove(key)
            raise PinRefusedError(f"retention has already begun to delete checkpoint {checkpoint}") from None
        return key

    def take_inventory(self, tip: int, lineage: Sequence[Attempt], old_before: datetime) -> Inventory:
        """List what retention needs to know. Checkpoints that were committed before `old_before` count as old."""
        # This comes first, or a checkpoint could look incomplete after its commit.
        uploaded = self._catalog.list_uploaded()
        times = self._catalog.list_commit_times(uploaded)
        known = self._traits or {}
        traits = {}
        for checkpoint in times:
            if checkpoint in known and not known[checkpoint].is_damaged:
                traits[checkpoint] = known[checkpoint]
            else:
                with suppress(ObjectNotFoundError):
                    traits[checkpoint] = self._catalog.read_traits(checkpoint)
        self._set_traits(traits)
        return Inventory(
            tip=tip,
            run_start=self._archive.read_run_start(),
            attempts=merge_attempts(self._attempts.list_attempts(), lineage),
            committed=traits,
            uploaded=uploaded.keys(),
            protected=self._pins.list_protected(datetime.now(UTC)),
            old={checkpoint for checkpoint in traits if times[checkpoint] < old_before},
        )

    def delete_checkpoints(
        self, causes: Mapping[CheckpointId, Cause], may_delete: Callable[[], bool]
    ) -> Iterator[CheckpointId]:
        """Delete checkpoints in order, one per iteration, until permission is denied. Pinned ones are skipped."""
        if not causes:
            return
        names = self._catalog.list_uploaded() | self._catalog.list_committed()
        for checkpoint, cause in causes.items():
            name = names.get(checkpoint)
            if name is None:
                continue
            manifest_key = self._layout.get_manifest_key(name)
            if cause is Cause.INCOMPLETE and self._store.has_object(manifest_key):
                continue  # It was committed after the inventory.
            if self._is_pinned(checkpoint):
                continue
            if not may_delete():
                return
            self._store.delete(self._layout.get_record_key(name, 0))  # From now on, `pin` refuses the checkpoint.
            if self._is_pinned(checkpoint):
                continue
            if not may_delete():
                return
            self._store.delete(manifest_key)
            if self._traits is not None:
                self._set_traits({other: traits for other, traits in self._traits.items() if other != checkpoint})
            keys = [entry.key for entry in self._store.list(self._layout.get_key("steps", name, ""))]
            if not may_delete():
                return
            request_each(self._store.delete, keys)
            yield checkpoint

    def _is_pinned(self, checkpoint: CheckpointId) -> bool:
        return checkpoint in self._pins.list_protected(datetime.now(UTC))

    def delete_unused_chunks(self, run: Inventory, may_delete: Callable[[], bool]) -> None:
        """Delete the chunks that nothing needs.

        Call this after `take_inventory` has returned `run` and checkpoints were deleted.
        """
        remaining = self._traits or {}
        released = {chunk for item in run.committed.keys() - remaining.keys() for chunk in run.committed[item].chunks}
        chunks = (chunk for chunk in self._chunks.list_chunks() if not is_result_chunk(chunk))
        matches = filter(None, map(CHUNK_NAME.fullmatch, chunks))
        origins = {match[0]: CheckpointId(int(match["step"]), int(match["attempt"])) for match in matches}
        unused = select_unused_chunks(dataclasses.replace(run, committed=remaining), origins, released)
        if unused and may_delete():
            self._chunks.delete_chunks(unused)
