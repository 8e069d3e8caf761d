"""Tests for alert delivery from a persisted job status to an unreliable local chat server."""

import asyncio
import base64
import functools
import hashlib
import hmac
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import aiohttp
import pytest

from ciuic_api.spec.alerts import AlertRoute
from ciuic_api.status.job import JobStatus, RestartCounts, State
from ciuic_operator.model.receivers import Receiver, ReceiverType
from ciuic_operator.model.world import Job
from ciuic_operator.outputs.alerts import queue, repeats, sender
from ciuic_operator.outputs.alerts.dispatcher import AlertDispatcher
from ciuic_operator.outputs.alerts.formats.http import Request, Response
from ciuic_operator.outputs.alerts.sender import AlertSender
from ciuic_operator.outputs.metrics import Metrics
from tests.support import builders
from tests.support.fakes.chat_server import ChatServer, Reply, chat_server
from tests.unit.operator.outputs.alerts.samples import FAILED, NOW, RECOVERED, RESTARTING, WAITING
from tools.processes.waiting import eventually

KEY = "0a1b2c3d-4e5f-6a7b"
SIGNING = "SECabcdef0123"


@pytest.fixture(autouse=True)
def short_delays(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queue, "WINDOW_SECONDS", 0.05)
    monkeypatch.setattr(queue, "BACKOFF_SECONDS", (0.05, 0.2))
    monkeypatch.setattr(queue, "REJECTION_DELAYS_SECONDS", (0.05, 0.05))


@pytest.fixture
def alerts_dir(tmp_path: Path) -> Path:
    return tmp_path / "alerts"


def make_sender(
    alerts_dir: Path, kind: ReceiverType, url: str, metrics: Metrics | None = None, name: str = "oncall"
) -> AlertSender:
    secret_dir = alerts_dir / name
    secret_dir.mkdir(parents=True, exist_ok=True)
    if url:
        (secret_dir / "url").write_text(f"{url}/send?key={KEY}\n")
    (secret_dir / "secret").write_text(SIGNING)
    return AlertSender(Receiver(name=name, type=kind, namespaces=("*",)), secret_dir, metrics or Metrics(), lambda: NOW)


@asynccontextmanager
async def delivering(*senders: AlertSender) -> AsyncIterator[AlertDispatcher]:
    dispatcher = AlertDispatcher(senders, lambda: NOW)
    task = asyncio.create_task(dispatcher.run())
    try:
        yield dispatcher
    finally:
        assert not task.done(), "the dispatcher must keep running"
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


def count_alerts(metrics: Metrics, outcome: str) -> float:
    value = metrics.registry.get_sample_value("deepseekjob_alerts_total", {"receiver": "oncall", "outcome": outcome})
    assert value is not None
    return value


async def test_alert_is_retried_until_it_is_delivered(alerts_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sender, "RESPONSE_TIMEOUT_SECONDS", 2.0)
    answers = (
        Reply(status=500, body="oops"),
        Reply(status=429, headers={"Retry-After": "0"}),
        Reply(body='{"errcode":45009,"errmsg":"api freq out of limit"}'),
        Reply(hangs=True),
        Reply(body="<html>login</html>"),
    )
    metrics = Metrics()
    async with chat_server(*answers) as server:
        alert_sender = make_sender(alerts_dir, ReceiverType.WECOM, server.url, metrics)
        async with delivering(alert_sender):
            alert_sender.put(RESTARTING)
            await eventually("it arrives", lambda: count_alerts(metrics, "sent") == 1)
        # Both counts can be higher if a slow test process causes extra timeouts.
        assert count_alerts(metrics, "failed") >= len(answers) and len(server.requests) > len(answers)
        assert count_alerts(metrics, "dropped") == 0
        assert len({got.raw for got in server.requests}) == 1
        assert server.requests[0].path == "/send" and server.requests[0].query == {"key": KEY}
        assert server.requests[0].headers["Content-Type"] == "application/json; charset=utf-8"


async def test_chunked_response_is_read_completely(alerts_dir: Path) -> None:
    metrics = Metrics()
    async with chat_server(Reply(chunked=True)) as server:
        alert_sender = make_sender(alerts_dir, ReceiverType.WECOM, server.url, metrics)
        async with delivering(alert_sender):
            alert_sender.put(RESTARTING)
            await eventually("it arrives", lambda: count_alerts(metrics, "sent") == 1)
        assert (len(server.requests), count_alerts(metrics, "failed")) == (1, 0), "the alert is not duplicated"


async def test_unterminated_response_is_evaluated_as_received(
    alerts_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sender, "RESPONSE_TIMEOUT_SECONDS", 0.5)
    metrics = Metrics()
    async with chat_server(Reply(chunked=True, unfinished=True)) as server:
        alert_sender = make_sender(alerts_dir, ReceiverType.WECOM, server.url, metrics)
        async with delivering(alert_sender):
            alert_sender.put(RESTARTING)
            await eventually("it is taken as sent", lambda: count_alerts(metrics, "sent") == 1)
        server.release()
        assert (len(server.requests), count_alerts(metrics, "failed")) == (1, 0)


async def test_queue_overflow_is_counted_as_dropped(alerts_dir: Path) -> None:
    """Alerts that are dropped between delivery attempts also count."""
    metrics = Metrics()
    async with chat_server() as server:
        alert_sender = make_sender(alerts_dir, ReceiverType.WECOM, server.url, metrics)
        for number in range(queue.MAX_QUEUED_ALERTS + 7):
            alert_sender.put(replace(RESTARTING, attempt=number))
        async with delivering(alert_sender):
            await eventually("the rest is sent", lambda: count_alerts(metrics, "dropped") == 7)


async def test_retry_after_header_is_respected(alerts_dir: Path) -> None:
    async with chat_server(Reply(status=429, headers={"Retry-After": "1"})) as server:
        alert_sender = make_sender(alerts_dir, ReceiverType.SLACK, server.url)
        async with delivering(alert_sender):
            alert_sender.put(RESTARTING)
            await eventually("the second try", lambda: len(server.requests) == 2)
    first, second = server.requests
    assert second.at_seconds - first.at_seconds >= 1.0


async def test_rejected_alert_is_dropped_and_mentioned_in_the_next_message(alerts_dir: Path) -> None:
    metrics = Metrics()
    async with chat_server(*[Reply(body='{"errcode":93000,"errmsg":"invalid webhook url"}')] * 3) as server:
        alert_sender = make_sender(alerts_dir, ReceiverType.WECOM, server.url, metrics)
        async with delivering(alert_sender):
            alert_sender.put(RESTARTING)
            await eventually("it is refused", lambda: count_alerts(metrics, "dropped") == 1)
            alert_sender.put(FAILED)
            await eventually("the next arrives", lambda: count_alerts(metrics, "sent") == 1)
    assert len(server.requests) == 4 and "1 earlier alerts could not be delivered" in server.requests[3].raw.decode()


@pytest.mark.parametrize("kind", [ReceiverType.WECOM, ReceiverType.DINGTALK, ReceiverType.FEISHU])
async def test_unknown_error_code_does_not_lose_the_alert(alerts_dir: Path, kind: ReceiverType) -> None:
    metrics = Metrics()
    async with chat_server(Reply(body='{"errcode":777,"code":777}'), Reply(body='{"errcode":0,"code":0}')) as server:
        alert_sender = make_sender(alerts_dir, kind, server.url, metrics)
        async with delivering(alert_sender):
            alert_sender.put(FAILED)
            await eventually("it arrives", lambda: count_alerts(metrics, "sent") == 1)
    assert len(server.requests) == 2 and count_alerts(metrics, "dropped") == 0


async def test_hanging_receiver_does_not_block_others(alerts_dir: Path) -> None:
    async with chat_server(Reply(hangs=True)) as hanging, chat_server() as healthy:
        first = make_sender(alerts_dir, ReceiverType.SLACK, hanging.url, name="hanging")
        second = make_sender(alerts_dir, ReceiverType.SLACK, healthy.url, name="healthy")
        async with delivering(first, second) as dispatcher:
            job = routed(["hanging", "healthy"], JobStatus())
            dispatcher.observe(job)
            for number in range(1, 300):
                dispatcher.observe(replace(job, status=failing(number)))
            await eventually("the healthy receiver gets the alert", lambda: len(healthy.requests) == 1)
            await eventually("the hanging receiver gets a request", lambda: hanging.requests)
            assert "99 earlier alerts could not be delivered" in healthy.requests[0].raw.decode()


async def test_signatures_match_server_side_verification(alerts_dir: Path) -> None:
    async with chat_server() as server:
        for kind in (ReceiverType.DINGTALK, ReceiverType.FEISHU, ReceiverType.WEBHOOK):
            alert_sender = make_sender(alerts_dir, kind, server.url, name=str(kind))
            async with delivering(alert_sender):
                alert_sender.put(RESTARTING)
                await eventually("it arrives", functools.partial(arrived, server, kind))
    ding, feishu, own = server.requests
    stamp = ding.query["timestamp"]
    assert base64.b64decode(ding.query["sign"]) == sha256(SIGNING, f"{stamp}\n{SIGNING}".encode())
    stamp = feishu.body["timestamp"]
    assert base64.b64decode(feishu.body["sign"]) == sha256(f"{stamp}\n{SIGNING}", b"")
    stamp = own.headers["X-DeepSeekJob-Timestamp"]
    assert own.headers["X-DeepSeekJob-Signature"] == f"sha256={sha256(SIGNING, stamp.encode() + b'.' + own.raw).hex()}"


def arrived(server: ChatServer, kind: ReceiverType) -> bool:
    return any(MARKS[kind] in got.raw for got in server.requests)


MARKS = {
    ReceiverType.DINGTALK: b'"isAtAll"',
    ReceiverType.FEISHU: b'"msg_type"',
    ReceiverType.WEBHOOK: b'"version"',
}


def sha256(key: str, data: bytes) -> bytes:
    return hmac.new(key.encode(), data, hashlib.sha256).digest()


async def test_no_secret_is_ever_logged(alerts_dir: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    answers = (
        Reply(status=500, body=f"no robot {KEY} signed by {SIGNING}"),
        Reply(status=500, body=f"{'x' * (sender.MAX_ERROR_CHARACTERS - len(KEY) // 2 - 10)} {KEY}"),
        Reply(status=302, headers={"Location": f"http://127.0.0.1:1/{KEY}"}),
        Reply(body=f'{{"errcode":130101,"errmsg":"{KEY}"}}'),
    )
    async with chat_server(*answers) as server:
        alert_sender = make_sender(alerts_dir, ReceiverType.DINGTALK, server.url)
        async with aiohttp.ClientSession() as session:
            for _ in answers:
                alert_sender.put(RESTARTING)
                await alert_sender.deliver(session)
    async with aiohttp.ClientSession() as session:
        alert_sender.put(RESTARTING)
        await alert_sender.deliver(session)  # the server is gone
        for broken in (
            f"http://[{KEY}/",
            f"http://127.0.0.1:{KEY}/",
            f"http://exa mple/{KEY}",
            f"gopher://x/{KEY}",
            f"http://../{KEY}",
        ):
            (alerts_dir / "oncall/url").write_text(broken)
            alert_sender.put(RESTARTING)
            await alert_sender.deliver(session)
    logged = [record.getMessage() for record in caplog.records if record.name.endswith("alerts.sender")]
    assert len(logged) > 4 and any("HTTP 500: no robot *** signed by ***" in line for line in logged)
    assert any("ClientConnectorError" in line and "127.0.0.1" in line for line in logged), "the host is logged"
    assert KEY not in caplog.text and KEY[: len(KEY) // 4] not in caplog.text and SIGNING not in caplog.text


async def test_url_in_a_client_error_is_redacted(
    alerts_dir: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def post(_: aiohttp.ClientSession, outgoing: Request) -> Response:
        raise aiohttp.InvalidURL(outgoing.url)

    monkeypatch.setattr(sender, "_post", post)
    alert_sender = make_sender(alerts_dir, ReceiverType.SLACK, "https://chat.example")
    async with aiohttp.ClientSession() as session:
        alert_sender.put(RESTARTING)
        await alert_sender.deliver(session)
    assert "InvalidURL" in caplog.text and KEY not in caplog.text


async def test_a_redirect_is_not_followed(alerts_dir: Path) -> None:
    async with chat_server() as other, chat_server(Reply(status=307, headers={"Location": other.url})) as server:
        alert_sender = make_sender(alerts_dir, ReceiverType.WEBHOOK, server.url)
        async with aiohttp.ClientSession() as session:
            alert_sender.put(RESTARTING)
            await alert_sender.deliver(session)
    assert len(server.requests) == 1 and other.requests == []


async def test_secret_can_be_created_late_and_rotated(alerts_dir: Path, caplog: pytest.LogCaptureFixture) -> None:
    metrics = Metrics()
    async with chat_server() as server:
        alert_sender = make_sender(alerts_dir, ReceiverType.WECOM, "", metrics)
        async with delivering(alert_sender):
            alert_sender.put(RESTARTING)
            await eventually("delivery fails", lambda: count_alerts(metrics, "failed") > 0)
            assert "Secret has no key `url`" in caplog.text
            (alerts_dir / "oncall/url").write_text(f"{server.url}/first")
            await eventually("it arrives", lambda: count_alerts(metrics, "sent") == 1)
            (alerts_dir / "oncall/url").write_text(f"{server.url}/second")
            alert_sender.put(FAILED)
            await eventually("the next as well", lambda: count_alerts(metrics, "sent") == 2)
    assert [got.path for got in server.requests] == ["/first", "/second"]


async def test_internal_error_drops_only_one_message(
    alerts_dir: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    metrics = Metrics()
    async with chat_server() as server:
        alert_sender = make_sender(alerts_dir, ReceiverType.SLACK, server.url, metrics)
        async with delivering(alert_sender) as dispatcher:
            alert_sender.put(replace(RESTARTING, kind="?"))  # type: ignore[arg-type]
            await eventually("it is dropped", lambda: count_alerts(metrics, "dropped") == 1)
            assert "KeyError" in caplog.text
            alert_sender.put(RECOVERED)
            await eventually("the next arrives", lambda: count_alerts(metrics, "sent") == 1)
            monkeypatch.setattr(
                "ciuic_operator.outputs.alerts.dispatcher.detect_alerts", lambda *_: (1 / 0 for _ in "x")
            )
            dispatcher.observe(routed(["oncall"], JobStatus()))
            dispatcher.observe(routed(["oncall"], failing(1)))
            assert "failed to queue alerts" in caplog.text


def routed(names: list[str], status: JobStatus, when: list[str] | None = None) -> Job:
    base = builders.job(status)
    routes = tuple(AlertRoute.model_validate({"receiver": name, "when": when}) for name in names)
    return replace(base, spec=base.spec.model_copy(update={"alerts": routes}))


def failing(restarts: int) -> JobStatus:
    failure = {"reason": "RankKilled", "cause": f"rank {restarts}", "slot": 0, "at": "2026-11-30T11:59:00Z"}
    failure["attempt"] = restarts
    return JobStatus.model_validate(
        {"state": "Restarting", "attempt": restarts + 1, "reason": "RankKilled", "failureHistory": [failure],
         "restarts": {"total": restarts}}
    )  # fmt: skip


class TestDispatcher:
    async def dispatch(self, alerts_dir: Path, *observed: Job, again: tuple[Job, ...] = ()) -> ChatServer:
        """Dispatch alerts for the given jobs, then simulate an operator restart and dispatch those in `again`."""
        async with chat_server() as server:
            for jobs in (observed, again):
                alert_sender = make_sender(alerts_dir, ReceiverType.WEBHOOK, server.url)
                dispatcher = AlertDispatcher([alert_sender], lambda: datetime.now(UTC))
                for job in jobs:
                    dispatcher.observe(job)
                await dispatcher.flush(60.0)
        return server

    def kinds(self, server: ChatServer) -> list[str]:
        return [alert["kind"] for got in server.requests for alert in got.body["alerts"]]

    async def test_changes_are_batched_into_one_message(self, alerts_dir: Path) -> None:
        server = await self.dispatch(
            alerts_dir, *(routed(["oncall"], s) for s in (JobStatus(), failing(1), failing(1), failing(2)))
        )
        assert len(server.requests) == 1 and self.kinds(server) == ["Restarting", "Restarting"]

    async def test_a_new_operator_repeats_nothing(self, alerts_dir: Path) -> None:
        first = routed(["oncall"], JobStatus())
        second = routed(["oncall"], failing(1))
        server = await self.dispatch(alerts_dir, first, second, again=(second, second))
        assert self.kinds(server) == ["Restarting"]
        server = await self.dispatch(alerts_dir, first, second, again=(second, routed(["oncall"], failing(2))))
        assert self.kinds(server) == ["Restarting", "Restarting"]

    @pytest.mark.parametrize(("names", "when", "count"), [
        (["oncall"], ["Failed", "Complete"], 0), (["oncall"], ["Restarting"], 1), (["other"], None, 0), ([], None, 0),
        (["oncall", "other", "oncall"], None, 1),
    ])  # fmt: skip
    async def test_alerts_are_sent_only_to_matching_routes(
        self, alerts_dir: Path, names: list[str], when: list[str] | None, count: int, caplog: pytest.LogCaptureFixture
    ) -> None:
        server = await self.dispatch(alerts_dir, routed(names, JobStatus(), when), routed(names, failing(1), when))
        assert len(self.kinds(server)) == count and caplog.text == ""

    @pytest.mark.parametrize("after", ["Training", None], ids=["continues", "deleted"])
    async def test_resolved_wait_is_not_reported(
        self, alerts_dir: Path, after: str | None, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(queue, "WAITING_DELAY_SECONDS", 0.0)
        waiting = JobStatus(state=State.PENDING, reason=WAITING.reason)
        async with chat_server() as server:
            dispatcher = AlertDispatcher([make_sender(alerts_dir, ReceiverType.WEBHOOK, server.url)], lambda: NOW)
            dispatcher.observe(routed(["oncall"], JobStatus()))
            dispatcher.observe(routed(["oncall"], waiting))
            if after is None:
                dispatcher.forget(builders.UID)
            else:
                dispatcher.observe(
                    routed(["oncall"], waiting.model_copy(update={"state": State.RUNNING, "reason": after}))
                )
            await dispatcher.flush(60.0)
        assert server.requests == []

    async def test_only_alertmanager_is_notified_when_a_failed_job_is_deleted(self, alerts_dir: Path) -> None:
        async with chat_server() as chat, chat_server() as alertmanager:
            receivers = (
                make_sender(alerts_dir, ReceiverType.WEBHOOK, chat.url),
                make_sender(alerts_dir, ReceiverType.ALERTMANAGER, alertmanager.url, name="am"),
            )
            dispatcher = AlertDispatcher(receivers, lambda: NOW)
            dispatcher.observe(routed(["oncall", "am"], JobStatus(state=State.FAILED, reason="RestartLimitExceeded")))
            dispatcher.forget(builders.UID)
            await dispatcher.flush(60.0)
        (alert,) = alertmanager.requests[0].body
        assert alert["labels"]["alertname"] == "DeepSeekJobFailed" and alert["endsAt"] == alert["startsAt"]
        assert chat.requests == []

    async def test_new_operator_repeats_open_alerts_only_to_alertmanager(
        self, alerts_dir: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(repeats, "INTERVAL_SECONDS", 0.05)

        def make_failed_job(name: str, at: str) -> Job:
            status = JobStatus(state=State.FAILED, reason="RestartLimitExceeded", completion_time=at)
            return replace(routed(["oncall", "am"], status), name=name, uid=name)

        async with chat_server() as chat, chat_server() as alertmanager:

            def list_repeated() -> set[str]:
                return {alert["labels"]["deepseekjob"] for got in alertmanager.requests[-1:] for alert in got.body}

            async with delivering(
                make_sender(alerts_dir, ReceiverType.WEBHOOK, chat.url),
                make_sender(alerts_dir, ReceiverType.ALERTMANAGER, alertmanager.url, name="am"),
            ) as dispatcher:
                restarting = replace(routed(["oncall", "am"], failing(1)), name="restarting")
                dispatcher.observe(restarting)
                dispatcher.observe(make_failed_job("today", "2026-11-30T01:00:00Z"))
                dispatcher.observe(make_failed_job("yesterday", "2026-11-29T01:00:00Z"))
                dispatcher.retire("today")
                await eventually("they are repeated", lambda: len(alertmanager.requests) > 1)
                assert list_repeated() == {"restarting", "today"}
                dispatcher.observe(replace(restarting, spec=routed([], failing(1)).spec))
                await eventually("a job without routes is left out", lambda: list_repeated() == {"today"})
        assert chat.requests == []

    async def test_flush_does_not_wait_for_a_hanging_receiver(
        self, alerts_dir: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(sender, "RESPONSE_TIMEOUT_SECONDS", 3600.0)
        async with chat_server(Reply(hangs=True)) as server:
            dispatcher = AlertDispatcher([make_sender(alerts_dir, ReceiverType.WEBHOOK, server.url)], lambda: NOW)
            dispatcher.observe(routed(["oncall"], JobStatus(restarts=RestartCounts())))
            dispatcher.observe(routed(["oncall"], failing(1)))
            async with asyncio.timeout(60):
                await dispatcher.flush(0.2)

    @pytest.mark.parametrize(("watchdog", "routes", "count"), [(True, None, 1), (True, [], 0), (False, None, 0)])
    async def test_watchdog_alone_sends_alerts(
        self, alerts_dir: Path, watchdog: bool, routes: list[str] | None, count: int
    ) -> None:
        jobs = (replace(builders.job(status, alerts=routes), watchdog=watchdog) for status in (JobStatus(), failing(1)))
        assert len(self.kinds(await self.dispatch(alerts_dir, *jobs))) == count

    async def test_restricted_receiver_gets_no_alerts_from_other_namespaces(self, alerts_dir: Path) -> None:
        async with chat_server() as server:
            restricted = make_sender(alerts_dir, ReceiverType.WEBHOOK, server.url)
            restricted.receiver = replace(restricted.receiver, namespaces=("team-b",))
            dispatcher = AlertDispatcher([restricted], lambda: NOW)
            for namespace in ("hostile", "team-b"):
                for status in (JobStatus(), failing(1)):
                    dispatcher.observe(replace(routed(["oncall"], status), namespace=namespace, uid=namespace))
            await dispatcher.flush(60.0)
        assert [alert["namespace"] for got in server.requests for alert in got.body["alerts"]] == ["team-b"]
