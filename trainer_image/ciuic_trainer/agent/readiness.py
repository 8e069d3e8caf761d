"""The checks that a pod runs before it joins an attempt."""

import asyncio
import logging
from collections.abc import Callable
from concurrent.futures import Executor

from ciuic_api.wire.lineage import CheckpointId
from ciuic_api.wire.messages import Preflight, PreflightProblem
from ciuic_trainer.agent.util.threads import in_thread

from .checkpoints import pod_tier
from .health import preflight

logger = logging.getLogger(__name__)

CHECK_AGAIN_SECONDS = 10.0
"""Failed preflight checks are repeated at this interval."""


class Readiness:
    """Verifies this pod's snapshots and runs its preflight checks in the background."""

    def __init__(self, interface: str | None, threads: Executor, told: Callable[[], None]) -> None:
        """Create an idle checker. `on_change` is called on the event loop after each round of preflight checks."""
        self._interface = interface
        self._threads = threads
        self._told = told
        self._task: asyncio.Task[None] | None = None
        self.verified: tuple[CheckpointId, ...] = ()
        """The snapshots that every local rank has, without those that failed checksum verification."""
        self.checked: Preflight | None = None
        """The preflight result, or None until both snapshot verification and the preflight checks have finished."""

    def begin(self, tiers: pod_tier.Tiers, wanted: Callable[[], bool]) -> None:
        """Discard the previous results and start the readiness checks for a new attempt."""
        self.verified, self.checked = (), None
        if self._task is not None:
            self._task.cancel()
        self._task = asyncio.create_task(self._check(tiers, wanted))

    async def _check(self, tiers: pod_tier.Tiers, wanted: Callable[[], bool]) -> None:
        verified = await in_thread(self._threads, lambda: pod_tier.verified(tiers))
        if isinstance(verified, Exception):
            logger.error("verifying the in-memory checkpoints failed with an unexpected error", exc_info=verified)
            verified = ()
        while wanted():
            checked = await in_thread(self._threads, lambda: preflight.check(self._interface))
            if isinstance(checked, Exception):
                problem = PreflightProblem(
                    code="CheckFailed", message=f"the preflight checks could not run: {checked!r}"
                )
                checked = Preflight(problems=(problem,))
            if checked != self.checked:
                for problem in checked.problems:
                    logger.error("%s: %s", problem.code, problem.full_message)
            self.verified, self.checked = verified, checked
            self._told()
            if not checked.problems:
                return
            await asyncio.sleep(CHECK_AGAIN_SECONDS)
