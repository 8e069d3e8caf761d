"""Brings checkpoints from the memory tier to S3, commits them (slot 0) and deletes old ones. One thread; used by `runtime`.

It needs no operator: an agent that is cut off goes on uploading and committing. Deleting needs one, and a run that is
still this attempt's: a cut-off attempt must not delete what its successor needs.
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
"""A checkpoint of which no other shard comes for so long, while the store answers, will not be whole any more."""
SLOWER = 10
"""Another pod's way to the store may be so many times as slow as this one's: its shards are waited for accordingly."""
ORPHANS_AFTER = timedelta(hours=24)
"""What no attempt can use any more is deleted when it was written before that: whoever wrote it has ended since."""
SWEEP_EVERY_SECONDS = 3600.0
MESSAGE_CHARACTERS = 500


@dataclass(frozen=True)
class _Waiting:
    """For other slots' shards of a checkpoint, of which slot 0 has uploaded its own."""

    since: float
    """When the last of them came, or could not have come."""
    missing: int | None = None
    """How many there were then."""


class Uploads:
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
        """`claim` makes sure that OWNER.json names this attempt, before slot 0 commits; `owns` tells whether it still does.

        `committing` is called when a manifest was written, before the state tells it.
        """
        self._run = run
        self._world_size = world_size
        self._claim = claim
        self._owns = owns
        self._committing = committing
        self._deletion_seconds = deletion_seconds
        self._clock = clock
        self._lock = threading.Lock()
        """Guards what follows; never held during a call to the store."""
        self._orders = Orders()
        self._uncommitted: dict[CheckpointId, _Waiting] = {}
        """In slot 0: what has no manifest yet, as far as is known."""
        self._given_up: set[CheckpointId] = set()
        self._shard_seconds = 0.0
        """What the slowest upload of a shard took here."""
        self._committed: CheckpointId | None = None
        self._failing_since: float | None = None
        self._taken_before = 0
        """Parts that the store had taken when uploads failed last."""
        self._waiting_since: float | None = None
        """Since when, as `state` saw it, nothing has come to S3 while something waits for it."""
        self._message = ""
        self._went_back = 0
        """The attempt of which is recorded, where need be, that it gave checkpoints up."""
        self._swept_at = float("-inf")
        self._deleting: Iterator[CheckpointId] = iter(())
        """Each step deletes one that is not kept any more."""
        self._woken = threading.Event()

    def start(self) -> None:
        threading.Thread(target=self._work, name="uploads", daemon=True).start()

    # --- called by the loop ---------------------------------------------------------------------------------------

    @property
    def attempt(self) -> int:
        return self._orders.attempt

    def wake(self) -> None:
        self._woken.set()

    def order(self, orders: Orders) -> None:
        """An attempt was released: what is not on its lineage will not be uploaded or committed any more. Nor is what is
        older than the checkpoint that all ranks went on from, where that waits for its upload too: it would be uploaded
        after it, and keep a buffer from the copies to come until then.

        Whether the newest that is uploaded got its manifest, an agent that was restarted does not know: it looks again.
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
        """A directive for this attempt was heard."""
        with self._lock:
            if attempt == self._orders.attempt:
                self._orders = replace(self._orders, keep=keep, confirmed_at=at)

    def save(self, checkpoint: CheckpointId) -> None:
        """Its copies were made for restarts alone, and pods that hold them are about to go."""
        orders = self._orders
        for tier in orders.tiers.values() if orders.count(checkpoint) else ():
            with suppress(SnapshotNotFoundError):
                pinned, held = tier.pin(checkpoint)
                with pinned:
                    if not held.persist:
                        pinned.request_upload()
                        logger.info("checkpoint %s is uploaded, as a pod that holds a part of it has to go", checkpoint)
                        self.wake()

    def state(self) -> UploadState:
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
        """Nothing waits for its upload or, in slot 0, for its manifest."""
        with self._lock:
            return not self._uncommitted and not self._orders.pending()

    def unsaved(self) -> bool:
        """The newest copy was made for restarts alone."""
        return any(
            copies and not copies[0].persist for copies in (t.list_snapshots() for t in self._orders.tiers.values())
        )

    # --- the thread -----------------------------------------------------------------------------------------------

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
            logger.warning("uploads fail and are tried again: %s", message)

    def _recovered(self) -> None:
        with self._lock:
            since, self._failing_since, self._message = self._failing_since, None, ""
            if since is not None:  # what could not come meanwhile has its time from now on
                now = self._clock()
                self._uncommitted = {c: replace(w, since=now) for c, w in self._uncommitted.items()}
        if since is not None:
            logger.info("uploads work again after %.0f s", self._clock() - since)

    def _record_going_back(self) -> None:
        """An attempt is recorded with its first commit. One that went back behind what is in S3 is recorded before: a job that
        is applied anew meanwhile would go on from the very checkpoints that were given up. Where there are none, a record would
        say that some were lost."""
        orders = self._orders
        gone_back = any(link.skips for link in orders.lineage if link.attempt == orders.attempt)
        if not gone_back or orders.slot != 0 or orders.attempt == self._went_back:
            return
        with suppress(WriteConflictError, NotOurs):  # the next commit says so
            if self._run.list_checkpoints():
                if not self._claim():
                    return  # nobody has asked for it yet
                self._run.record_lineage(orders.attempt, orders.lineage)
        self._went_back = orders.attempt

    def _upload_next(self) -> bool:
        """The newest first: when uploads fall behind, the older ones are of less use."""
        orders = self._orders
        waiting = [(rank, held) for rank, held in orders.pending() if orders.count(held.checkpoint)]
        if not waiting:
            return False
        rank, held = min(waiting, key=lambda item: (-item[1].checkpoint.step, item[0]))
        tier = orders.tiers[rank]
        try:
            pinned, payload = tier.open_verified(held.checkpoint)
        except SnapshotNotFoundError:
            return True  # written over in between
        except ShardCorrupt as error:
            logger.warning("not uploaded: %s", error)
            _settle(tier, held.checkpoint)
            self._give_up(held.checkpoint)
            return True
        try:
            self._upload(rank, held, pinned, payload)
        finally:
            if not self._orders.count(held.checkpoint):
                tier.discard(held.checkpoint)  # the pin kept it when its branch was cleared away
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
                logger.info("the upload of checkpoint %s is given up: its branch is dead", held.checkpoint)
            else:
                self._shard_seconds = max(self._shard_seconds, self._clock() - began)
                # Before it counts as done: a commit that is due must not be forgotten between the two.
                self._uploaded(held.checkpoint)
            pinned.finish_upload()

    def _uploaded(self, checkpoint: CheckpointId) -> None:
        with self._lock:
            self._waiting_since = None
            orders = self._orders
            if orders.slot == 0 and orders.count(checkpoint) and checkpoint not in self._given_up:
                self._uncommitted[checkpoint] = _Waiting(self._clock())

    def _commit_next(self) -> bool:
        """The oldest that is whole: a newer one takes its place, and it may be the best."""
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
                logger.warning("checkpoint %s is not committed: %s", checkpoint, error)
                self._give_up(checkpoint)
                continue
            except DamagedCheckpointError as error:
                damaged = damaged or error
                continue
            if not missing:
                self._commit_done(checkpoint)
                self._deleting = self._delete_old(orders)
                self._delete_next()  # one for one: a store with a quota takes nothing more before
                return True
            if self._waits_in_vain(checkpoint, len(missing)):
                logger.warning(
                    "checkpoint %s is not committed: the shards of ranks %s never came", checkpoint, missing[:8]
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
        self._went_back = 0  # there may be something to go back behind now
        with self._lock:
            self._waiting_since = None
            if self._orders.count(checkpoint):
                self._committed = max(checkpoint, self._committed or checkpoint)
            # Older ones that still wait for a shard are superseded.
            self._uncommitted = {c: waiting for c, waiting in self._uncommitted.items() if c.step > checkpoint.step}
        logger.info("checkpoint %s is in S3", checkpoint)

    def _give_up(self, checkpoint: CheckpointId) -> None:
        """It will not be whole: the next one will."""
        with self._lock:
            self._given_up.add(checkpoint)
            self._uncommitted.pop(checkpoint, None)

    def _delete_next(self) -> bool:
        """But for the first, after all that waits: thousands of shards take minutes."""
        deleted = next(self._deleting, None)
        if deleted is not None:
            logger.info("deleted from S3: %s", deleted)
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
