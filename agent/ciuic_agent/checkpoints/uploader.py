"""Upload of snapshots from the memory tier to S3. Slot 0 also commits checkpoints and deletes expired ones.

Uploads and commits continue while the operator is unreachable. Deletion requires a recent directive and ownership of
the run, because a disconnected attempt must not delete checkpoints that its successor needs.
"""

import logging
import random
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta

from ciuic.snapshots.memory_tier import MemoryTier, ShardCorrupt, SnapshotHeader, SnapshotNotFoundError
from ciuic_agent.checkpoints.run_scanner import RunNotOwnedError
from ciuic_agent.checkpoints.source import UploadContext
from ciuic_agent.threads import Worker
from ciuic_api.wire.lineage import CheckpointId
from ciuic_api.wire.messages import RetentionPolicy, UploadState
from ciuic_store.backends.base import StoreError, WriteConflictError
from ciuic_store.backends.transfers import MemoryReader, TransferCanceledError
from ciuic_store.manifest import DamagedCheckpointError, ShardRecord, read_best_checkpoint
from ciuic_store.redaction import redact
from ciuic_store.repository import CheckpointRepository

logger = logging.getLogger(__name__)

BACKOFF_SECONDS = (0.5, 15.0)
IDLE_SECONDS = 1.0
LATE_SHARD_POLL_SECONDS = 0.2
SHARD_POLL_SECONDS = (0.3, 2.0)
SHARD_TIMEOUT_SECONDS = 600.0
"""An incomplete checkpoint is abandoned if S3 is reachable but no further shard arrives for this long."""
SHARD_TIMEOUT_FACTOR = 10
"""The timeout for other pods' shards is at least this multiple of the slowest local shard upload."""
MIN_ORPHAN_AGE = timedelta(hours=24)
"""Objects in S3 that no attempt can use are deleted at this age, when their writer has certainly exited."""
GC_INTERVAL_SECONDS = 3600.0
MAX_MESSAGE_CHARACTERS = 500


@dataclass(frozen=True)
class _PendingCommit:
    """A checkpoint that slot 0 cannot commit until the other pods have uploaded their shards."""

    since: float
    """The monotonic time at which the last shard arrived or the last S3 outage ended."""
    missing: int | None = None
    """The number of shards still missing, or None before the first check."""


class Uploader:
    """Uploads, commits and deletes checkpoints in one background thread."""

    def __init__(
        self,
        *,
        repository: CheckpointRepository,
        claim: Callable[[], bool],
        owns: Callable[[int], bool],
        on_commit: Callable[[], None],
        deletion_seconds: float,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Create the uploader without starting its thread.

        `claim` takes ownership of the run before each commit, and `owns` checks ownership before each deletion.
        `on_commit` is called after a manifest is written and before `get_state` reports it. A directive permits
        deletions for `deletion_seconds`.
        """
        self._repository = repository
        self._claim = claim
        self._owns = owns
        self._on_commit = on_commit
        self._deletion_seconds = deletion_seconds
        self._clock = clock
        self._lock = threading.Lock()
        """Guards the fields below. It is never held during an S3 request."""
        self._context = UploadContext()
        self._uncommitted: dict[CheckpointId, _PendingCommit] = {}
        """On slot 0, the uploaded checkpoints that are not known to have a manifest."""
        self._abandoned: set[CheckpointId] = set()
        self._slowest_shard_seconds = 0.0
        """The duration of this pod's slowest shard upload."""
        self._size_bytes, self._bytes_per_second = 0, 0.0
        """The size and speed of this pod's last complete upload."""
        self._committed: CheckpointId | None = None
        self._failing_since: float | None = None
        self._parts_at_last_failure = 0
        """The number of upload parts that S3 had accepted at the time of the last failure."""
        self._waiting_since: float | None = None
        """The monotonic time since which uploads have been pending without any of them completing."""
        self._message = ""
        self._recorded_rollback_attempt = 0
        """The last attempt whose rollback has been recorded in S3 or needed no record."""
        self._last_gc_at = float("-inf")
        self._deletions: Iterator[CheckpointId] = iter(())
        """Advancing this iterator deletes one expired checkpoint."""
        self._worker = Worker("uploads", self._upload_until_stopped)

    def start(self) -> None:
        self._worker.start()

    # --- Methods for the event loop ---

    @property
    def attempt(self) -> int:
        return self._context.attempt

    def wake(self) -> None:
        self._worker.wake()

    def set_context(self, context: UploadContext) -> None:
        """Switch the uploader to a new attempt and cancel the uploads that it does not need.

        Checkpoints off the lineage are canceled. If the restored checkpoint is itself waiting for upload, older ones are
        canceled too, because they would only occupy buffers. Slot 0 commits its newest uploaded checkpoint again, since
        a restarted agent does not know whether the manifest was written.
        """
        newest = max(self._list_uploaded(context), default=None) if context.commits else None
        with self._lock:
            if context.attempt != self._context.attempt:
                self._committed, self._abandoned = None, set()
            self._context = context
            self._uncommitted = {
                candidate: waiting
                for candidate, waiting in self._uncommitted.items()
                if context.commits and context.is_on_lineage(candidate)
            }
            if newest is not None:
                self._uncommitted.setdefault(newest, _PendingCommit(self._clock()))
        pending = context.list_pending()
        superseded = context.restored if context.restored in {snapshot.checkpoint for _, snapshot in pending} else None
        for rank, snapshot in pending:
            if not context.is_on_lineage(snapshot.checkpoint) or (
                superseded is not None and snapshot.checkpoint < superseded
            ):
                _cancel_upload(context.tiers[rank], snapshot.checkpoint)
        self.wake()

    def confirm_attempt(self, attempt: int, keep: RetentionPolicy, now: float) -> None:
        """Update the retention policy and renew the permission to delete checkpoints, if `attempt` is current."""
        with self._lock:
            if attempt == self._context.attempt:
                self._context = replace(self._context, keep=keep, confirmed_at=now)

    def add_replicas(self, tiers: Mapping[int, MemoryTier], checkpoint: CheckpointId) -> None:
        """Take over the upload of another slot's shards of one checkpoint, until the next call of `set_context`."""
        for tier in tiers.values():
            for snapshot in tier.list_snapshots():
                if snapshot.pending and snapshot.checkpoint != checkpoint:
                    _cancel_upload(tier, snapshot.checkpoint)
        with self._lock:
            self._context = replace(self._context, tiers={**tiers, **self._context.tiers})
        self.wake()

    def request_upload(self, checkpoint: CheckpointId) -> None:
        """Mark a memory-only snapshot for upload, because a pod that holds part of it may be deleted."""
        context = self._context
        if not context.is_on_lineage(checkpoint):
            return
        for tier in context.tiers.values():
            with suppress(SnapshotNotFoundError):
                pinned, snapshot = tier.pin(checkpoint)
                with pinned:
                    if not snapshot.persist:
                        pinned.request_upload()
                        logger.info(
                            "uploading checkpoint %s because a pod that holds part of it is terminating", checkpoint
                        )
                        self.wake()

    def get_state(self) -> UploadState:
        """Return the last committed checkpoint, the upload backlog and any current upload error."""
        with self._lock:
            waiting = set(self._uncommitted) | self._list_pending()
            since, now = self._failing_since, self._clock()
            if not waiting:
                self._waiting_since = None
            elif self._waiting_since is None:
                self._waiting_since = now
            return UploadState(
                committed=self._committed,
                pending=len(waiting),
                failing_seconds=now - since if since is not None else 0.0,
                progressing=self._repository.parts_uploaded > self._parts_at_last_failure,
                waiting_seconds=now - self._waiting_since if self._waiting_since is not None else 0.0,
                size_bytes=self._size_bytes,
                bytes_per_second=self._bytes_per_second,
                message=redact(self._message)[:MAX_MESSAGE_CHARACTERS],
            )

    def is_done(self) -> bool:
        """Return whether no checkpoint is waiting to be uploaded or committed by this pod."""
        with self._lock:
            return not self._uncommitted and not self._list_pending()

    def has_pending_shards(self) -> bool:
        """Return whether this pod still has to upload its own part of a checkpoint."""
        return bool(self._list_pending())

    def has_unsaved_snapshot(self) -> bool:
        """Return whether any rank's newest snapshot is not marked for upload to S3."""
        return any(
            snapshots and not snapshots[0].persist
            for snapshots in (tier.list_snapshots() for tier in self._context.tiers.values())
        )

    def _list_pending(self) -> set[CheckpointId]:
        return {snapshot.checkpoint for _, snapshot in self._context.list_pending()}

    def _list_uploaded(self, context: UploadContext) -> set[CheckpointId]:
        return {snapshot.checkpoint for snapshot in context.list_uploaded()}

    # --- Methods for the upload thread ---

    def _upload_until_stopped(self) -> None:
        failures = idle = 0
        while not self._worker.stopping:
            try:
                self._record_rollback()
                made_progress = self._upload_next() or self._commit_next() or self._delete_next()
            except (StoreError, DamagedCheckpointError) as error:
                failures += 1
                self._record_failure(str(error))
            except Exception as error:
                logger.exception("checkpoint upload failed with an unexpected error")
                failures += 1
                self._record_failure(f"internal error: {error!r}")
            else:
                failures = 0
                self._record_success()
                idle = 0 if made_progress else idle + 1
                if not made_progress:
                    self._worker.sleep(self._choose_idle_seconds(idle))
                continue
            low, high = BACKOFF_SECONDS
            self._worker.sleep(random.uniform(0.5, 1.0) * min(high, low * 2 ** min(failures, 10)))

    def _choose_idle_seconds(self, idle: int) -> float:
        low, high = SHARD_POLL_SECONDS
        with self._lock:
            return min(high, low * 1.5 ** min(idle, 10)) if self._uncommitted else IDLE_SECONDS

    def _record_failure(self, message: str) -> None:
        with self._lock:
            first = self._failing_since is None
            if first:
                self._failing_since = self._clock()
            self._message = message
            self._parts_at_last_failure = self._repository.parts_uploaded
        if first:
            logger.warning("checkpoint upload failed and will be retried: %s", message)

    def _record_success(self) -> None:
        with self._lock:
            since, self._failing_since, self._message = self._failing_since, None, ""
            if since is not None:  # other pods could not upload during the outage either, so restart their timeout
                now = self._clock()
                self._uncommitted = {
                    candidate: replace(waiting, since=now) for candidate, waiting in self._uncommitted.items()
                }
        if since is not None:
            logger.info("checkpoint uploads recovered after %.0f s", self._clock() - since)

    def _record_rollback(self) -> None:
        """Record a rollback in S3 immediately, instead of with the attempt's first checkpoint.

        Otherwise a job that is recreated in the meantime would resume from the checkpoints that were rolled back. Nothing
        is written if S3 has no checkpoints, because an attempt record would then suggest that they were lost.
        """
        context = self._context
        is_rollback = any(link.skips for link in context.lineage if link.attempt == context.attempt)
        if not is_rollback or context.slot != 0 or context.attempt == self._recorded_rollback_attempt:
            return
        with suppress(WriteConflictError, RunNotOwnedError):  # the next commit logs these errors
            if self._repository.list_checkpoints():
                if not self._claim():
                    return  # the operator has not requested the claim yet
                self._repository.record_lineage(context.attempt, context.lineage)
        self._recorded_rollback_attempt = context.attempt

    def _upload_next(self) -> bool:
        """Upload all local shards of the newest pending checkpoint. Returns False if no upload is pending."""
        context = self._context
        waiting = [
            (rank, snapshot) for rank, snapshot in context.list_pending() if context.is_on_lineage(snapshot.checkpoint)
        ]
        if not waiting:
            return False
        checkpoint = max(snapshot.checkpoint for _, snapshot in waiting)
        started_at = self._clock()
        uploads: dict[int, Future[int]] = {}
        with ThreadPoolExecutor(len(context.tiers), "shards") as pool:
            while True:  # ranks finish their snapshots at different times, so later ones join the running upload
                for rank, snapshot in context.list_pending():
                    if snapshot.checkpoint == checkpoint and rank not in uploads:
                        uploads[rank] = pool.submit(self._upload_shard, rank, context.tiers[rank], checkpoint)
                if not wait(uploads.values(), LATE_SHARD_POLL_SECONDS).not_done:
                    break
        sizes = [upload.result() for upload in uploads.values()]
        if all(sizes) and len(sizes) == len(context.tiers):
            self._record_throughput(sum(sizes), started_at)
        return True

    def _upload_shard(self, rank: int, tier: MemoryTier, checkpoint: CheckpointId) -> int:
        """Verify and upload one shard. Returns its size in bytes, or 0 if it was skipped."""
        try:
            pinned, snapshot = tier.pin(checkpoint)
        except SnapshotNotFoundError:
            return 0  # the snapshot was overwritten after it was listed
        try:
            with pinned:
                is_uploaded = self._upload(rank, snapshot, pinned.payload())
                pinned.finish_upload()
        finally:
            if not self._context.is_on_lineage(checkpoint):
                tier.discard(checkpoint)  # it was pinned when the other off-lineage snapshots were discarded
        return snapshot.size_bytes if is_uploaded else 0

    def _upload(self, rank: int, snapshot: SnapshotHeader, payload: memoryview) -> bool:
        checkpoint, started_at = snapshot.checkpoint, self._clock()
        record = ShardRecord(
            rank=rank,
            world_size=snapshot.world_size,
            checkpoint=checkpoint,
            size_bytes=snapshot.size_bytes,
            crc32s=(),
            best=read_best_checkpoint(payload),
        )
        body = MemoryReader(payload, lambda: self._context.is_on_lineage(checkpoint), snapshot.crc32)
        try:
            self._repository.put_shard(record, body)
        except TransferCanceledError:
            logger.info("canceled the upload of checkpoint %s, which is not on the current lineage", checkpoint)
            return False
        except ShardCorrupt:
            logger.warning(
                "skipping the upload of a corrupt snapshot: the in-memory snapshot %s of rank %s fails its checksum",
                checkpoint,
                rank,
            )
            self._abandon(checkpoint)
            return False
        self._slowest_shard_seconds = max(self._slowest_shard_seconds, self._clock() - started_at)
        # Queue the commit before marking the upload as finished, so that `is_done` is never true in between.
        self._queue_commit(checkpoint)
        return True

    def _record_throughput(self, size_bytes: int, started_at: float) -> None:
        seconds = self._clock() - started_at
        with self._lock:
            self._size_bytes, self._bytes_per_second = size_bytes, size_bytes / seconds if seconds > 0 else 0.0

    def _queue_commit(self, checkpoint: CheckpointId) -> None:
        with self._lock:
            self._waiting_since = None
            context = self._context
            if context.commits and context.is_on_lineage(checkpoint) and checkpoint not in self._abandoned:
                self._uncommitted[checkpoint] = _PendingCommit(self._clock())

    def _commit_next(self) -> bool:
        """Commit the oldest checkpoint whose shards are all in S3, and return whether there was one.

        Committing a newer one first would supersede it, although it may have the best evaluation loss.
        """
        context = self._context
        with self._lock:
            waiting = sorted(self._uncommitted)
        corruption: DamagedCheckpointError | None = None
        for checkpoint in waiting:
            try:
                if not self._claim():
                    return False
                missing = self._repository.commit(checkpoint, context.lineage)
            except (WriteConflictError, RunNotOwnedError) as error:
                logger.warning("checkpoint %s cannot be committed: %s", checkpoint, error)
                self._abandon(checkpoint)
                continue
            except DamagedCheckpointError as error:
                corruption = corruption or error
                continue
            if not missing:
                self._record_commit(checkpoint)
                self._deletions = self._delete_expired(context)
                self._delete_next()  # free space now, or a bucket with a quota may reject the next upload
                return True
            if self._has_commit_timed_out(checkpoint, len(missing)):
                logger.warning(
                    "checkpoint %s cannot be committed: timed out waiting for the shards of ranks %s",
                    checkpoint,
                    missing[:8],
                )
                self._abandon(checkpoint)
        if corruption is not None:
            raise corruption
        return False

    def _has_commit_timed_out(self, checkpoint: CheckpointId, missing: int) -> bool:
        with self._lock:
            pending = self._uncommitted.get(checkpoint)
            if pending is None:
                return False
            if pending.missing is None or missing < pending.missing:
                since = pending.since if pending.missing is None else self._clock()
                self._uncommitted[checkpoint] = pending = _PendingCommit(since, missing)
            timeout_seconds = max(SHARD_TIMEOUT_SECONDS, SHARD_TIMEOUT_FACTOR * self._slowest_shard_seconds)
            return self._failing_since is None and self._clock() - pending.since > timeout_seconds

    def _record_commit(self, checkpoint: CheckpointId) -> None:
        self._on_commit()
        self._recorded_rollback_attempt = 0  # S3 now has a checkpoint, so a rollback may need a record after all
        with self._lock:
            self._waiting_since = None
            if self._context.is_on_lineage(checkpoint):
                self._committed = max(checkpoint, self._committed or checkpoint)
            # Older ones that still wait for a shard are superseded.
            self._uncommitted = {
                candidate: waiting
                for candidate, waiting in self._uncommitted.items()
                if candidate.step > checkpoint.step
            }
        logger.info("checkpoint %s committed to the store", checkpoint)

    def _abandon(self, checkpoint: CheckpointId) -> None:
        """Stop trying to commit a checkpoint that cannot be completed."""
        with self._lock:
            self._abandoned.add(checkpoint)
            self._uncommitted.pop(checkpoint, None)

    def _delete_next(self) -> bool:
        """Delete one expired checkpoint, if any. Deleting thousands of shards takes minutes, so uploads have priority."""
        deleted = next(self._deletions, None)
        if deleted is not None:
            logger.info("deleted checkpoint %s from the store", deleted)
        return deleted is not None

    def _delete_expired(self, context: UploadContext) -> Iterator[CheckpointId]:
        keep = self._context.keep

        def is_confirmed() -> bool:
            current = self._context
            is_fresh = self._clock() - current.confirmed_at < self._deletion_seconds
            return (current.attempt, current.keep) == (context.attempt, keep) and is_fresh

        def may_delete() -> bool:
            return is_confirmed() and self._owns(context.attempt)

        if context.attempt and is_confirmed():
            yield from self._repository.delete_expired(context.attempt, context.lineage, keep, may_delete)
            if self._clock() - self._last_gc_at > GC_INTERVAL_SECONDS:
                before = datetime.now(UTC) - MIN_ORPHAN_AGE
                yield from self._repository.delete_abandoned(context.attempt, context.lineage, before, may_delete)
                self._last_gc_at = self._clock()


def _cancel_upload(tier: MemoryTier, checkpoint: CheckpointId) -> None:
    try:
        pinned, _ = tier.pin(checkpoint)
    except SnapshotNotFoundError:
        return
    with pinned:
        pinned.finish_upload()
