"""Upload of staged directory checkpoints and final outputs. Commits and retention work as for snapshots."""

import logging
from contextlib import suppress
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from ciuic_agent.checkpoints.source import UploadContext
from ciuic_agent.checkpoints.uploader import Uploader
from ciuic_agent.directories.watcher import DirectoryWatcher
from ciuic_api.wire.lineage import CheckpointId, trace_lineage
from ciuic_store import layouts
from ciuic_store.archive import ArchiveReader, FileChangedError, Part
from ciuic_store.backends.transfers import TransferCanceledError
from ciuic_store.manifest import ShardRecord

logger = logging.getLogger(__name__)


class DirectoryUploader(Uploader):
    """Uploads one shard per pod instead of one per rank, so its world size is the number of pods."""

    def __init__(self, watcher: DirectoryWatcher, **settings: Any) -> None:
        super().__init__(**settings)
        self._watcher = watcher

    def start(self) -> None:
        self._watcher.start(self.wake)
        super().start()

    def is_done(self) -> bool:
        return self._watcher.is_done() and super().is_done()

    def has_unsaved_snapshot(self) -> bool:
        """Return whether slot 0 may be about to announce a checkpoint that this pod cannot recognize by itself."""
        return self._context.slot > 0

    def _list_pending(self) -> set[CheckpointId]:
        return set(filter(self._context.is_on_lineage, self._watcher.pending))

    def _list_uploaded(self, context: UploadContext) -> set[CheckpointId]:
        return set(filter(context.is_on_lineage, self._watcher.complete)) - set(self._watcher.pending)

    def _abandon(self, checkpoint: CheckpointId) -> None:
        super()._abandon(checkpoint)
        self._watcher.finish_upload(checkpoint, uploaded=False)

    def _upload_next(self) -> bool:
        # A script does not wait for uploads, so a backlog must not postpone commits forever.
        return self._commit_next() or self._upload_part() or self._upload_output()

    def _upload_part(self) -> bool:
        context, watcher, pending = self._context, self._watcher, self._watcher.pending
        waiting = set(filter(context.is_on_lineage, pending))
        if not waiting:
            return False
        checkpoint = max(waiting, key=lambda candidate: (candidate == watcher.priority, candidate))
        volume, part = pending[checkpoint]
        watcher.uploading, started_at = checkpoint, self._clock()
        try:
            self._upload_archive(context.slot, part, volume.get_staging_dir(checkpoint))
            for slot in part.slots[1:]:
                self._upload_archive(slot, replace(part, files={}), volume.get_staging_dir(checkpoint))
        except FileChangedError as error:
            logger.warning("skipping checkpoint %s because %s changed before it was uploaded", checkpoint, error)
            self._abandon(checkpoint)
        except TransferCanceledError:
            self._abandon(checkpoint)
        else:
            self._slowest_shard_seconds = max(self._slowest_shard_seconds, self._clock() - started_at)
            self._record_throughput(sum(version.size_bytes for version in part.files.values()), started_at)
            self._queue_commit(checkpoint)
            watcher.finish_upload(checkpoint, uploaded=True)
        return True

    def _has_commit_timed_out(self, checkpoint: CheckpointId, missing: int) -> bool:
        """Stop waiting at once for a superseded checkpoint, because other pods may have skipped it."""
        is_superseded = self._committed is not None and checkpoint < self._committed
        return is_superseded or super()._has_commit_timed_out(checkpoint, missing)

    def _upload_archive(self, slot: int, part: Part, directory: Path) -> None:
        archive = ArchiveReader(part, directory, lambda: self._context.is_on_lineage(part.checkpoint))
        record = ShardRecord(
            rank=slot,
            world_size=self._repository.world_size,
            checkpoint=part.checkpoint,
            size_bytes=archive.size_bytes,
            crc32s=(),
            best=self._find_best(directory / part.name) if slot == 0 else None,
        )
        self._repository.put_shard(record, archive)

    def _find_best(self, checkpoint_dir: Path) -> CheckpointId | None:
        """Identify the Trainer's best checkpoint. It was written by the last attempt that started before its step."""
        step = layouts.read_best_step(checkpoint_dir)
        if step is None:
            return None
        for link in reversed(trace_lineage(self._context.attempt, self._context.lineage)):
            if link.restored is None or link.restored.step < step:
                return CheckpointId(step, link.attempt)
        return None

    def _upload_output(self) -> bool:
        outputs = self._watcher.attempt.outputs
        if not outputs:
            return False
        name, path = next(iter(outputs.items()))
        with suppress(FileNotFoundError), path.open("rb") as file:
            logger.info("uploaded %s to %s", path, self._repository.put_output(self._context.attempt, name, file))
        del outputs[name]
        return True
