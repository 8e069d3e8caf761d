"""Upload of snapshots from the memory tier to S3. Slot 0 also commits checkpoints and deletes expired ones.

Uploads and commits continue while the operator is unreachable. Deletion requires a recent directive and ownership of
the run, because a disconnected attempt must not delete checkpoints that its successor needs.
"""

import logging
import random
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta

from ciuic_api.wire.lineage import CheckpointId
from ciuic_api.wire.messages import RetentionPolicy, UploadState
from ciuic_trainer.checkpointing.manifest import (
    DamagedCheckpointError,
    ShardRecord,
    compute_checksums,
    read_best_checkpoint,
)
from ciuic_trainer.checkpointing.memory_tier import (
    MemoryTier,
    PinnedBuffer,
    ShardCorrupt,
    SnapshotHeader,
    SnapshotNotFoundError,
)
from ciuic_trainer.checkpointing.repository import CheckpointRepository
from ciuic_trainer.storage.memory_reader import MemoryReader, TransferCanceledError
from ciuic_trainer.storage.s3 import StoreError, WriteConflictError
from ciuic_trainer.system.redaction import redact

from .run_scanner import NotOurs
from .upload_context import Orders

logger = logging.getLogger(__name__)

BACKOFF_SECONDS = (0.5, 15.0)
IDLE_SECONDS = 1.0
WAIT_FOR_SHARDS_SECONDS = (0.3, 2.0)
GIVE_UP_SECONDS = 600.0
"""An incomplete checkpoint is abandoned if S3 is reachable but no further shard arrives for this long."""
SLOWER = 10
"""The timeout for other pods' shards is at least this multiple of the slowest local shard upload."""
ORPHANS_AFTER = timedelta(hours=24)
"""Objects in S3 that no attempt can use are deleted at this age, when their writer has certainly exited."""
SWEEP_EVERY_SECONDS = 3600.0
MESSAGE_CHARACTERS = 500


@dataclass(frozen=True)
class _Waiting:
    """A checkpoint that slot 0 cannot commit until the other pods have uploaded their shards."""

    since: float
    """The monotonic time at which the last shard arrived or the last S3 outage ended."""
    missing: int | None = None
    """The number of shards still missing, or None before the first check."""


class Uploads:
    """Uploads, commits and deletes checkpoints in one background thread."""

    def __init__(
        self,
        *,
        run: CheckpointRepository,
        world_size: int,
        claim: Callable[[], bool],
        owns: Callable[[int], bool],
        committing: Callable[[], None],
        deletion_seconds: float,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Create the uploader without starting its thread.

        `claim` takes ownership of the run before each commit, and `owns` checks ownership before each deletion.
        `on_commit` is called after a manifest is written and before `get_state` reports it. A directive permits
        deletions for `deletion_seconds`.
        """
        self._run = run
        self._world_size = world_size
        self._claim = claim
        self._owns = owns
        self._committing = committing
        self._deletion_seconds = deletion_seconds
        self._clock = clock
        self._lock = threading.Lock()
        """Guards the fields below. It is never held during an S3 request."""
        self._orders = Orders()
        self._uncommitted: dict[CheckpointId, _Waiting] = {}
        """On slot 0, the uploaded checkpoints that are not known to have a manifest."""
        self._given_up: set[CheckpointId] = set()
        self._shard_seconds = 0.0
        """The duration of this pod's slowest shard upload."""
        self._committed: CheckpointId | None = None
        self._failing_since: float | None = None
        self._taken_before = 0
        """The number of upload parts that S3 had accepted at the time of the last failure."""
        self._waiting_since: float | None = None
        """The monotonic time since which uploads have been pending without any of them completing."""
        self._message = ""
        self._went_back = 0
        """The last attempt whose rollback has been recorded in S3 or needed no record."""
        self._swept_at = float("-inf")
        self._deleting: Iterator[CheckpointId] = iter(())
        """Advancing this iterator deletes one expired checkpoint."""
        self._woken = threading.Event()

    def start(self) -> None:
        threading.Thread(target=self._work, name="uploads", daemon=True).start()

    # --- Methods for the event loop ---

    @property
    def attempt(self) -> int:
        return self._orders.attempt

    def wake(self) -> None:
        self._woken.set()

    def order(self, orders: Orders) -> None:
        """Switch the uploader to a new attempt and cancel the uploads that it does not need.

        Checkpoints off the lineage are canceled. If the restored checkpoint is itself waiting for upload, older ones are
        canceled too, because they would only occupy buffers. Slot 0 commits its newest uploaded checkpoint again, since
        a restarted agent does not know whether the manifest was written.
        """
        newest = max((held.checkpoint for held in orders.uploaded()), default=None) if orders.slot == 0 else None
        with self._lock:
            if orders.attempt != self._orders.attempt:
                self._committed, self._given_up = None, set()
            self._orders = orders
            self._uncommitted = {c: waiting for c, waiting in self._uncommitted.items() if orders.count(c)}
            if newest is not None:
                self._uncommitted.setdefault(newest, _Waiting(self._clock()))
        pending = orders.pending()
        superseded = orders.restored if orders.restored in {held.checkpoint for _, held in pending} else None
        for rank, held in pending:
            if not orders.count(held.checkpoint) or (superseded is not None and held.checkpoint < superseded):
                _settle(orders.tiers[rank], held.checkpoint)
        self.wake()

    def confirm(self, attempt: int, keep: RetentionPolicy, at: float) -> None:
        """Update the retention policy and renew the permission to delete checkpoints, if `attempt` is current."""
        with self._lock:
            if attempt == self._orders.attempt:
                self._orders = replace(self._orders, keep=keep, confirmed_at=at)

    def save(self, checkpoint: CheckpointId) -> None:
        """Mark a memory-only snapshot for upload, because a pod that holds part of it is terminating."""
        orders = self._orders
        if not orders.count(checkpoint):
            return
        for tier in orders.tiers.values():
            with suppress(SnapshotNotFoundError):
                pinned, held = tier.pin(checkpoint)
                with pinned:
                    if not held.persist:
                        pinned.request_upload()
                        logger.info(
                            "uploading checkpoint %s because a pod that holds part of it is terminating", checkpoint
                        )
                        self.wake()

    def state(self) -> UploadState:
        """Return the last committed checkpoint, the upload backlog and any current upload error."""
        with self._lock:
            waiting = set(self._uncommitted) | {held.checkpoint for _, held in self._orders.pending()}
            since, now = self._failing_since, self._clock()
            if not waiting:
                self._waiting_since = None
            elif self._waiting_since is None:
                self._waiting_since = now
            return UploadState(
                committed=self._committed,
                pending=len(waiting),
                failing_seconds=now - since if since is not None else 0.0,
                progressing=self._run.parts_uploaded > self._taken_before,
                waiting_seconds=now - self._waiting_since if self._waiting_since is not None else 0.0,
                message=redact(self._message)[:MESSAGE_CHARACTERS],
            )

    def done(self) -> bool:
        """Return whether no checkpoint is waiting to be uploaded or committed by this pod."""
        with self._lock:
            return not self._uncommitted and not self._orders.pending()

    def unsaved(self) -> bool:
        """Return whether any rank's newest snapshot is not marked for upload to S3."""
        return any(
            copies and not copies[0].persist for copies in (t.list_snapshots() for t in self._orders.tiers.values())
        )

    # --- Methods for the upload thread ---

    def _work(self) -> None:
        failures = idle = 0
        while True:
            try:
                self._record_going_back()
                moved = self._upload_next() or self._commit_next() or self._delete_next()
            except (StoreError, DamagedCheckpointError) as error:
                failures += 1
                self._failed(str(error))
            except Exception as error:
                logger.exception("checkpoint upload failed with an unexpected error")
                failures += 1
                self._failed(f"internal error: {error!r}")
            else:
                failures = 0
                self._recovered()
                idle = 0 if moved else idle + 1
                if not moved:
                    self._wait(self._idle_seconds(idle))
                continue
            low, high = BACKOFF_SECONDS
            self._wait(random.uniform(0.5, 1.0) * min(high, low * 2 ** min(failures, 10)))

    def _idle_seconds(self, idle: int) -> float:
        low, high = WAIT_FOR_SHARDS_SECONDS
        with self._lock:
            return min(high, low * 1.5 ** min(idle, 10)) if self._uncommitted else IDLE_SECONDS

    def _wait(self, seconds: float) -> None:
        self._woken.wait(seconds)
        self._woken.clear()

    def _failed(self, message: str) -> None:
        with self._lock:
            first = self._failing_since is None
            if first:
                self._failing_since = self._clock()
            self._message = message
            self._taken_before = self._run.parts_uploaded
        if first:
            logger.warning("checkpoint upload failed and will be retried: %s", message)

    def _recovered(self) -> None:
        with self._lock:
            since, self._failing_since, self._message = self._failing_since, None, ""
            if since is not None:  # other pods could not upload during the outage either, so restart their timeout
                now = self._clock()
                self._uncommitted = {c: replace(w, since=now) for c, w in self._uncommitted.items()}
        if since is not None:
            logger.info("checkpoint uploads recovered after %.0f s", self._clock() - since)

    def _record_going_back(self) -> None:
        """Record a rollback in S3 immediately, instead of with the attempt's first checkpoint.

        Otherwise a job that is recreated in the meantime would resume from the checkpoints that were rolled back. Nothing
        is written if S3 has no checkpoints, because an attempt record would then suggest that they were lost.
        """
        orders = self._orders
        gone_back = any(link.skips for link in orders.lineage if link.attempt == orders.attempt)
        if not gone_back or orders.slot != 0 or orders.attempt == self._went_back:
            return
        with suppress(WriteConflictError, NotOurs):  # the next commit logs these errors
            if self._run.list_checkpoints():
                if not self._claim():
                    return  # the operator has not requested the claim yet
                self._run.record_lineage(orders.attempt, orders.lineage)
        self._went_back = orders.attempt

    def _upload_next(self) -> bool:
        """Upload one shard of the newest pending checkpoint. Returns False if no upload is pending."""
        orders = self._orders
        waiting = [(rank, held) for rank, held in orders.pending() if orders.count(held.checkpoint)]
        if not waiting:
            return False
        rank, held = min(waiting, key=lambda item: (-item[1].checkpoint.step, item[0]))
        tier = orders.tiers[rank]
        try:
            pinned, payload = tier.open_verified(held.checkpoint)
        except SnapshotNotFoundError:
            return True  # the snapshot was overwritten after it was listed
        except ShardCorrupt as error:
            logger.warning("skipping the upload of a corrupt snapshot: %s", error)
            _settle(tier, held.checkpoint)
            self._give_up(held.checkpoint)
            return True
        try:
            self._upload(rank, held, pinned, payload)
        finally:
            if not self._orders.count(held.checkpoint):
                tier.discard(held.checkpoint)  # it was pinned when the other off-lineage snapshots were discarded
        return True

    def _upload(self, rank: int, held: SnapshotHeader, pinned: PinnedBuffer, payload: memoryview) -> None:
        began = self._clock()
        with pinned:
            record = ShardRecord(
                rank=rank,
                world_size=self._world_size,
                checkpoint=held.checkpoint,
                size_bytes=held.size_bytes,
                crc32s=compute_checksums(payload),
                best=read_best_checkpoint(payload),
            )
            try:
                self._run.put_shard(record, MemoryReader(payload, lambda: self._orders.count(held.checkpoint)))
            except TransferCanceledError:
                logger.info(
                    "canceled the upload of checkpoint %s, which is not on the current lineage", held.checkpoint
                )
            else:
                self._shard_seconds = max(self._shard_seconds, self._clock() - began)
                # Queue the commit before marking the upload as finished, so that `is_done` is never true in between.
                self._uploaded(held.checkpoint)
            pinned.finish_upload()

    def _uploaded(self, checkpoint: CheckpointId) -> None:
        with self._lock:
            self._waiting_since = None
            orders = self._orders
            if orders.slot == 0 and orders.count(checkpoint) and checkpoint not in self._given_up:
                self._uncommitted[checkpoint] = _Waiting(self._clock())

    def _commit_next(self) -> bool:
        """Commit the oldest checkpoint whose shards are all in S3, and return whether there was one.

        Committing a newer one first would supersede it, although it may have the best evaluation loss.
        """
        orders = self._orders
        with self._lock:
            waiting = sorted(self._uncommitted)
        damaged: DamagedCheckpointError | None = None
        for checkpoint in waiting:
            try:
                if not self._claim():
                    return False
                missing = self._run.commit(checkpoint, orders.lineage)
            except (WriteConflictError, NotOurs) as error:
                logger.warning("checkpoint %s cannot be committed: %s", checkpoint, error)
                self._give_up(checkpoint)
                continue
            except DamagedCheckpointError as error:
                damaged = damaged or error
                continue
            if not missing:
                self._commit_done(checkpoint)
                self._deleting = self._delete_old(orders)
                self._delete_next()  # free space now, or a bucket with a quota may reject the next upload
                return True
            if self._waits_in_vain(checkpoint, len(missing)):
                logger.warning(
                    "checkpoint %s cannot be committed: timed out waiting for the shards of ranks %s",
                    checkpoint,
                    missing[:8],
                )
                self._give_up(checkpoint)
        if damaged is not None:
            raise damaged
        return False

    def _waits_in_vain(self, checkpoint: CheckpointId, missing: int) -> bool:
        with self._lock:
            before = self._uncommitted.get(checkpoint)
            if before is None:
                return False
            if before.missing is None or missing < before.missing:
                since = before.since if before.missing is None else self._clock()
                self._uncommitted[checkpoint] = before = _Waiting(since, missing)
            patience = max(GIVE_UP_SECONDS, SLOWER * self._shard_seconds)
            return self._failing_since is None and self._clock() - before.since > patience

    def _commit_done(self, checkpoint: CheckpointId) -> None:
        self._committing()
        self._went_back = 0  # S3 now has a checkpoint, so a rollback may need a record after all
        with self._lock:
            self._waiting_since = None
            if self._orders.count(checkpoint):
                self._committed = max(checkpoint, self._committed or checkpoint)
            # Older ones that still wait for a shard are superseded.
            self._uncommitted = {c: waiting for c, waiting in self._uncommitted.items() if c.step > checkpoint.step}
        logger.info("checkpoint %s committed to S3", checkpoint)

    def _give_up(self, checkpoint: CheckpointId) -> None:
        """Stop trying to commit a checkpoint that cannot be completed."""
        with self._lock:
            self._given_up.add(checkpoint)
            self._uncommitted.pop(checkpoint, None)

    def _delete_next(self) -> bool:
        """Delete one expired checkpoint, if any. Deleting thousands of shards takes minutes, so uploads have priority."""
        deleted = next(self._deleting, None)
        if deleted is not None:
            logger.info("deleted checkpoint %s from S3", deleted)
        return deleted is not None

    def _delete_old(self, orders: Orders) -> Iterator[CheckpointId]:
        keep = self._orders.keep

        def confirmed() -> bool:
            now = self._orders
            is_fresh = self._clock() - now.confirmed_at < self._deletion_seconds
            return (now.attempt, now.keep) == (orders.attempt, keep) and is_fresh

        def may_delete() -> bool:
            return confirmed() and self._owns(orders.attempt)

        if orders.attempt and confirmed():
            yield from self._run.delete_expired(orders.attempt, orders.lineage, keep, may_delete)
            if self._clock() - self._swept_at > SWEEP_EVERY_SECONDS:
                before = datetime.now(UTC) - ORPHANS_AFTER
                yield from self._run.delete_abandoned(orders.attempt, orders.lineage, before, may_delete)
                self._swept_at = self._clock()


def _settle(tier: MemoryTier, checkpoint: CheckpointId) -> None:
    try:
        pinned, _ = tier.pin(checkpoint)
    except SnapshotNotFoundError:
        return
    with pinned:
        pinned.finish_upload()
