"""Orders reconcile passes, so that a failure never waits behind the routine passes of other jobs."""

import asyncio
from collections import OrderedDict

ROUTINE_TURNS_PER_ITERATION = 4
"""At most this many routine passes run before the event loop reads from its sockets again."""


class TurnQueue:
    """Starts urgent passes immediately, and routine passes a few at a time in the order of their arrival.

    Without it, the event loop would run every pass that is due before it reads the next report. After an operator restart,
    that is one pass for every job.
    """

    def __init__(self) -> None:
        self._waiting: OrderedDict[str, asyncio.Future[None]] = OrderedDict()
        self._is_scheduled = False

    async def wait(self, uid: str) -> None:
        """Wait until a routine pass of the job may start, or until it becomes urgent."""
        loop = asyncio.get_running_loop()
        turn = self._waiting[uid] = loop.create_future()
        if not self._is_scheduled:
            self._is_scheduled = True
            loop.call_soon(self._grant_routine_turns)
        await turn

    def grant(self, uid: str) -> None:
        """Let a job's pass start now, if it is waiting."""
        turn = self._waiting.pop(uid, None)
        if turn is not None and not turn.cancelled():
            turn.set_result(None)

    def _grant_routine_turns(self) -> None:
        for _ in range(min(ROUTINE_TURNS_PER_ITERATION, len(self._waiting))):
            self.grant(next(iter(self._waiting)))
        self._is_scheduled = bool(self._waiting)
        if self._is_scheduled:
            asyncio.get_running_loop().call_soon(self._grant_routine_turns)
