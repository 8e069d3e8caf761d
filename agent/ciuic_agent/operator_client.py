"""The WebSocket client that sends reports to the operator and receives its directives.

Training and checkpoint uploads continue while the operator is unreachable.
"""

import asyncio
import logging
import random
import socket
import ssl
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from http import HTTPStatus
from pathlib import Path

import aiohttp
import msgspec

from ciuic_agent.threads import wait_for_event
from ciuic_api.aio.logs import OnceLogger
from ciuic_api.aio.tasks import race
from ciuic_api.backoff import backoff_seconds
from ciuic_api.wire.agent_config import CA_BUNDLE_FILE, AgentConfig, create_tls_context
from ciuic_api.wire.messages import (
    HEADER_ATTEMPT,
    HEADER_JOB,
    HEADER_JOB_UID,
    HEADER_NAMESPACE,
    HEADER_REPLACED,
    MAX_DIRECTIVE_BYTES,
    MAX_REPORT_INTERVAL_SECONDS,
    REPORT_INTERVAL_SECONDS,
    Directive,
    Report,
    decode_directive,
    encode_report,
)
from ciuic_api.wire.pacing import ReportFilter
from ciuic_store.redaction import redact_report

logger = logging.getLogger(__name__)

RECONNECT_SECONDS = (0.2, 5.0)
CONNECT_SECONDS = 10.0
ADMISSION_SECONDS = 35.0
"""The operator has this long to accept a connection, because the API server must verify the token first."""
CLOSE_SECONDS = 1.0
PING_AFTER_SECONDS = 10.0
PONG_SECONDS = 5.0
"""The agent pings an operator that has been silent for this long, or for longer than the agent may be quiet."""
TCP_OPTIONS = {socket.TCP_KEEPIDLE: 10, socket.TCP_KEEPINTVL: 1, socket.TCP_KEEPCNT: 5}
"""The kernel notices within 15 s that the operator's node is lost, also while the agent is quiet."""
REPORT_DELAY_FACTOR = 20
"""The report interval grows by this multiple of the operator's last response time, to relieve an overloaded
operator."""
MIN_STABLE_CONNECTION_SECONDS = 5.0
"""A connection that closes sooner than this counts as a failure and increases the reconnect backoff."""
MAX_REJECTION_CHARACTERS = 500


def compute_report_interval(report: Report, routine_interval_seconds: float, response_seconds: float) -> float:
    """Return the seconds until the next periodic report, given the operator's requested interval and last response
    time."""
    seconds = REPORT_INTERVAL_SECONDS + REPORT_DELAY_FACTOR * response_seconds
    if report.is_routine and not report.quiet_seconds:  # A quiet agent looks for changes at the full rate.
        seconds = max(seconds, routine_interval_seconds)
    return min(seconds, MAX_REPORT_INTERVAL_SECONDS)


class ConnectionRejectedError(Exception):
    """The operator rejected the connection. The message contains its HTTP status and response text."""

    def __init__(self, message: str, *, is_replaced: bool) -> None:
        super().__init__(message)
        self.is_replaced = is_replaced


class OperatorClient:
    """Maintains the connection to the operator, and sends the reports that `pacing` selects."""

    def __init__(
        self,
        config: AgentConfig,
        token_path: Path,
        build_report: Callable[[], Report],
        on_directive: Callable[[Directive], None],
        is_terminating: Callable[[], bool] = lambda: False,
        before_report: Callable[[], Awaitable[None]] | None = None,
        on_replaced: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_replaced = on_replaced
        self._attempt = 0
        """The highest attempt of any directive."""
        self._before_report = before_report
        self._config = config
        self._token_path = token_path
        self._build_report = build_report
        self._on_directive = on_directive
        self._is_terminating = is_terminating
        self._report_requested = asyncio.Event()
        self._may_send = asyncio.Event()
        """Set when an immediate report is requested or the operator has answered the last report."""
        self._report_sent = asyncio.Condition()
        self._started_count = self._sent_count = 0
        self._sent_at = self._response_seconds = 0.0
        self._routine_interval_seconds = REPORT_INTERVAL_SECONDS
        self._filter = ReportFilter()
        self._warnings = OnceLogger(logger)

    def request_report(self) -> None:
        """Request that a report is sent to the operator immediately."""
        self._report_requested.set()
        self._may_send.set()

    async def send_final_report(self, timeout_seconds: float) -> None:
        """Send one last report to the operator, waiting at most `timeout_seconds`."""
        target_count = self._started_count + 1
        self.request_report()
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_seconds), self._report_sent:
                await self._report_sent.wait_for(lambda: self._sent_count >= target_count)

    async def announce_exit(self, timeout_seconds: float) -> bool:
        """Tell the operator that this agent exits for good.

        Return whether it will remove the pod while sidecars still run. This is a request of its own, because the
        operator refuses the reports of a replaced pod and of a deleted job.
        """
        url = self._config.server_url.replace("ws", "http", 1)
        with suppress(aiohttp.ClientError, OSError, TimeoutError):
            async with asyncio.timeout(timeout_seconds), aiohttp.ClientSession() as session:
                response = await session.delete(url, headers=self._build_headers(), ssl=self._create_tls_context())
                return response.status == HTTPStatus.ACCEPTED
        return False

    async def run(self) -> None:
        """Connect to the operator and reconnect with exponential backoff until the task is canceled."""
        failures = 0
        while True:
            started_at = asyncio.get_running_loop().time()
            try:
                await self._run_connection()
            except ConnectionRejectedError as rejection:
                self._log_refusal(f"the operator rejected the connection, retrying: {rejection}")
                if rejection.is_replaced:
                    self._on_replaced()
            except (aiohttp.ClientError, OSError, TimeoutError) as error:
                self._warnings.log(f"cannot reach the operator, retrying: {type(error).__name__} {error}")
            duration_seconds = asyncio.get_running_loop().time() - started_at
            if duration_seconds < MIN_STABLE_CONNECTION_SECONDS:
                failures += 1
            else:
                failures = 0
            low, high = RECONNECT_SECONDS
            await asyncio.sleep(random.uniform(low, backoff_seconds(failures + 2, low, high)))

    async def _run_connection(self) -> None:
        timeout = aiohttp.ClientTimeout(connect=CONNECT_SECONDS)
        async with aiohttp.ClientSession(raise_for_status=_raise_for_rejection, timeout=timeout) as session:
            async with asyncio.timeout(CONNECT_SECONDS + ADMISSION_SECONDS):
                connection = await session.ws_connect(
                    self._config.server_url,
                    headers=self._build_headers(),
                    ssl=self._create_tls_context(),
                    max_msg_size=MAX_DIRECTIVE_BYTES,
                    autoping=False,
                    timeout=aiohttp.ClientWSTimeout(ws_close=CLOSE_SECONDS),
                    compress=0,
                )
            self._warnings.reset()
            self._filter = ReportFilter()
            logger.info("connected to the operator")
            try:
                _enable_tcp_keepalive(connection)
                await race(self._send_reports(connection), self._receive_directives(connection))
            finally:
                await connection.close()
            self._log_refusal(f"the operator closed the connection (code {connection.close_code})")

    def _log_refusal(self, message: str) -> None:
        # The operator refuses a terminating pod once that has been replaced, while it may still be uploading.
        level = logging.DEBUG if self._is_terminating() else logging.WARNING
        self._warnings.log(message, level=level)

    def _build_headers(self) -> dict[str, str]:
        token = self._token_path.read_text().strip() if self._token_path.exists() else ""
        return {
            "Authorization": f"Bearer {token}",
            HEADER_NAMESPACE: self._config.namespace,
            HEADER_JOB: self._config.job,
            HEADER_JOB_UID: self._config.job_uid,
            HEADER_ATTEMPT: str(self._attempt),
        }

    def _create_tls_context(self) -> ssl.SSLContext | bool:
        """Read the CA bundle again for each connection, because the kubelet updates it when the CA is rotated."""
        if not self._config.server_url.startswith("wss:"):
            return True
        path = self._token_path.with_name(CA_BUNDLE_FILE)
        try:
            return create_tls_context(path.read_text())
        except ValueError as error:
            raise OSError(f"{path} contains no CA certificate") from error

    async def _send_reports(self, connection: aiohttp.ClientWebSocketResponse) -> None:
        """Send a report at each interval, and immediately after `request_report`, until the connection closes."""
        while True:
            is_urgent = self._report_requested.is_set()
            self._report_requested.clear()
            self._started_count += 1
            if self._before_report is not None:
                await self._before_report()
            report = self._filter.select(self._build_report(), time.monotonic(), is_urgent=is_urgent)
            if report is None:
                await wait_for_event(self._report_requested, REPORT_INTERVAL_SECONDS)
                continue
            self._may_send.clear()
            self._sent_at = time.monotonic()
            await connection.send_bytes(encode_report(redact_report(report)))
            async with self._report_sent:
                self._sent_count = self._started_count
                self._report_sent.notify_all()
            interval_seconds = compute_report_interval(report, self._routine_interval_seconds, self._response_seconds)
            # Waiting for an answer keeps failure reports from queuing behind heartbeats at an overloaded operator.
            await wait_for_event(self._report_requested, interval_seconds)
            await wait_for_event(self._may_send, MAX_REPORT_INTERVAL_SECONDS - interval_seconds)

    async def _receive_directives(self, connection: aiohttp.ClientWebSocketResponse) -> None:
        """Handle the operator's directives until the connection closes."""
        while True:
            try:
                message = await connection.receive(max(PING_AFTER_SECONDS, self._filter.quiet_seconds + 2))
            except TimeoutError:
                await connection.ping()
                message = await connection.receive(PONG_SECONDS)
            if message.type in (aiohttp.WSMsgType.PING, aiohttp.WSMsgType.PONG):
                continue
            if message.type not in (aiohttp.WSMsgType.TEXT, aiohttp.WSMsgType.BINARY):
                return
            self._handle_answer(message.data)

    def _handle_answer(self, data: bytes) -> None:
        if not self._may_send.is_set():
            self._response_seconds = time.monotonic() - self._sent_at
        self._may_send.set()
        try:
            directive = decode_directive(data)
            self._routine_interval_seconds = directive.routine_interval_seconds
            self._attempt = max(self._attempt, directive.attempt)
            self._on_directive(directive)
            if self._filter.follow(directive):
                self.request_report()
        except msgspec.DecodeError as error:
            self._warnings.log(f"cannot decode a message from the operator: {error}")


def _enable_tcp_keepalive(connection: aiohttp.ClientWebSocketResponse) -> None:
    if (stream := connection.get_extra_info("socket")) is not None:
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in TCP_OPTIONS.items():
            stream.setsockopt(socket.IPPROTO_TCP, option, value)


async def _raise_for_rejection(response: aiohttp.ClientResponse) -> None:
    if response.status >= 400:
        text = (await response.text(errors="replace"))[:MAX_REJECTION_CHARACTERS]
        raise ConnectionRejectedError(
            f"{response.status} {text.strip()}", is_replaced=HEADER_REPLACED in response.headers
        )
