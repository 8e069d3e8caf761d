"""Delivers queued alerts over HTTP. Each receiver has its own task, so a slow server only delays its own alerts."""

import asyncio
import contextlib
import logging
import math
import time
import traceback
from collections.abc import Callable, Sequence
from datetime import datetime
from pathlib import Path
from typing import Protocol

import aiohttp

from ciuic_api.aio.logs import OnceLogger
from ciuic_api.aio.tasks import wait_for_event
from ciuic_operator.model.receivers import Receiver, ReceiverType
from ciuic_operator.outputs.alerts.formats.http import DeliveryResult, DeliveryStatus, Request, Response

from . import repeats
from .formats import FORMATS
from .model import Alert, Message
from .queue import AlertQueue
from .redaction import Secrets, redact, validate_secrets

log = logging.getLogger(__name__)

RESPONSE_TIMEOUT_SECONDS = 10.0
MAX_RESPONSE_BYTES = 4096
"""At most this many bytes of a receiver's response are read."""
MAX_ERROR_CHARACTERS = 200
"""An error message quotes at most this many characters of a receiver's response."""
REPEATS_PER_MESSAGE = 64
ACTIONS = {
    DeliveryStatus.RETRY: "will retry",
    DeliveryStatus.UNKNOWN: "will retry a few times",
    DeliveryStatus.REJECTED: "will not retry",
}


class DeliveryMetrics(Protocol):
    def add_receiver(self, name: str, /) -> None: ...

    def record_alerts(self, receiver: str, result: str, count: int, /) -> None: ...


class AlertSender:
    def __init__(
        self, receiver: Receiver, secret_dir: Path, metrics: DeliveryMetrics, now: Callable[[], datetime]
    ) -> None:
        self.receiver = receiver
        self._secret_dir = secret_dir
        """The receiver's mounted Secret is reread for every message, so changing it requires no restart."""
        self._metrics = metrics
        self._now = now
        self._queue = AlertQueue()
        self.needs_repeats = receiver.type is ReceiverType.ALERTMANAGER
        self._repeats = repeats.RepeatedAlerts()
        self._wakeup = asyncio.Event()
        self._errors = OnceLogger(log)
        self._dropped = 0
        """The number of dropped alerts that have already been added to the metric."""
        metrics.add_receiver(receiver.name)

    def put(self, alert: Alert) -> None:
        self._queue.put(alert, time.monotonic())
        if self.needs_repeats:
            self._repeats.put(alert, time.monotonic())
        self._wakeup.set()

    def set_open(self, namespace: str, job: str, alerts: Sequence[Alert], seconds: float) -> None:
        """Repeat these open alerts of a job for `seconds`, and no others."""
        self._repeats.set_open(namespace, job, alerts, time.monotonic(), seconds)

    def withdraw(self, job_uid: str) -> None:
        self._queue.withdraw(job_uid)

    async def run(self, session: aiohttp.ClientSession) -> None:
        """Send queued alerts and repeats as they become due, until the task is canceled."""
        repeat_at = time.monotonic() + repeats.INTERVAL_SECONDS
        while True:
            self._wakeup.clear()
            now = time.monotonic()
            wait = self._queue.due_in(now)
            if now >= repeat_at:
                await self._repeat(session)
                repeat_at = time.monotonic() + repeats.INTERVAL_SECONDS
            elif wait == 0:
                await self.deliver(session)
            else:
                await wait_for_event(self._wakeup, min(wait or math.inf, repeat_at - now))

    async def _repeat(self, session: aiohttp.ClientSession) -> None:
        alerts = self._repeats.take(time.monotonic())
        for start in range(0, len(alerts), REPEATS_PER_MESSAGE):
            part = tuple(alerts[start : start + REPEATS_PER_MESSAGE])
            message = Message(receiver=self.receiver.name, language=self.receiver.language, alerts=part)
            result, _ = await self._send(session, message)
            self._report_result(result)
            if result.outcome is DeliveryStatus.RETRY:
                return

    async def deliver(self, session: aiohttp.ClientSession, *, last: bool = False) -> None:
        """Send the next batch of alerts as one message. With `last`, include the alerts that are not due yet."""
        batch = self._queue.take(time.monotonic(), last=last)
        if batch.entries:
            message = Message(
                receiver=self.receiver.name,
                language=self.receiver.language,
                alerts=batch.alerts,
                dropped=batch.dropped,
            )
            try:
                result, retry_after_seconds = await self._send(session, message)
            except asyncio.CancelledError:
                self._queue.mark_failed(batch, time.monotonic())
                raise
            match result.outcome:
                case DeliveryStatus.SENT:
                    self._queue.mark_sent(batch, time.monotonic())
                    self._metrics.record_alerts(self.receiver.name, "sent", len(batch.entries))
                case DeliveryStatus.RETRY:
                    self._queue.mark_failed(batch, time.monotonic(), retry_after_seconds)
                case DeliveryStatus.REJECTED:
                    self._queue.mark_rejected(batch, time.monotonic())
                case DeliveryStatus.UNKNOWN:
                    self._queue.mark_rejected(batch, time.monotonic(), may_be_temporary=True)
            self._report_result(result)
        self._metrics.record_alerts(self.receiver.name, "dropped", self._queue.dropped - self._dropped)
        self._dropped = self._queue.dropped

    def read_secrets(self) -> Secrets:
        return Secrets(*(_read_secret(self._secret_dir / name) for name in ("url", "secret")))

    async def _send(self, session: aiohttp.ClientSession, message: Message) -> tuple[DeliveryResult, float]:
        secrets = self.read_secrets()
        if problem_text := validate_secrets(secrets):
            return DeliveryResult(DeliveryStatus.RETRY, problem_text), 0.0
        receiver_format = FORMATS[self.receiver.type]
        try:
            response = await _post(session, receiver_format.build_request(message, secrets, self._now()))
            result = receiver_format.check_response(response)
        except (aiohttp.ClientError, TimeoutError, OSError, ValueError) as error:
            description = f"{type(error).__name__}: {error}".removesuffix(": ")
            return DeliveryResult(DeliveryStatus.RETRY, redact(description, secrets)), 0.0
        except Exception:  # noqa: BLE001 - a bug must only lose this message; the redacted traceback is logged
            return DeliveryResult(DeliveryStatus.REJECTED, redact(traceback.format_exc(), secrets)), 0.0
        error_text = redact(result.error, secrets)[:MAX_ERROR_CHARACTERS]
        return DeliveryResult(result.outcome, error_text), response.retry_after_seconds

    def _report_result(self, result: DeliveryResult) -> None:
        """Count a failed delivery, and log each new error and the recovery."""
        if result.outcome is DeliveryStatus.SENT:
            self._errors.reset(f"alert delivery to receiver {self.receiver.name} has recovered")
            return
        self._metrics.record_alerts(self.receiver.name, "failed", 1)
        action = ACTIONS[result.outcome]
        self._errors.log(f"alert delivery to receiver {self.receiver.name} failed, {action}: {result.error}")


async def _post(session: aiohttp.ClientSession, request: Request) -> Response:
    # A redirect would send the message and its signature to a server that was never configured.
    async with session.post(
        request.url,
        data=request.body,
        headers={"Content-Type": "application/json; charset=utf-8", **request.headers},
        allow_redirects=False,
        timeout=aiohttp.ClientTimeout(total=RESPONSE_TIMEOUT_SECONDS),
    ) as response:
        body = b""
        # Some servers never finish the response, so use what has arrived.
        with contextlib.suppress(TimeoutError, aiohttp.ClientError):
            while len(body) < MAX_RESPONSE_BYTES:
                chunk = await response.content.read(MAX_RESPONSE_BYTES - len(body))
                if not chunk:
                    break
                body += chunk
        retry_after = response.headers.get("Retry-After", "")
        return Response(
            status=response.status,
            body=body.decode(errors="replace"),
            retry_after_seconds=float(retry_after) if retry_after.isdecimal() else 0.0,
        )


def _read_secret(path: Path) -> str:
    try:
        return path.read_text().strip()
    except (OSError, UnicodeDecodeError):
        return ""
