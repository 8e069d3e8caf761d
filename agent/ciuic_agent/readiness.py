"""The verification of a pod's snapshots before it joins an attempt."""

import asyncio
import logging
from collections.abc import Callable
from concurrent.futures import Executor

from ciuic_agent.threads import run_in_thread
from ciuic_api.runtime.tasks import spawn
from ciuic_api.wire.lineage import CheckpointId

logger = logging.getLogger(__name__)


class Readiness:
    """Verifies this pod's snapshots in the background."""

    def __init__(self, threads: Executor, on_change: Callable[[], None]) -> None:
        """Create an idle verifier. `on_change` is called on the event loop when a verification has finished."""
        self._threads = threads
        self._on_change = on_change
        self._task: asyncio.Task[None] | None = None
        self.verified_snapshots: tuple[CheckpointId, ...] | None = None
        """The intact snapshots that every local rank has, or None until they have been verified."""

    def begin_attempt(self, verify: Callable[[], tuple[CheckpointId, ...]]) -> None:
        """Discard the previous result and start the verification for a new attempt. `verify` lists the local checkpoints."""
        self.verified_snapshots = None
        if self._task is not None:
            self._task.cancel()
        self._task = spawn(self._check(verify), name="verification")

    async def _check(self, verify: Callable[[], tuple[CheckpointId, ...]]) -> None:
        verified = await run_in_thread(self._threads, verify)
        if isinstance(verified, Exception):
            logger.error("verifying the in-memory checkpoints failed with an unexpected error", exc_info=verified)
            verified = ()
        self.verified_snapshots = verified
        self._on_change()
