"""Background loading of the checkpoint that an attempt resumes from."""

import asyncio
import errno
import logging
import math
import time
from collections.abc import Callable
from concurrent.futures import Executor
from functools import partial

from ciuic_agent.checkpoints.source import InsufficientMemoryError, RestoreDelayedError, RestoreRefusedError
from ciuic_agent.threads import run_in_thread
from ciuic_api.runtime.tasks import spawn
from ciuic_api.wire.lineage import CheckpointId
from ciuic_api.wire.messages import AgentFailure, RestoreFailure, RestoreWait
from ciuic_store.backends.base import StoreError, StoreRejectedError, StoreUnreachableError
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.snapshots.memory_tier import MemoryTierError, ShardCorrupt

logger = logging.getLogger(__name__)

RETRY_SECONDS = 1.0
SLOW_RESTORE_SECONDS = 600.0
"""A restore that takes longer than this is reported, because all other pods are waiting for it."""


class Restorer:
    """Loads a checkpoint into the memory tier or the checkpoint directory and records the outcome."""

    def __init__(self, threads: Executor, on_change: Callable[[], None]) -> None:
        """Create an idle restorer. `on_change` is called on the event loop after each try."""
        self._threads = threads
        self._on_change = on_change
        self._task: asyncio.Task[None] | None = None
        self.reset()

    def reset(self) -> None:
        """Clear the restore result for a new attempt. A running restore stops through its `is_needed` callback."""
        self.restored: CheckpointId | None = None
        self.checkpoint_failure: RestoreFailure | None = None
        """Set if the checkpoint is unusable, so that the operator must select another one."""
        self.pod_failure: AgentFailure | None = None
        """Set if the restore failed because of this pod and not because of the checkpoint."""
        self._delay: tuple[float, str] | None = None
        """The monotonic time of the first transient restore error, and the latest error message."""
        self._started_at = math.inf

    @property
    def _has_failed(self) -> bool:
        return self.checkpoint_failure is not None or self.pod_failure is not None

    def get_delay(self, now: float) -> RestoreWait | None:
        """Return how long and why the restore has been delayed, or None if it is not delayed."""
        if self._delay is not None:
            return RestoreWait(seconds=now - self._delay[0], message=self._delay[1])
        if not self._has_failed and now - self._started_at > SLOW_RESTORE_SECONDS:
            message = f"the checkpoint is still being loaded after {SLOW_RESTORE_SECONDS / 60:.0f} minutes"
            return RestoreWait(seconds=now - self._started_at, message=message)
        return None

    def record_failure(self, failure: RestoreFailure) -> None:
        """Record that the agent or a rank has found the checkpoint to be unusable."""
        logger.error("checkpoint %s cannot be restored: %s", failure.checkpoint, failure.message)
        self.checkpoint_failure = failure

    def start(
        self,
        checkpoint: CheckpointId | None,
        prepare: Callable[[], object],
        is_needed: Callable[[], bool],
        complete: Callable[[CheckpointId], None] = lambda checkpoint: None,
    ) -> None:
        """Start or retry `prepare` in the background, unless a restore is already running.

        `checkpoint` is None if `prepare` only readies a checkpoint directory for a start at step 0. `complete` follows a
        successful `prepare`, and the start of the ranks does not wait for it.
        """
        if self._task is None or self._task.done():
            self._started_at = min(self._started_at, time.monotonic())
            self._task = spawn(self._restore(checkpoint, prepare, is_needed, complete), name="restore")

    async def _restore(
        self,
        checkpoint: CheckpointId | None,
        prepare: Callable[[], object],
        is_needed: Callable[[], bool],
        complete: Callable[[CheckpointId], None],
    ) -> None:
        is_prepared = await self._try(checkpoint, prepare, is_needed)
        if is_prepared:
            self.restored = checkpoint
        self._on_change()
        while is_prepared and checkpoint is not None and is_needed() and not self._has_failed:
            self._started_at = time.monotonic()
            is_complete = await self._try(checkpoint, partial(complete, checkpoint), is_needed)
            self._on_change()
            if is_complete:
                return

    async def _try(
        self, checkpoint: CheckpointId | None, step: Callable[[], object], is_needed: Callable[[], bool]
    ) -> bool:
        """Run one step of a restore, record its delay or failure, and return whether it has succeeded."""
        outcome = await run_in_thread(self._threads, step)
        if not is_needed():
            return False
        if outcome is None:
            self._delay, self._started_at = None, math.inf
        elif isinstance(outcome, (StoreUnreachableError, StoreRejectedError, RestoreDelayedError)):
            # A transient error must not disqualify a valid checkpoint.
            subject = f"checkpoint {checkpoint.step}" if checkpoint is not None else "the checkpoint directory"
            message = f"waiting for {subject}; last error: {outcome}"
            if self._delay is None or self._delay[1] != message:
                logger.warning(message)
            since = self._delay[0] if self._delay is not None else time.monotonic()
            self._delay = since, message
            await asyncio.sleep(RETRY_SECONDS)
        elif checkpoint is not None and isinstance(outcome, (DamagedCheckpointError, StoreError, MemoryTierError)):
            is_local_copy = isinstance(outcome, ShardCorrupt)
            self.record_failure(
                RestoreFailure(checkpoint=checkpoint, message=str(outcome), is_local_copy=is_local_copy)
            )
        elif isinstance(outcome, InsufficientMemoryError):
            self._record_pod_failure("MemoryTierFull", str(outcome))
        elif isinstance(outcome, RestoreRefusedError):
            self._record_pod_failure("RestoreBroken", str(outcome))
        elif isinstance(outcome, OSError) and outcome.errno in (errno.EACCES, errno.EROFS):
            message = (
                f"the agent cannot write to {outcome.filename}: {outcome.strerror}; mount a writable volume there with"
                " podTemplate. If the path is in checkpoint.directory, you can also choose another directory"
            )
            self._record_pod_failure("RestoreBroken", message)
        elif isinstance(outcome, Exception):
            action = f"load checkpoint {checkpoint}" if checkpoint else "prepare checkpoint.directory"
            message = f"the agent could not {action}: {type(outcome).__name__}: {outcome}"
            self._record_pod_failure("RestoreBroken", message, bug=outcome)
        return outcome is None

    def _record_pod_failure(self, reason: str, message: str, bug: Exception | None = None) -> None:
        logger.error("%s", message, exc_info=bug)
        self.pod_failure = AgentFailure(reason=reason, message=message, fingerprint=reason)
