"""Brings the checkpoint of an attempt into memory, and knows what became of it. Used by `runtime`."""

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
"""So long after its beginning a restore that goes on is told: all other pods wait for it."""


class Restoring:
    def __init__(self, store: CheckpointRepository | None, threads: Executor, told: Callable[[], None]) -> None:
        """`told` is called, on the loop, when something has come of it."""
        self._store = store
        self._threads = threads
        self._told = told
        self._task: asyncio.Task[None] | None = None
        self.forget()

    def forget(self) -> None:
        """Another attempt begins. A restore of the one before notices by its `wanted`."""
        self.restored: CheckpointId | None = None
        self.failed: RestoreFailure | None = None
        """Something is wrong with the checkpoint: the attempt needs another one."""
        self.broken: AgentFailure | None = None
        """Something is wrong with this pod."""
        self._waits: tuple[float, str] | None = None
        """Since when the checkpoint has been waited for, and why."""
        self._began = math.inf

    def waiting(self, now: float) -> RestoreWait | None:
        if self._waits is not None:
            return RestoreWait(seconds=now - self._waits[0], message=self._waits[1])
        over = (self.restored, self.failed, self.broken) != (None, None, None)
        if not over and now - self._began > LONG_SECONDS:
            why = f"after {LONG_SECONDS / 60:.0f} minutes the checkpoint is still on its way into memory"
            return RestoreWait(seconds=now - self._began, message=why)
        return None

    def fail(self, failure: RestoreFailure) -> None:
        """Found by the agent, or by a rank that had it already."""
        logger.error("checkpoint %s can not be restored: %s", failure.checkpoint, failure.message)
        self.failed = failure

    def start(
        self,
        checkpoint: CheckpointId,
        tiers: pod_tier.Tiers,
        wanted: Callable[[], bool],
        beside: pod_tier.Beside | None,
    ) -> None:
        """Once more if the last time ended without a result; never two at a time."""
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
            # Nothing is wrong with the checkpoint: that it can not be had now must not cost it.
            message = f"checkpoint {checkpoint} is waited for; the last try ended with: {outcome}"
            if self._waits is None or self._waits[1] != message:
                logger.warning(message)
            self._waits = self._waits[0] if self._waits is not None else time.monotonic(), message
            await asyncio.sleep(FETCH_AGAIN_SECONDS)
        elif isinstance(outcome, (DamagedCheckpointError, StoreError, MemoryTierError)):
            self.fail(RestoreFailure(checkpoint=checkpoint, message=str(outcome)))
        elif isinstance(outcome, pod_tier.NoRoom):
            logger.error("%s", outcome)
            self.broken = AgentFailure(reason="MemoryTierFull", message=str(outcome), fingerprint="MemoryTierFull")
        else:
            logger.error("restoring the checkpoint failed with an unexpected error", exc_info=outcome)
            message = f"checkpoint {checkpoint} could not be brought into memory: {outcome!r}"
            self.broken = AgentFailure(reason="RestoreBroken", message=message, fingerprint="RestoreBroken")
        self._told()
