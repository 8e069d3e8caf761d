"""Tests that a real Alertmanager forwards firing and resolved alerts, also after it has lost them."""

import asyncio
import json
import urllib.request
from collections.abc import Iterator
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import aiohttp
import pytest

from ciuic_operator.model.receivers import Receiver, ReceiverType
from ciuic_operator.outputs.alerts import queue, repeats
from ciuic_operator.outputs.alerts.model import Alert
from ciuic_operator.outputs.alerts.sender import AlertSender
from ciuic_operator.outputs.metrics import Metrics
from tests.support.fakes.chat_server import ChatServer, chat_server_in_thread
from tests.support.processes.prometheus import run_alertmanager
from tests.unit.operator.outputs.alerts.samples import COMPLETE, FAILED, RESTARTING
from tools.processes.api_server import free_ports
from tools.processes.waiting import GUARD_SECONDS, eventually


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


@pytest.mark.suite("integrations")
async def test_repeats_survive_a_restart_and_reach_every_replica(
    tmp_path: Path, oncall: ChatServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queue, "WINDOW_SECONDS", 0.0)
    monkeypatch.setattr(repeats, "INTERVAL_SECONDS", 0.2)
    (port,) = free_ports(1)
    (tmp_path / "replica").mkdir()
    receiver = Receiver(name="am", type=ReceiverType.ALERTMANAGER, namespaces=("*",))
    metrics = Metrics()
    sender = AlertSender(receiver, tmp_path, metrics, lambda: datetime.now(UTC))
    async with aiohttp.ClientSession() as session:

        async def send(alert: Alert, url: str, total: int) -> None:
            (tmp_path / "url").write_text(url)
            sender.put(replace(alert, at=datetime.now(UTC)))
            labels = {"receiver": "am", "outcome": "sent"}
            await eventually(
                "it is sent", lambda: metrics.registry.get_sample_value("deepseekjob_alerts_total", labels) == total
            )

        def count_firing(url: str) -> int:
            with urllib.request.urlopen(f"{url}/api/v2/alerts", timeout=GUARD_SECONDS) as response:
                return len(json.load(response))

        task = asyncio.create_task(sender.run(session))
        try:
            with run_alertmanager(tmp_path, oncall.url, port) as url:
                await send(RESTARTING, url, total=1)
            with (
                run_alertmanager(tmp_path, oncall.url, port),
                run_alertmanager(tmp_path / "replica", oncall.url) as replica,
            ):
                await eventually("the alert is back", lambda: count_firing(url) == 1)
                await send(replace(RESTARTING, resolved=True), replica, total=2)
                assert count_firing(url) == 1
                (tmp_path / "url").write_text(url)  # A Service chooses a replica for each connection.
                await eventually("the first replica resolves it too", lambda: count_firing(url) == 0)
        finally:
            task.cancel()
