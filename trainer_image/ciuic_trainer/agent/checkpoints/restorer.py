"""Background loading of the checkpoint that an attempt resumes from."""

import asyncio
import logging
import math
import time
from collections.abc import Callable
from concurrent.futures import Executor

from ciuic_api.wire.lineage import CheckpointId
from ciuic_api.wire.messages import AgentFailure, RestoreFailure, RestoreWait
from ciuic_trainer.agent.util.threads import in_thread
from ciuic_trainer.checkpointing.manifest import DamagedCheckpointError
from ciuic_trainer.checkpointing.memory_tier import MemoryTierError
from ciuic_trainer.checkpointing.repository import CheckpointRepository
from ciuic_trainer.storage.s3 import StoreError, StoreRejectedError, StoreUnreachableError

from . import pod_tier

logger = logging.getLogger(__name__)

FETCH_AGAIN_SECONDS = 1.0
LONG_SECONDS = 600.0
"""A restore that takes longer than this is reported, because all other pods are waiting for it."""


class Restoring:
    """Loads a checkpoint into the memory tier and records the outcome."""

    def __init__(self, store: CheckpointRepository | None, threads: Executor, told: Callable[[], None]) -> None:
        """Create an idle restorer. `on_change` is called on the event loop after each try."""
        self._store = store
        self._threads = threads
        self._told = told
        self._task: asyncio.Task[None] | None = None
        self.forget()

    def forget(self) -> None:
        """Clear the restore result for a new attempt. A running restore stops through its `is_needed` callback."""
        self.restored: CheckpointId | None = None
        self.failed: RestoreFailure | None = None
        """Set if the checkpoint is unusable, so that the operator must select another one."""
        self.broken: AgentFailure | None = None
        """Set if the restore failed because of this pod and not because of the checkpoint."""
        self._waits: tuple[float, str] | None = None
        """The monotonic time of the first transient restore error, and the latest error message."""
        self._began = math.inf

    def waiting(self, now: float) -> RestoreWait | None:
        """Return how long and why the restore has been delayed, or None if it is not delayed."""
        if self._waits is not None:
            return RestoreWait(seconds=now - self._waits[0], message=self._waits[1])
        over = (self.restored, self.failed, self.broken) != (None, None, None)
        if not over and now - self._began > LONG_SECONDS:
            why = f"the checkpoint is still being loaded into memory after {LONG_SECONDS / 60:.0f} minutes"
            return RestoreWait(seconds=now - self._began, message=why)
        return None

    def fail(self, failure: RestoreFailure) -> None:
        """Record that the agent or a rank has found the checkpoint to be unusable."""
        logger.error("checkpoint %s cannot be restored: %s", failure.checkpoint, failure.message)
        self.failed = failure

    def start(
        self,
        checkpoint: CheckpointId,
        tiers: pod_tier.Tiers,
        wanted: Callable[[], bool],
        beside: pod_tier.Beside | None,
    ) -> None:
        """Start or retry loading the checkpoint in the background, unless a restore is already running."""
        if self._task is None or self._task.done():
            self._began = min(self._began, time.monotonic())
            self._task = asyncio.create_task(self._restore(checkpoint, tiers, wanted, beside))

    async def _restore(
        self,
        checkpoint: CheckpointId,
        tiers: pod_tier.Tiers,
        wanted: Callable[[], bool],
        beside: pod_tier.Beside | None,
    ) -> None:
        store = self._store
        outcome = await in_thread(self._threads, lambda: pod_tier.fetch(tiers, checkpoint, store, wanted, beside))
        if not wanted():
            return
        if outcome is None:
            self.restored, self._waits = checkpoint, None
        elif isinstance(outcome, (StoreUnreachableError, StoreRejectedError, pod_tier.Busy)):
            # A transient error must not disqualify a valid checkpoint.
            message = f"waiting for checkpoint {checkpoint}; last error: {outcome}"
            if self._waits is None or self._waits[1] != message:
                logger.warning(message)
            since = self._waits[0] if self._waits is not None else time.monotonic()
            self._waits = since, message
            await asyncio.sleep(FETCH_AGAIN_SECONDS)
        elif isinstance(outcome, (DamagedCheckpointError, StoreError, MemoryTierError)):
            self.fail(RestoreFailure(checkpoint=checkpoint, message=str(outcome)))
        elif isinstance(outcome, pod_tier.NoRoom):
            logger.error("%s", outcome)
            self.broken = AgentFailure(reason="MemoryTierFull", message=str(outcome), fingerprint="MemoryTierFull")
        else:
            logger.error("restoring the checkpoint failed with an unexpected error", exc_info=outcome)
            message = f"checkpoint {checkpoint} could not be loaded into memory: {outcome!r}"
            self.broken = AgentFailure(reason="RestoreBroken", message=message, fingerprint="RestoreBroken")
        self._told()
