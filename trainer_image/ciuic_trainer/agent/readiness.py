"""The checks that a pod runs before it joins an attempt."""

import asyncio
import logging
from collections.abc import Callable
from concurrent.futures import Executor

from ciuic_api.wire.lineage import CheckpointId
from ciuic_api.wire.preflight import Finding, Preflight
from ciuic_trainer.agent.util.threads import run_in_thread

logger = logging.getLogger(__name__)

RETRY_SECONDS = 10.0
"""Failed preflight checks are repeated at this interval."""


class Readiness:
    """Verifies this pod's snapshots and runs its preflight checks in the background."""

    def __init__(self, check: Callable[[], Preflight], threads: Executor, on_change: Callable[[], None]) -> None:
        """Create an idle checker. `on_change` is called on the event loop after each round of preflight checks."""
        self._run_checks = check
        self._threads = threads
        self._on_change = on_change
        self._task: asyncio.Task[None] | None = None
        self.verified_snapshots: tuple[CheckpointId, ...] = ()
        """The snapshots that every local rank has, without those that failed checksum verification."""
        self.preflight_result: Preflight | None = None
        """The preflight result, or None until both snapshot verification and the preflight checks have finished."""

    def begin_attempt(self, verify: Callable[[], tuple[CheckpointId, ...]], is_needed: Callable[[], bool]) -> None:
        """Discard the previous results and start the checks for a new attempt. `verify` lists the local checkpoints."""
        self.verified_snapshots, self.preflight_result = (), None
        if self._task is not None:
            self._task.cancel()
        self._task = asyncio.create_task(self._check(verify, is_needed))

    async def _check(self, verify: Callable[[], tuple[CheckpointId, ...]], is_needed: Callable[[], bool]) -> None:
        verified = await run_in_thread(self._threads, verify)
        if isinstance(verified, Exception):
            logger.error("verifying the in-memory checkpoints failed with an unexpected error", exc_info=verified)
            verified = ()
        while is_needed():
            result = await run_in_thread(self._threads, self._run_checks)
            if isinstance(result, Exception):
                problem = Finding(
                    code="CheckFailed", message=f"the preflight checks could not run: {result!r}", remedy="see the log"
                )
                result = Preflight(findings=(problem,))
            if result != self.preflight_result:
                for problem in result.errors:
                    logger.error("%s: %s", problem.code, problem.full_message)
            self.verified_snapshots, self.preflight_result = verified, result
            self._on_change()
            if not result.errors:
                return
            await asyncio.sleep(RETRY_SECONDS)
