"""Runs the restore of the checkpoint that an attempt resumes from in a thread, and classifies its errors.

A restore has two steps: the source's `prepare`, after which the ranks can start, and `complete_restore`, which runs
while they initialize. An error has one of three meanings, because the operator must react differently:

- A delay, such as an unreachable store. The step is retried, and the checkpoint stays selected.
- A failure of the checkpoint. The operator selects an older one.
- A failure of this pod, such as a volume that is too small. The checkpoint itself is valid.
"""

import asyncio
import errno
import logging
import math
import time
from collections.abc import Callable
from concurrent.futures import Executor
from functools import partial

from ciuic.protocol.records import CheckpointId, RestoreFailure
from ciuic_agent.checkpoints.source import RestoreRefusedError
from ciuic_agent.threads import run_in_thread
from ciuic_api.aio.tasks import spawn
from ciuic_api.wire.messages import AgentFailure, RestoreWait
from ciuic_store.backends.base import ObjectNotFoundError, StoreRejectedError, StoreUnreachableError
from ciuic_store.buffer_tier import BuffersBusyError
from ciuic_store.manifest import DamagedCheckpointError
from ciuic_store.snapshots.memory_tier import MemoryTierFull, ShardCorrupt, SnapshotNotFoundError

logger = logging.getLogger(__name__)

RETRY_SECONDS = 1.0
SLOW_RESTORE_SECONDS = 600.0
"""A restore that takes longer than this is reported, because all other pods are waiting for it."""
DENIAL_SECONDS = 10.0
"""A denial is reported for this long. A try that lasts longer may be downloading."""
_DAMAGE_ERRORS = (DamagedCheckpointError, ShardCorrupt, ObjectNotFoundError, SnapshotNotFoundError)
"""Only these prove that content is wrong or gone. Any other failed fetch says nothing about the checkpoint."""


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
        self._delayed_since = math.inf
        self._delay_message = ""
        """The monotonic time of the first transient restore error, and the latest error message."""
        self._denied_since = math.inf
        self._denied_at = -math.inf
        """The monotonic times of the first and the last of the consecutive tries that the store has denied."""
        self._started_at = math.inf

    @property
    def _has_failed(self) -> bool:
        return self.checkpoint_failure is not None or self.pod_failure is not None

    def get_delay(self, now: float) -> RestoreWait | None:
        """Return how long and why the restore has been delayed, or None if it is not delayed."""
        if self._delay_message:
            denied_seconds = self._denied_at - self._denied_since if now - self._denied_at < DENIAL_SECONDS else 0.0
            return RestoreWait(
                seconds=now - self._delayed_since, message=self._delay_message, denied_seconds=denied_seconds
            )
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

        `checkpoint` is None if `prepare` only readies a checkpoint directory for a start at step 0. `complete` follows
        a successful `prepare`, and the start of the ranks does not wait for it.
        """

        async def restore() -> None:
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

        if self._task is None or self._task.done():
            self._started_at = min(self._started_at, time.monotonic())
            self._task = spawn(restore(), name="restore")

    async def _try(
        self, checkpoint: CheckpointId | None, step: Callable[[], object], is_needed: Callable[[], bool]
    ) -> bool:
        """Run one step of a restore, record its delay or failure, and return whether it has succeeded."""
        outcome = await run_in_thread(self._threads, step)
        if not is_needed():
            return False
        if isinstance(outcome, StoreRejectedError):
            self._denied_at = time.monotonic()
            self._denied_since = min(self._denied_since, self._denied_at)
        else:
            self._denied_since, self._denied_at = math.inf, -math.inf
        if outcome is None:
            self._started_at = self._delayed_since = math.inf
            self._delay_message = ""
            return True
        if isinstance(outcome, (StoreUnreachableError, StoreRejectedError, BuffersBusyError)):
            self._record_delay(checkpoint, outcome)  # A transient error must not disqualify a valid checkpoint.
            await asyncio.sleep(RETRY_SECONDS)
        elif isinstance(outcome, Exception):
            self._record_error(checkpoint, outcome)
        return False

    def _record_delay(self, checkpoint: CheckpointId | None, error: Exception) -> None:
        subject = f"checkpoint {checkpoint.step}" if checkpoint else "the checkpoint directory"
        message = f"waiting for {subject}; last error: {error}"
        if message != self._delay_message:
            logger.warning(message)
        self._delayed_since = min(self._delayed_since, time.monotonic())
        self._delay_message = message

    def _record_error(self, checkpoint: CheckpointId | None, error: Exception) -> None:
        """Blame an error that a retry would repeat on the checkpoint or on this pod."""
        if checkpoint is not None and isinstance(error, _DAMAGE_ERRORS):
            is_local_copy = isinstance(error, ShardCorrupt)
            self.record_failure(RestoreFailure(checkpoint=checkpoint, message=str(error), is_local_copy=is_local_copy))
        elif isinstance(error, MemoryTierFull):
            self._record_pod_failure("MemoryTierFull", str(error))
        elif isinstance(error, RestoreRefusedError):
            self._record_pod_failure("RestoreBroken", str(error))
        elif isinstance(error, OSError) and error.errno in (errno.EACCES, errno.EROFS):
            message = (
                f"the agent cannot write to {error.filename}: {error.strerror}; mount a writable volume there with"
                " podTemplate. If the path is in checkpoint.directory, you can also choose another directory"
            )
            self._record_pod_failure("RestoreBroken", message)
        else:
            action = f"load checkpoint {checkpoint}" if checkpoint else "prepare checkpoint.directory"
            message = f"the agent could not {action}: {type(error).__name__}: {error}"
            self._record_pod_failure("RestoreBroken", message, bug=error)

    def _record_pod_failure(self, reason: str, message: str, bug: Exception | None = None) -> None:
        logger.error("%s", message, exc_info=bug)
        self.pod_failure = AgentFailure(reason=reason, message=message)
