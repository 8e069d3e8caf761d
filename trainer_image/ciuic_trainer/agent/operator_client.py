"""The WebSocket client that sends reports to the operator and receives its directives.

Training and checkpoint uploads continue while the operator is unreachable.
"""

import asyncio
import logging
import random
import ssl
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import aiohttp
import msgspec

from ciuic_api.wire.agent_config import AgentConfig
from ciuic_api.wire.messages import (
    HEADER_JOB,
    HEADER_JOB_UID,
    HEADER_NAMESPACE,
    MAX_REPORT_BYTES,
    REPORT_INTERVAL_SECONDS,
    Directive,
    Report,
    decode_directive,
    encode,
)
from ciuic_trainer.system.redaction import redact_report

logger = logging.getLogger(__name__)

RECONNECT_SECONDS = (0.2, 5.0)
CONNECT_SECONDS = 10.0
CLOSE_SECONDS = 1.0
HEARTBEAT_SECONDS = 10.0
"""The WebSocket ping interval. A dead connection is detected within 1.5 times this interval."""
UNANSWERED_SECONDS = 2.0
"""A periodic report is delayed by up to this long while the previous one is unanswered.

This keeps failure reports from queuing behind heartbeats at an overloaded operator.
"""
PAUSE_IN_ANSWERS = 20
"""The report interval grows by this multiple of the operator's last response time, to reduce load in large clusters."""
SHORT_SECONDS = 5.0
"""A connection that closes sooner than this counts as a failure and increases the reconnect backoff."""
REFUSAL_CHARACTERS = 500


def pause_seconds(answer_seconds: float) -> float:
    """Return the seconds between periodic reports, given the operator's last response time."""
    return REPORT_INTERVAL_SECONDS + min(UNANSWERED_SECONDS, PAUSE_IN_ANSWERS * answer_seconds)


class HubRefused(Exception):
    """The operator rejected the connection. The message contains its HTTP status and response text."""


class HubClient:
    """Maintains the connection to the operator, and sends reports periodically and on request."""

    def __init__(
        self,
        config: AgentConfig,
        token_path: Path,
        report: Callable[[], Report],
        hear: Callable[[Directive], None],
    ) -> None:
        self._config = config
        self._token_path = token_path
        self._report = report
        self._hear = hear
        self._changed = asyncio.Event()
        self._due = asyncio.Event()
        """Set when an immediate report is requested or the operator has answered the last report."""
        self._spoken = asyncio.Condition()
        self._begun = self._sent = 0
        self._sent_at = self._answer_seconds = 0.0
        self._complaint = ""

    def changed(self) -> None:
        """Request that a report is sent to the operator immediately."""
        self._changed.set()
        self._due.set()

    async def last_word(self, seconds: float) -> None:
        """Send one last report to the operator, waiting at most `timeout_seconds`."""
        goal = self._begun + 1
        self.changed()
        try:
            async with asyncio.timeout(seconds), self._spoken:
                await self._spoken.wait_for(lambda: self._sent >= goal)
        except TimeoutError:
            return

    async def run(self) -> None:
        """Connect to the operator and reconnect with exponential backoff until the task is canceled."""
        failures = 0
        while True:
            began = asyncio.get_running_loop().time()
            try:
                await self._converse()
            except HubRefused as refusal:
                self._complain(f"the operator rejected the connection, retrying: {refusal}")
            except (aiohttp.ClientError, OSError, TimeoutError) as error:
                self._complain(f"cannot reach the operator, retrying: {type(error).__name__} {error}")
            lasted = asyncio.get_running_loop().time() - began
            failures = failures + 1 if lasted < SHORT_SECONDS else 0
            low, high = RECONNECT_SECONDS
            await asyncio.sleep(random.uniform(low, min(high, low * 2 ** min(failures + 1, 6))))

    def _complain(self, sentence: str) -> None:
        if sentence != self._complaint:
            self._complaint = sentence
            logger.warning(sentence)

    async def _converse(self) -> None:
        async with aiohttp.ClientSession(raise_for_status=_with_sentence) as session:
            async with asyncio.timeout(CONNECT_SECONDS):
                socket = await session.ws_connect(
                    self._config.server_url,
                    headers=self._headers(),
                    ssl=self._trust(),
                    max_msg_size=MAX_REPORT_BYTES,
                    heartbeat=HEARTBEAT_SECONDS,
                    timeout=aiohttp.ClientWSTimeout(ws_close=CLOSE_SECONDS),
                    compress=0,
                )
            self._complaint = ""
            logger.info("connected to the operator")
            tasks = [asyncio.create_task(self._speak(socket)), asyncio.create_task(self._listen(socket))]
            try:
                await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            finally:
                for task in tasks:
                    task.cancel()
                outcomes = await asyncio.gather(*tasks, return_exceptions=True)
                await socket.close()
            for outcome in outcomes:
                if isinstance(outcome, Exception):
                    raise outcome
            self._complain(f"the operator closed the connection (code {socket.close_code})")

    def _headers(self) -> dict[str, str]:
        token = self._token_path.read_text().strip() if self._token_path.exists() else ""
        return {
            "Authorization": f"Bearer {token}",
            HEADER_NAMESPACE: self._config.namespace,
            HEADER_JOB: self._config.job,
            HEADER_JOB_UID: self._config.job_uid,
        }

    def _trust(self) -> ssl.SSLContext | bool:
        pem = self._config.server_ca_pem
        return ssl.create_default_context(cadata=pem) if pem else True

    async def _speak(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        while True:
            self._changed.clear()
            self._due.clear()
            self._begun += 1
            self._sent_at = time.monotonic()
            await socket.send_bytes(encode(redact_report(self._report())))
            async with self._spoken:
                self._sent = self._begun
                self._spoken.notify_all()
            pause = pause_seconds(self._answer_seconds)
            for event, seconds in (
                (self._changed, pause),
                (self._due, REPORT_INTERVAL_SECONDS + UNANSWERED_SECONDS - pause),
            ):
                with suppress(TimeoutError):
                    async with asyncio.timeout(seconds):
                        await event.wait()

    async def _listen(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        """Handle the operator's directives until the connection closes."""
        async for message in socket:
            if message.type not in (aiohttp.WSMsgType.TEXT, aiohttp.WSMsgType.BINARY):
                return
            try:
                if not self._due.is_set():
                    self._answer_seconds = time.monotonic() - self._sent_at
                self._due.set()
                self._hear(decode_directive(message.data))
            except msgspec.DecodeError as error:
                self._complain(f"cannot decode a message from the operator: {error}")


async def _with_sentence(response: aiohttp.ClientResponse) -> None:
    if response.status >= 400:
        text = (await response.text(errors="replace"))[:REFUSAL_CHARACTERS]
        raise HubRefused(f"{response.status} {text.strip()}")
