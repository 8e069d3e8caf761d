"""Moves checkpoints from a `CheckpointSource` to the store. Slot 0 also commits them and deletes expired ones.

Lifecycle of a checkpoint. It is *pending* while the source lists an upload of it. Once this pod has uploaded a shard,
slot 0 also counts it as *uncommitted*, and polls the store until the shards of all pods are there. It is then
*committed*. It is *abandoned* instead if its data is damaged, another job owns the run, a newer one is committed, or
shards stop arriving.

Pods coordinate only through the store, so uploads and commits continue while the operator is unreachable. One thread
does the work in order of value: uploads, commits, updates, and deletions last, which can take minutes. After an
error it backs off and starts over, which is safe because every step is idempotent.

Retention runs after each commit, whenever the store is full, and at intervals in between. Until an attempt has
committed a checkpoint or needs space for one, retention only removes leftovers, because the attempt may yet fall back
to an older one.

Invariants:

- A checkpoint becomes uncommitted before it stops being pending. `is_done` is therefore never true in between, when the
  pod could be deleted with a checkpoint that has no manifest.
- Each step reads the `UploadContext` once, and uses only that one for what it writes.
- Only checkpoints on the current lineage are uploaded or committed. A running upload is canceled when it leaves it.
- Retention first pins the checkpoints from which a script has not provably continued; see `resume_pins.py`.
- Deletion requires a recent directive and ownership of the run, because a disconnected attempt must not delete
  checkpoints that its successor needs.
"""

import logging
import random
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial

from ciuic.protocol.records import CheckpointId
from ciuic.protocol.units import format_bytes
from ciuic.system.priority import yield_to_ranks
from ciuic_agent.checkpoints.resume_pins import ResumePins
from ciuic_agent.checkpoints.run_scanner import RunNotOwnedError
from ciuic_agent.checkpoints.source import CheckpointSource, SourceDamagedError, Upload, UploadContext
from ciuic_agent.threads import Worker
from ciuic_api.backoff import backoff_seconds
from ciuic_api.wire.messages import PinOrders, RetentionPolicy, UploadState
from ciuic_store.backends.base import StoreError, StoreFullError, WriteConflictError
from ciuic_store.backends.transfers import TransferCanceledError
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.repository import CheckpointRepository
from ciuic_store.retention import MIN_ABANDONED_AGE, Cause, Inventory, Traits, select_deletions
from ciuic_store.tiers import ShardObject
from ciuic_store.volume_watch import DEADLINE_SECONDS

logger = logging.getLogger(__name__)

BACKOFF_SECONDS = (1.0, 15.0)
IDLE_SECONDS = 1.0
LATE_SHARD_POLL_SECONDS = 0.2
SHARD_POLL_SECONDS = (0.3, 2.0)
SHARD_TIMEOUT_SECONDS = 600.0
"""An incomplete checkpoint is abandoned if the store is reachable but no further shard arrives for this long."""
SHARD_TIMEOUT_FACTOR = 10
"""The timeout for other pods' shards is at least this multiple of the slowest local shard upload."""
RETENTION_SECONDS = (30.0, 600.0)
"""Without a commit, retention runs at the first interval in a new attempt or while uploads wait, and else at the
second."""
GC_INTERVAL_SECONDS = 3600.0
MAX_CONCURRENT_UPLOADS = 64


@dataclass
class _PendingCommit:
    """A checkpoint that slot 0 cannot commit until the other pods have uploaded their shards.

    Only the upload thread changes it.
    """

    since: float
    """The monotonic time at which the last shard arrived or the last store outage ended."""
    missing: int = 0
    """The number of shards still missing, or 0 before the first check."""
    chunks: int = 0


class Uploader:
    """Uploads, commits and deletes checkpoints in one background thread."""

    def __init__(
        self,
        *,
        source: CheckpointSource,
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
        self._source = source
        self._repository = repository
        self._claim = claim
        self._owns = owns
        self._on_commit = on_commit
        self._deletion_seconds = deletion_seconds
        self._clock = clock
        self._lock = threading.Lock()
        """Guards the fields below. It is never held during a store request."""
        self._context = UploadContext()
        self._uncommitted: dict[CheckpointId, _PendingCommit] = {}
        """On slot 0, the uploaded checkpoints that are not known to have a manifest."""
        self._abandoned: set[CheckpointId] = set()
        self._slowest_shard_seconds = 0.0
        """The duration of this pod's slowest shard upload."""
        self._size_bytes = 0
        self._bytes_per_second = 0.0
        """The size and speed of this pod's last complete upload."""
        self._committed: CheckpointId | None = None
        self._failing_since: float | None = None
        self._parts_at_last_failure = 0
        """The number of upload parts that the store had accepted at the time of the last failure."""
        self._waiting_since: float | None = None
        """The monotonic time since which uploads have been pending without any of them completing."""
        self._parts_at_progress = 0
        self._progress_at = clock()
        """The number of accepted parts, and the monotonic time at which this pod's uploads last advanced or were
        idle."""
        self._message = ""
        self._recorded_rollback_attempt = 0
        """The last attempt whose rollback has been recorded in the store or needed no record."""
        self._last_gc_at = float("-inf")
        self._retention_at = clock()
        """The monotonic time at which retention last began or the attempt changed."""
        self._inventoried_attempt: int | None = None
        self._applied_policy: tuple[int, RetentionPolicy] | None = None
        """The attempt and the policy of the last retention, if it has deleted everything that the policy allows."""
        self._pins = ResumePins(repository)
        self._seen_orders = PinOrders()
        self._pinned_step: int | None = None
        """The `finite_step` for which a checkpoint has been pinned since the last commit."""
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

        Slot 0 commits its newest uploaded checkpoint again, since a restarted agent does not know whether the manifest
        was written.
        """
        newest = max(filter(context.is_on_lineage, self._source.follow(context)), default=None)
        with self._lock:
            previous = self._context
            self._context = context
            if context.attempt != previous.attempt:
                self._committed = None
                self._abandoned = set()
                self._retention_at = self._clock()
                self._last_gc_at = float("-inf")
            self._uncommitted = {
                candidate: waiting
                for candidate, waiting in self._uncommitted.items()
                if context.commits and self._is_wanted(candidate, previous)
            }
            if context.commits and newest is not None:
                self._uncommitted.setdefault(newest, _PendingCommit(self._clock()))
        self.wake()

    def confirm_attempt(self, attempt: int, keep: RetentionPolicy, now: float) -> None:
        """Update the retention policy and renew the permission to delete checkpoints, if `attempt` is current."""
        with self._lock:
            if attempt == self._context.attempt:
                self._context = replace(self._context, keep=keep, confirmed_at=now)

    def add_replicas(self, checkpoint: CheckpointId) -> None:
        """Take over the upload of another slot's shards of one checkpoint, until the next call of `set_context`."""
        with self._lock:
            if 0 in self._source.add_replicas(checkpoint):
                self._context = replace(self._context, replaces_slot_zero=True)
        self.wake()

    def request_upload(self, checkpoint: CheckpointId) -> None:
        """Upload a checkpoint that was meant to stay in the pods, because a pod that holds part of it may be
        deleted."""
        if self._context.is_on_lineage(checkpoint) and self._source.request_upload(checkpoint):
            logger.info("uploading checkpoint %s because a pod that holds part of it is terminating", checkpoint)
            self.wake()

    def get_state(self, blocked_volume: str | None = None) -> UploadState:
        """Return the last committed checkpoint, the upload backlog and any current upload error.

        An access to `blocked_volume` never raises an error, so an upload that stalls meanwhile counts as failing.
        Call this periodically, because progress is only noticed here.
        """
        with self._lock:
            pending = {upload.checkpoint for upload in self._list_pending(self._context)}
            has_update = self._source.has_final_update()
            waiting = len(self._uncommitted.keys() | pending) or int(has_update)
            now = self._clock()
            parts = self._repository.store.parts_uploaded
            if not (pending or has_update) or parts != self._parts_at_progress:
                self._parts_at_progress = parts
                self._progress_at = now
            if not waiting:
                self._waiting_since = None
            elif self._waiting_since is None:
                self._waiting_since = now

            failing_seconds = _measure_seconds(self._failing_since, now)
            is_progressing = parts > self._parts_at_last_failure
            message = self._message
            if blocked_volume is not None and now - self._progress_at > DEADLINE_SECONDS:
                failing_seconds = max(failing_seconds, now - self._progress_at)
                is_progressing = False
                message = f"the volume of {blocked_volume} is not responding"
            has_inventory = self._inventoried_attempt == self._context.attempt
            return UploadState(
                committed=self._committed,
                pending=waiting,
                failing_seconds=failing_seconds,
                progressing=is_progressing,
                waiting_seconds=_measure_seconds(self._waiting_since, now),
                size_bytes=self._size_bytes,
                bytes_per_second=self._bytes_per_second,
                message=message,
                stored=self._repository.retention.stored if has_inventory else None,
            )

    def is_done(self) -> bool:
        """Return whether nothing is waiting to be found, uploaded or committed by this pod."""
        with self._lock:
            if not self._source.is_settled() or self._uncommitted or self.has_own_upload():
                return False
            return self._get_step_to_pin() is None

    def has_pending_shards(self) -> bool:
        """Return whether this pod still has to upload its own part of a checkpoint."""
        return bool(self._list_pending(self._context))

    def has_own_upload(self) -> bool:
        """Return whether this pod has files that would be lost with it, whatever the other pods do."""
        return self.has_pending_shards() or self._source.has_final_update()

    def may_have_unsaved_checkpoint(self) -> bool:
        """Return whether a checkpoint may still become pending although the ranks have exited."""
        return self._source.may_have_unsaved_checkpoint(self._context)

    def _list_pending(self, context: UploadContext) -> list[Upload]:
        return [upload for upload in self._source.list_pending() if context.is_on_lineage(upload.checkpoint)]

    def _is_wanted(self, checkpoint: CheckpointId, origin: UploadContext) -> bool:
        """Return whether the current context can use a checkpoint whose upload began in the context `origin`."""
        current = self._context
        return current.is_on_lineage(checkpoint) and current.shard_count == origin.shard_count

    # --- Methods for the upload thread ---

    def work_once(self) -> bool:
        """Do the most valuable piece of work, and return False if there was none. Raises the errors of the store."""
        self._record_rollback()
        self._pin_finite_checkpoint()
        if not self._source.has_bounded_backlog and self.has_pending_shards():
            # The uploads may never catch up, so they must not postpone commits. A damaged record is reported later.
            with suppress(DamagedCheckpointError):
                if self._commit_next():
                    return True
        return (
            self._upload_next()
            or self._commit_next()
            or self._upload_update()
            or self._delete_next()
            or self._begin_due_retention()
        )

    def _upload_until_stopped(self) -> None:
        """Repeat `work_once`. The pause grows while it fails, and while slot 0 waits for the shards of other pods."""
        yield_to_ranks()
        failures = idle_rounds = 0
        while not self._worker.stopping:
            try:
                made_progress = self.work_once()
            except Exception as error:  # noqa: BLE001 - every failure is reported and retried
                failures += 1
                self._record_failure(self._handle_error(error))
                self._worker.sleep(random.uniform(0.5, 1.0) * backoff_seconds(failures, *BACKOFF_SECONDS))
                continue
            failures = 0
            self._record_success()
            if made_progress:
                idle_rounds = 0
            else:
                idle_rounds += 1
                self._worker.sleep(self._choose_idle_seconds(idle_rounds))

    def _handle_error(self, error: Exception) -> str:
        """Return the message for a failure, after freeing what space can be freed in a full store."""
        if isinstance(error, StoreFullError):
            return f"{error}{self._free_space()}"
        if isinstance(error, (StoreError, DamagedCheckpointError)):
            return str(error)
        if isinstance(error, OSError):
            return f"the pod cannot read its own files: {error}; check the volume that holds them"
        logger.error("checkpoint upload failed with an unexpected error", exc_info=error)
        return f"internal error: {error!r}"

    def _choose_idle_seconds(self, idle_rounds: int) -> float:
        with self._lock:
            if not self._uncommitted:
                return IDLE_SECONDS
        shortest, longest = SHARD_POLL_SECONDS
        return min(longest, shortest * 1.5 ** min(idle_rounds, 10))

    def _record_failure(self, message: str) -> None:
        with self._lock:
            first = self._failing_since is None
            if first:
                self._failing_since = self._clock()
            self._message = message
            self._parts_at_last_failure = self._repository.store.parts_uploaded
        if first:
            logger.warning("checkpoint upload failed and will be retried: %s", message)

    def _record_success(self) -> None:
        with self._lock:
            since = self._failing_since
            self._failing_since = None
            self._message = ""
            if since is not None:  # other pods could not upload during the outage either, so restart their timeout
                for waiting in self._uncommitted.values():
                    waiting.since = self._clock()
        if since is not None:
            logger.info("checkpoint uploads recovered after %.0f s", self._clock() - since)

    def _record_rollback(self) -> None:
        """Record a rollback in the store immediately, instead of with the attempt's first checkpoint.

        Otherwise a job that is recreated in the meantime would resume from the checkpoints that were rolled back.
        Nothing is written if the store has no checkpoints, because an attempt record would then suggest that they were
        lost.
        """
        context = self._context
        is_rollback = any(link.skipped_samples for link in context.lineage if link.attempt == context.attempt)
        if not is_rollback or context.slot != 0 or context.attempt == self._recorded_rollback_attempt:
            return
        with suppress(WriteConflictError, RunNotOwnedError):  # the next commit logs these errors
            if self._repository.catalog.list_checkpoints():
                if not self._claim():
                    return  # the operator has not requested the claim yet
                self._repository.attempts.record_lineage(context.attempt, context.lineage)
        self._recorded_rollback_attempt = context.attempt

    def _get_step_to_pin(self) -> int | None:
        """Return the last step before training diverged, if slot 0 has yet to pin a checkpoint for it."""
        context = self._context
        step = context.keep.pins.finite_step
        if not context.commits or step == self._pinned_step:
            return None
        return step

    def _pin_finite_checkpoint(self) -> None:
        if (step := self._get_step_to_pin()) is not None:
            self._pins.pin_finite(step, self._context.is_on_lineage)
            self._pinned_step = step

    def _upload_next(self) -> bool:
        """Upload this pod's part of the most urgent checkpoint. Returns False if no upload is pending."""
        context = self._context
        pending = self._list_pending(context)
        if not pending:
            return False
        checkpoint = pending[0].checkpoint
        started_at = self._clock()
        running: dict[Upload, Future[int]] = {}
        with ThreadPoolExecutor(MAX_CONCURRENT_UPLOADS, "shards") as pool:
            while True:  # ranks finish their snapshots at different times, so later ones join the running upload
                for upload in self._list_pending(context):
                    if upload.checkpoint == checkpoint and upload not in running:
                        running[upload] = pool.submit(self._upload, upload, context)
                if not wait(running.values(), LATE_SHARD_POLL_SECONDS).not_done:
                    break
        sizes = [future.result() for future in running.values()]
        if all(sizes) and len(sizes) == self._source.count_uploads():
            seconds = self._clock() - started_at
            with self._lock:
                self._size_bytes = sum(sizes)
                self._bytes_per_second = self._size_bytes / seconds if seconds > 0 else 0.0
        return True

    def _upload(self, upload: Upload, context: UploadContext) -> int:
        """Upload one piece of a checkpoint. Returns its size in bytes, or 0 if it was skipped."""
        checkpoint = upload.checkpoint
        started_at = self._clock()
        size_bytes = 0

        def put_shard(shard: ShardObject | None) -> None:
            nonlocal size_bytes
            if shard is None:
                self._queue_commit(checkpoint, context)
                return
            self._repository.writer.put_shard(shard.record, shard.body)
            self._slowest_shard_seconds = max(self._slowest_shard_seconds, self._clock() - started_at)
            self._queue_commit(checkpoint, context)
            size_bytes = shard.record.size_bytes + sum(shard.record.chunks.values())

        try:
            self._source.upload(upload, put_shard, lambda: self._is_wanted(checkpoint, context))
        except TransferCanceledError:
            logger.info("canceled the upload of checkpoint %s, which is not on the current lineage", checkpoint)
        except SourceDamagedError as error:
            logger.warning("skipping the upload of checkpoint %s: %s", checkpoint, error)
            self._abandon(checkpoint)
        return size_bytes

    def _upload_update(self) -> bool:
        """Store the source's update, if any. It yields to a new shard, and does not delay a commit."""
        upload = partial(self._source.upload_update, lambda: not self.has_pending_shards())
        if not self._uncommitted:
            return upload()
        with ThreadPoolExecutor(1, "update") as pool:
            update = pool.submit(upload)
            while wait([update], SHARD_POLL_SECONDS[1]).not_done:
                with suppress(StoreError, DamagedCheckpointError):  # The next round reports it.
                    self._commit_next()
        return update.result()

    def _queue_commit(self, checkpoint: CheckpointId, origin: UploadContext) -> None:
        """Note that a shard is in the store. On slot 0, its checkpoint now waits for the other shards."""
        with self._lock:
            self._waiting_since = None
            self._parts_at_progress = self._repository.store.parts_uploaded
            self._progress_at = self._clock()  # A small shard has no parts.
            if self._context.commits and self._is_wanted(checkpoint, origin) and checkpoint not in self._abandoned:
                self._uncommitted[checkpoint] = _PendingCommit(self._clock())

    def _commit_next(self) -> bool:
        """Commit the oldest checkpoint whose shards are all in the store, and return whether there was one.

        Committing a newer one first would supersede it, although it may have the best evaluation loss.
        """
        with self._lock:
            context = self._context
            waiting = sorted(self._uncommitted)
        corruption: DamagedCheckpointError | None = None
        for checkpoint in waiting:
            try:
                if not self._claim():
                    return False
                missing = self._repository.writer.commit(checkpoint, context.lineage, context.shard_count)
            except (WriteConflictError, RunNotOwnedError) as error:
                logger.warning("checkpoint %s cannot be committed: %s", checkpoint, error)
                self._abandon(checkpoint)
                continue
            except DamagedCheckpointError as error:
                corruption = corruption or error
                continue
            if not missing:
                self._record_commit(checkpoint)
                self._deletions = self._apply_retention(context, has_committed=True)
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
        """Each shard or chunk that arrives restarts the timeout. Other pods may have many more files than slot 0."""
        with self._lock:
            pending = self._uncommitted.get(checkpoint)
            committed = self._committed
        if pending is None:
            return False
        if missing < pending.missing:
            pending.since = self._clock()
            pending.chunks = 0
        pending.missing = missing
        timeout_seconds = max(SHARD_TIMEOUT_SECONDS, SHARD_TIMEOUT_FACTOR * self._slowest_shard_seconds)
        is_late = self._failing_since is None and self._clock() - pending.since > timeout_seconds
        is_superseded = committed is not None and checkpoint < committed  # Other pods may have skipped it.
        if not is_late and not is_superseded:
            return False
        chunks = self._repository.chunks.count_chunks(checkpoint)
        if chunks <= pending.chunks:
            return True
        pending.since = self._clock()
        pending.chunks = chunks
        return False

    def _record_commit(self, checkpoint: CheckpointId) -> None:
        """Report a commit, and stop waiting for the older checkpoints that it supersedes."""
        self._on_commit()
        self._recorded_rollback_attempt = 0  # The store now has a checkpoint, so a rollback may need a record after all
        with self._lock:
            self._waiting_since = self._pinned_step = None
            if self._context.is_on_lineage(checkpoint):
                self._committed = max(checkpoint, self._committed or checkpoint)
            # Older ones that still wait for a shard are superseded.
            self._abandoned = {candidate for candidate in self._abandoned if candidate > checkpoint}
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
        self._source.abandon(checkpoint)

    # --- Retention, in the upload thread ---

    def _delete_next(self) -> bool:
        """Delete one expired checkpoint, if any.

        Deleting thousands of shards takes minutes, so uploads have priority.
        """
        deleted = next(self._deletions, None)
        if deleted is not None:
            logger.info("deleted checkpoint %s from the store", deleted)
        return deleted is not None

    def _begin_due_retention(self) -> bool:
        """Apply retention without a commit. The store may be full for another pod, or the policy may have changed."""
        context = self._context
        (short_seconds, long_seconds) = RETENTION_SECONDS
        with self._lock:
            is_waiting = any(self._clock() - pending.since > short_seconds for pending in self._uncommitted.values())
        has_committed = self._committed is not None and self._committed.attempt == context.attempt
        is_new = self._inventoried_attempt != context.attempt
        is_unapplied = has_committed and self._applied_policy != (context.attempt, context.keep)
        interval_seconds = short_seconds if is_waiting or is_new or is_unapplied else long_seconds
        is_due = self._clock() - self._retention_at >= interval_seconds
        orders = context.keep.pins
        needs_pin = orders != self._seen_orders and bool(orders.unverified or orders.abandoned)
        if not context.commits or not (is_due or needs_pin):
            return False
        self._deletions = self._apply_retention(context, has_committed=has_committed, needs_space=is_waiting)
        return self._delete_next()

    def _free_space(self) -> str:
        """Delete all that retention allows from a full store. Returns a sentence about the result, if there is one."""
        context = self._context
        if not context.commits:
            return ""
        self._deletions = self._apply_retention(context, needs_space=True)
        while self._delete_next():
            pass
        stored = self._repository.retention.stored
        if self._applied_policy is None or stored is None:
            return ""
        return (
            f". Everything that checkpoint.keep and the pins allow has been deleted. Checkpoints left: {stored.count}"
            f" ({format_bytes(stored.size_bytes)}); see `kubectl deepseek checkpoints list`"
        )

    def _apply_retention(
        self, context: UploadContext, *, has_committed: bool = False, needs_space: bool = False
    ) -> Iterator[CheckpointId]:
        """Delete one checkpoint per iteration. An error is only logged, because it does not affect uploads."""
        self._retention_at = self._clock()
        self._applied_policy = None
        self._seen_orders = self._context.keep.pins
        try:
            yield from self._delete_unneeded(context, has_committed, needs_space)
        except StoreError as error:
            logger.warning("cannot delete old objects from the store: %s", error)
        except Exception:
            logger.exception("deleting old objects from the store failed with an unexpected error")

    def _delete_unneeded(
        self, context: UploadContext, has_committed: bool, needs_space: bool
    ) -> Iterator[CheckpointId]:
        """Pin, list the run, and delete what the policy does not retain. Each deletion needs a fresh permission."""
        keep = self._context.keep
        now = datetime.now(UTC)

        def is_confirmed() -> bool:
            current = self._context
            is_fresh = self._clock() - current.confirmed_at < self._deletion_seconds
            return (current.attempt, current.keep) == (context.attempt, keep) and is_fresh

        def may_delete() -> bool:
            return is_confirmed() and self._owns(context.attempt)

        if not context.attempt or not is_confirmed():
            return
        self._pin_finite_checkpoint()
        unpinned = self._pins.apply(keep.pins)
        run = self._repository.retention.take_inventory(context.attempt, context.lineage, now - MIN_ABANDONED_AGE)
        self._inventoried_attempt = context.attempt
        run = self._add_local_knowledge(run, context, unpinned, needs_space=needs_space)
        causes = select_deletions(run, keep)
        applies_policy = has_committed or needs_space
        if not applies_policy:
            causes = {checkpoint: cause for checkpoint, cause in causes.items() if cause is Cause.INCOMPLETE}
        deleted = 0
        for checkpoint in self._repository.retention.delete_checkpoints(causes, may_delete):
            deleted += 1
            if run.committed.get(checkpoint, Traits()).chunks:  # The next upload may leave no time for the rest.
                self._repository.retention.delete_unused_chunks(run, may_delete)
            yield checkpoint
        if needs_space or (not deleted and any(traits.chunks for traits in run.committed.values())):
            self._repository.retention.delete_unused_chunks(run, may_delete)
        if applies_policy and deleted == len(causes):
            self._applied_policy = context.attempt, keep

        is_gc_due = self._clock() - self._last_gc_at > GC_INTERVAL_SECONDS
        if is_gc_due:
            self._last_gc_at = self._clock()
            self._repository.leftovers.delete_old_records(run, now, may_delete)
        if is_gc_due or needs_space:
            self._repository.leftovers.abort_stale_uploads(run, now, may_delete)

    def _add_local_knowledge(
        self, run: Inventory, context: UploadContext, unpinned: set[CheckpointId], *, needs_space: bool
    ) -> Inventory:
        """Protect the checkpoints that this pod may still pin or commit. If space is needed, give up the older ones."""
        local = set(filter(context.is_on_lineage, self._source.list_local()))
        with self._lock:
            in_use = {*local, *self._uncommitted, *(upload.checkpoint for upload in self._list_pending(context))}
        run = replace(run, protected=run.protected | unpinned | (in_use - run.committed.keys()))
        if needs_space and context.slot == 0:
            # An automatic save supersedes nothing, because an older save of the script may be found after it.
            own_saves = local.difference(self._source.list_automatic_saves())
            run = replace(run, superseded_before=max(own_saves, default=None))
        return run


def _measure_seconds(since: float | None, now: float) -> float:
    return 0.0 if since is None else now - since
