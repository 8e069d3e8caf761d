"""Tests that a real Alertmanager forwards firing and resolved alerts."""

from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import aiohttp
import pytest

from ciuic_operator.model.receivers import Receiver, ReceiverType
from ciuic_operator.outputs.alerts.model import Alert
from ciuic_operator.outputs.alerts.sender import AlertSender
from ciuic_operator.outputs.metrics import Metrics
from tests.support.fakes.chat_server import ChatServer, chat_server_in_thread
from tests.support.processes.prometheus import run_alertmanager
from tests.unit.operator.outputs.alerts.samples import COMPLETE, FAILED, RESTARTING
from tools.processes.waiting import eventually


@pytest.fixture
def oncall() -> Iterator[ChatServer]:
    with chat_server_in_thread() as server:
        yield server


@pytest.fixture
def alertmanager(tmp_path: Path, oncall: ChatServer) -> Iterator[str]:
    """Start Alertmanager and yield its URL."""
    with run_alertmanager(tmp_path, oncall.url) as url:
        yield url


@pytest.mark.suite("integrations")
async def test_alert_fires_until_it_is_resolved(tmp_path: Path, oncall: ChatServer, alertmanager: str) -> None:
    (tmp_path / "url").write_text(alertmanager)
    receiver = Receiver(name="am", type=ReceiverType.ALERTMANAGER, namespaces=("*",))
    sender = AlertSender(receiver, tmp_path, Metrics(), lambda: datetime.now(UTC))
    async with aiohttp.ClientSession() as session:

        async def send(alert: Alert) -> None:
            sender.put(replace(alert, at=datetime.now(UTC)))
            await sender.deliver(session, last=True)

        def newest(kind: str) -> str | None:
            alerts = [alert for got in oncall.requests for alert in got.body["alerts"]]
            matching = [alert["status"] for alert in alerts if alert["labels"]["alertname"] == f"DeepSeekJob{kind}"]
            return matching[-1] if matching else None

        await send(RESTARTING)
        await eventually("the alert fires", lambda: newest("Restarting") == "firing")
        await send(replace(RESTARTING, resolved=True))
        await eventually("the alert is resolved", lambda: newest("Restarting") == "resolved")
        await send(COMPLETE)
        await eventually("a job is complete", lambda: newest("Complete") == "firing")
        assert newest("Waiting") is None, "an alert that never fired is not resolved"
        await send(FAILED)
        await eventually("the job has failed", lambda: newest("Failed") == "firing")
        await send(replace(FAILED, resolved=True))
        await eventually("the deletion resolves the alert", lambda: newest("Failed") == "resolved")
