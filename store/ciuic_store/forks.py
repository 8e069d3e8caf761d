"""Copies a checkpoint, or the newest version of a script's directories, to an unused run.

The manifest of the selected checkpoint is written last, so an interrupted copy can be repeated.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial

from msgspec.structs import replace

from ciuic.protocol.records import CheckpointId
from ciuic_api.wire.lineage import Attempt
from ciuic_store.backends.base import ObjectNotFoundError
from ciuic_store.backends.transfers import RangeReader
from ciuic_store.manifest import Manifest
from ciuic_store.parts import NO_CHECKPOINT, CheckpointPart
from ciuic_store.repository import CheckpointRepository
from ciuic_store.selection import (
    LATEST,
    CheckpointSelector,
    ExportError,
    hold_checkpoint,
    list_current_checkpoints,
)
from ciuic_store.versions import find_own_checkpoint

FORK_ATTEMPT = 0
FORK_UID = "fork"
"""The copied updates precede every attempt of the new run, and belong to none of its jobs."""
UPDATE_COPY_ATTEMPTS = 3
"""A running job deletes the chunks of an update when it stores the next one."""


def has_only_updates(run: CheckpointRepository) -> bool:
    """Return whether the current run has no checkpoint, but files that a new pod would get."""
    if list_current_checkpoints(run):
        return False
    run_start = run.archive.read_run_start()
    return any(
        run.updates.open_update(slot, NO_CHECKPOINT, run_start, lambda: True) for slot in _list_update_slots(run)
    )


def _list_update_slots(run: CheckpointRepository) -> list[int]:
    return sorted({update.slot for update in run.updates.list_updates()})


class Fork:
    """All methods raise DamagedCheckpointError, ExportError or StoreError, and print their progress."""

    def __init__(
        self, run: CheckpointRepository, destination: str, open_target: Callable[[str, str], CheckpointRepository]
    ) -> None:
        """`open_target` opens the new run with a compatibility key and the UID of a writer."""
        self._run = run
        self._destination = destination
        self._open_target = open_target
        self._target = open_target("", FORK_UID)

    def copy(self, requested: CheckpointSelector, ranks: int | None) -> None:
        """Copy the requested checkpoint. The newest one comes with all that a new pod of the run would get."""
        run = self._run
        is_newest = requested in (None, LATEST)
        reason = f"fork to {self._destination}"
        if is_newest and has_only_updates(run):
            self._begin([], [])
            self._copy_updates(None)
            print(f"Copied the job's files to {self._destination}.")
            return
        with ExitStack() as pins:
            manifest = pins.enter_context(hold_checkpoint(run, requested, reason, ranks))
            if obstacle := manifest.find_size_obstacle(ranks):
                print(f"Keep the job's size to continue from checkpoint {manifest.checkpoint}: {obstacle}.")
            manifests = [manifest]
            own: Manifest | None = manifest
            if is_newest and manifest.is_automatic:  # The directory belongs to the script's own checkpoint.
                older = [checkpoint for checkpoint in list_current_checkpoints(run) if checkpoint < manifest.checkpoint]
                own = find_own_checkpoint(run, older, [])
                if own is not None:
                    manifests.insert(0, pins.enter_context(hold_checkpoint(run, own.checkpoint, reason)))
            checkpoints = [item.checkpoint for item in manifests]
            lineage = _link_attempts(checkpoints[0], checkpoints[-1])
            self._begin(checkpoints, lineage)
            if is_newest and manifest.has_files:
                self._copy_updates(own)
            for item in manifests:
                self._copy_checkpoint(item, lineage)

    def _begin(self, checkpoints: Sequence[CheckpointId], lineage: Sequence[Attempt]) -> None:
        target = self._target
        has_other_checkpoints = not set(target.catalog.list_checkpoints()) <= set(checkpoints[:-1])
        if (
            target.claims.read_owner(FORK_UID)
            or has_other_checkpoints
            or not set(target.attempts.list_attempts()) <= set(lineage)
        ):
            raise ExportError(f"{self._destination} is already in use; choose another name for the new run")
        # With these records, a job that starts before the copy is complete fails instead of training from step 0.
        for checkpoint in checkpoints:
            writer_uid = self._run.catalog.find_writer(checkpoint)
            self._open_target("", writer_uid).attempts.record_lineage(checkpoint.attempt, lineage)
        target.updates.delete_updates()  # An earlier copy may have had another source.
        self._run.code.copy_code(target.files)  # Pods look for the code that `spec.code` names in their own run.

    def _copy_checkpoint(self, manifest: Manifest, lineage: Sequence[Attempt]) -> None:
        checkpoint = manifest.checkpoint
        target = self._open_target(manifest.compatibility_key, self._run.catalog.find_writer(checkpoint))
        reader = self._run.reader.open_reader(manifest)
        self._run.reader.check_present(manifest)
        self._copy_chunks(manifest.chunks, {chunk: chunk for chunk in manifest.chunks})
        for shard in manifest.shards:
            record = replace(shard, best=None)
            target.writer.put_shard(record, RangeReader(shard.size_bytes, partial(reader.read_range, shard.rank)))
            print(f"Copied shard {shard.rank + 1} of {manifest.world_size}.")
        if target.writer.commit(checkpoint, lineage, manifest.world_size):
            raise ExportError(f"{self._destination} does not list all copied shards; run the command again")
        print(f"Copied checkpoint {checkpoint} to {self._destination}.")

    def _copy_updates(self, manifest: Manifest | None) -> None:
        token = manifest.shards[0].token if manifest else NO_CHECKPOINT
        run_start = self._run.archive.read_run_start()
        for slot in _list_update_slots(self._run):
            for _ in range(UPDATE_COPY_ATTEMPTS):
                update = self._run.updates.open_update(slot, token, run_start, lambda: True)
                try:
                    if update is not None:
                        self._copy_update(slot, update.part, manifest)
                    break
                except ObjectNotFoundError:
                    continue
            else:
                raise ExportError(f"the files of pod {slot} keep changing; stop the job, or name a checkpoint")

    def _copy_update(self, slot: int, part: CheckpointPart, manifest: Manifest | None) -> None:
        """Retention and purges go by the checkpoint in a chunk's name, so new chunks get the copied one."""
        origin = manifest.checkpoint if manifest else CheckpointId(0, FORK_ATTEMPT)
        shared = manifest.chunks if manifest else {}
        sizes = part.list_chunks()
        names = {chunk: chunk if chunk in shared else self._run.chunks.rename_chunk(chunk, origin) for chunk in sizes}
        self._copy_chunks({chunk: max(sizes[chunk], shared.get(chunk, 0)) for chunk in sizes}, names)
        files = {}
        for name, entry in part.files.items():
            extents = tuple(extent._replace(chunk=names[extent.chunk]) for extent in entry.extents)
            files[name] = replace(entry, extents=extents)
        self._target.updates.put_update(FORK_ATTEMPT, slot, replace(part, files=files))

    def _copy_chunks(self, sizes: Mapping[str, int], names: Mapping[str, str]) -> None:
        """Copy chunks under their new `names`. Their checksums are in the indexes, so the new job verifies them."""
        copied = self._target.chunks.find_chunks(list(names.values()))
        for chunk, size_bytes in sizes.items():
            if copied.get(names[chunk], -1) < size_bytes:
                self._target.chunks.put_chunk(
                    names[chunk], RangeReader(size_bytes, partial(self._run.chunks.read_chunk, chunk))
                )


def _link_attempts(first: CheckpointId, last: CheckpointId) -> list[Attempt]:
    lineage = [Attempt(attempt=first.attempt)]
    if last.attempt != first.attempt:
        lineage.append(Attempt(attempt=last.attempt, parent=first.attempt, restored=first))
    return lineage
