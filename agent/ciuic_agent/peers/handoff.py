"""Copies the final snapshot of a terminating pod into the memory tier of the spare that will replace it."""

import asyncio
import functools
import logging
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from ciuic.protocol.records import CheckpointId
from ciuic_agent.peers.parts import copy_parts
from ciuic_agent.threads import run_in_thread
from ciuic_api.aio.tasks import spawn
from ciuic_api.names import SPARE
from ciuic_api.wire.messages import Directive, Handoff
from ciuic_store.tiers import TierLayout

logger = logging.getLogger(__name__)

RETRY_SECONDS = 1.0


class HandoffReceiver:
    """Receives another pod's snapshot, and frees its memory if this pod does not get that pod's slot after all."""

    def __init__(self, layout: TierLayout, on_change: Callable[[], None]) -> None:
        self._layout = layout
        self._on_change = on_change
        self._thread = ThreadPoolExecutor(max_workers=1, thread_name_prefix="handoff")
        self._task: asyncio.Task[None] | None = None
        self._directive: Directive | None = None
        self._attempt = 0
        """The attempt during which the snapshot was handed off."""
        self.slot: int | None = None
        """The slot whose shards this pod has begun to copy."""
        self.received: tuple[CheckpointId, ...] = ()
        """The snapshot that was copied and verified, if any."""

    def apply_directive(self, directive: Directive) -> None:
        """Start, retry or cancel the copy. Call this on the event loop."""
        if self._directive is None:  # The container may have restarted during a handoff.
            self._thread.submit(self._layout.delete_other_tiers, directive.slot)
        self._directive = directive
        is_involved = directive.handoff is not None or self.slot is not None
        if is_involved and (self._task is None or self._task.done()):
            self._task = spawn(self._reconcile(), name="handoff", critical=False)

    def wait_until_idle(self) -> None:
        """Block until a copy has finished or has stopped writing to the memory tier."""
        self._thread.submit(lambda: None).result()

    async def _reconcile(self) -> None:
        while (directive := self._directive) is not None:
            handoff = directive.handoff
            if self.slot is not None and self._is_obsolete(directive):
                self.received = ()
                await run_in_thread(self._thread, functools.partial(self._layout.delete_other_tiers, directive.slot))
                self.slot = None
            elif handoff is not None and handoff.checkpoint not in self.received:
                self.slot = handoff.slot
                self._attempt = directive.attempt
                self._on_change()
                await self._copy(handoff, directive.token)
            else:
                return
            self._on_change()

    def _is_obsolete(self, directive: Directive) -> bool:
        """Return whether the handoff no longer matters: the pod is meant for another slot, or the next attempt is
        over."""
        slot = directive.handoff.slot if directive.handoff is not None else directive.slot
        return slot not in (SPARE, self.slot) or directive.attempt > self._attempt + 1

    async def _copy(self, handoff: Handoff, token: str) -> None:
        def is_needed() -> bool:
            directive = self._directive
            if directive is None:
                return False
            if directive.handoff is not None:
                return directive.handoff == handoff
            # Another copy has ended the drain. This pod would have to fetch the same bytes again after its promotion.
            return not self._is_obsolete(directive) and not directive.run and not directive.finish

        checkpoint = handoff.checkpoint
        tiers = self._layout.get_tiers(handoff.slot)
        fetch = functools.partial(copy_parts, tiers, handoff.source, token, checkpoint, is_needed)
        error = await run_in_thread(self._thread, fetch)
        if error is None:
            self.received = (checkpoint,)
        elif is_needed():
            logger.warning("cannot copy checkpoint %s from the pod in slot %s: %s", checkpoint, handoff.slot, error)
            await asyncio.sleep(RETRY_SECONDS)
