"""Finds out whether a file that a rank could not open exists in the first pod.

Many scripts let rank 0 prepare the data or a tokenizer, and assume a disk that all ranks share. A pod knows only its
neighbors, so the question is passed down to slot 0. The report of the failure waits for the answer, which takes at most
the timeout of a heartbeat. Without an answer, the failure is reported as it is.
"""

import asyncio
import os
import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from ciuic_api import signatures
from ciuic_api.wire.messages import AgentFailure

TIMEOUT_SECONDS = 1.5
_MISSING_PATH = re.compile(r"""FileNotFoundError: .*?(?:['"]([^'"]+)['"]|No such file or directory: ([^\s'"]+))""")


async def check_exists(path: str) -> bool:
    return await asyncio.to_thread(os.path.exists, path)  # A volume can block.


class MissingFiles:
    """`ask_first_pod` returns whether a path is known to exist there."""

    def __init__(self, working_directory: Path, ask_first_pod: Callable[[str], Awaitable[bool]]) -> None:
        self._working_directory = working_directory
        self._ask_first_pod = ask_first_pod
        self._cause = ""
        self._is_only_in_first_pod = False

    def begin_attempt(self) -> None:
        self._cause = ""
        self._is_only_in_first_pod = False

    async def investigate(self, failure: AgentFailure | None) -> None:
        """Look for the file that a failure names, once for each failure."""
        if failure is None or failure.signature or failure.cause == self._cause:
            return
        self._cause = failure.cause
        self._is_only_in_first_pod = False
        if (match := _MISSING_PATH.match(failure.cause)) is None:
            return
        path = str(self._working_directory / (match[1] or match[2]))
        with suppress(TimeoutError):
            async with asyncio.timeout(TIMEOUT_SECONDS):
                # On a shared volume, a file that has appeared since then exists in both pods.
                self._is_only_in_first_pod = await self._ask_first_pod(path) and not await check_exists(path)

    def explain(self, failure: AgentFailure | None) -> AgentFailure | None:
        if failure is not None and self._is_only_in_first_pod and failure.cause == self._cause:
            return replace(failure, signature=signatures.FILE_ONLY_IN_FIRST_POD.name)
        return failure
