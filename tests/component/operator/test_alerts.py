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
from ciuic_operator.alerts import queue, sender
from ciuic_operator.alerts.dispatcher import AlertDispatcher
from ciuic_operator.alerts.formats.http import Request, Response
from ciuic_operator.alerts.sender import AlertSender
from ciuic_operator.core.model import Job
from ciuic_operator.core.receivers import Receiver, ReceiverType
from ciuic_operator.telemetry.metrics import Metrics
from tests.support import builders
from tests.support.fakes.chat_server import ChatServer, Reply, chat_server, chat_server_aside
from tests.support.waiting import eventually
from tests.unit.operator.alerts.samples import FAILED, NOW, RECOVERED, RESTARTING, WAITING

KEY = "0a1b2c3d-4e5f-6a7b"
SIGNING = "SECabcdef0123"


@pytest.fixture(autouse=True)
def hurry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(queue, "WINDOW_SECONDS", 0.05)
    monkeypatch.setattr(queue, "BACKOFF_SECONDS", (0.05, 0.2))


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return tmp_path / "alerts"


def courier(
    folder: Path, kind: ReceiverType, url: str, metrics: Metrics | None = None, name: str = "oncall"
) -> AlertSender:
    place = folder / name
    place.mkdir(parents=True, exist_ok=True)
    if url:
        (place / "url").write_text(f"{url}/send?key={KEY}\n")
    (place / "secret").write_text(SIGNING)
    return AlertSender(Receiver(name=name, type=kind), place, metrics or Metrics(), lambda: NOW)


@asynccontextmanager
async def delivering(*couriers: AlertSender) -> AsyncIterator[AlertDispatcher]:
    desk = AlertDispatcher(couriers, lambda: NOW)
    task = asyncio.create_task(desk.run())
    try:
        yield desk
    finally:
        assert not task.done(), "the dispatcher must keep running"
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


def counted(metrics: Metrics, outcome: str) -> float:
    found = metrics.registry.get_sample_value("deepseekjob_alerts_total", {"receiver": "oncall", "outcome": outcome})
    assert found is not None
    return found


async def test_alert_is_retried_until_it_is_delivered(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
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
        one = courier(folder, ReceiverType.WECOM, server.url, metrics)
        async with delivering(one):
            one.put(RESTARTING)
            await eventually("it arrives", lambda: counted(metrics, "sent") == 1)
        # Both counts can be higher if a slow test process causes extra timeouts.
        assert counted(metrics, "failed") >= len(answers) and len(server.got) > len(answers)
        assert counted(metrics, "dropped") == 0
        assert len({got.raw for got in server.got}) == 1
        assert server.got[0].path == "/send" and server.got[0].query == {"key": KEY}
        assert server.got[0].headers["Content-Type"] == "application/json; charset=utf-8"


async def test_chunked_response_is_read_completely(folder: Path) -> None:
    metrics = Metrics()
    async with chat_server(Reply(in_pieces=True)) as server:
        one = courier(folder, ReceiverType.WECOM, server.url, metrics)
        async with delivering(one):
            one.put(RESTARTING)
            await eventually("it arrives", lambda: counted(metrics, "sent") == 1)
        assert (len(server.got), counted(metrics, "failed")) == (1, 0), "the alert is not duplicated"


async def test_unterminated_response_is_evaluated_as_received(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sender, "RESPONSE_TIMEOUT_SECONDS", 0.5)
    metrics = Metrics()
    async with chat_server(Reply(in_pieces=True, without_end=True)) as server:
        one = courier(folder, ReceiverType.WECOM, server.url, metrics)
        async with delivering(one):
            one.put(RESTARTING)
            await eventually("it is taken as sent", lambda: counted(metrics, "sent") == 1)
        server.release()
        assert (len(server.got), counted(metrics, "failed")) == (1, 0)


async def test_queue_overflow_is_counted_as_dropped(folder: Path) -> None:
    """Alerts that are dropped between delivery attempts also count."""
    metrics = Metrics()
    async with chat_server() as server:
        one = courier(folder, ReceiverType.WECOM, server.url, metrics)
        for number in range(queue.MAX_QUEUED_ALERTS + 7):
            one.put(replace(RESTARTING, attempt=number))
        async with delivering(one):
            await eventually("the rest is sent", lambda: counted(metrics, "dropped") == 7)


async def test_retry_after_header_is_respected(folder: Path) -> None:
    async with chat_server(Reply(status=429, headers={"Retry-After": "1"})) as server:
        one = courier(folder, ReceiverType.SLACK, server.url)
        async with delivering(one):
            one.put(RESTARTING)
            await eventually("the second try", lambda: len(server.got) == 2)
    first, second = server.got
    assert second.at_seconds - first.at_seconds >= 1.0


async def test_rejected_alert_is_dropped_and_mentioned_in_the_next_message(folder: Path) -> None:
    metrics = Metrics()
    async with chat_server(Reply(body='{"errcode":93000,"errmsg":"invalid webhook url"}')) as server:
        one = courier(folder, ReceiverType.WECOM, server.url, metrics)
        async with delivering(one):
            one.put(RESTARTING)
            await eventually("it is refused", lambda: counted(metrics, "dropped") == 1)
            one.put(FAILED)
            await eventually("the next arrives", lambda: counted(metrics, "sent") == 1)
    assert len(server.got) == 2 and "1 earlier alerts could not be delivered" in server.got[1].raw.decode()


async def test_hanging_receiver_does_not_block_others(folder: Path) -> None:
    async with chat_server(Reply(hangs=True)) as deaf, chat_server() as well:
        first = courier(folder, ReceiverType.SLACK, deaf.url, name="deaf")
        second = courier(folder, ReceiverType.SLACK, well.url, name="well")
        async with delivering(first, second) as desk:
            job = routed(["deaf", "well"], JobStatus())
            desk.observe(job)
            for number in range(1, 300):
                desk.observe(replace(job, status=failing(number)))
            await eventually("the healthy receiver gets the alert", lambda: len(well.got) == 1)
            await eventually("the hanging receiver gets a request", lambda: deaf.got)
            assert "99 earlier alerts could not be delivered" in well.got[0].raw.decode()


async def test_signatures_match_server_side_verification(folder: Path) -> None:
    async with chat_server() as server:
        for kind in (ReceiverType.DINGTALK, ReceiverType.FEISHU, ReceiverType.WEBHOOK):
            one = courier(folder, kind, server.url, name=str(kind))
            async with delivering(one):
                one.put(RESTARTING)
                await eventually("it arrives", functools.partial(arrived, server, kind))
    ding, feishu, own = server.got
    stamp = ding.query["timestamp"]
    assert base64.b64decode(ding.query["sign"]) == sha256(SIGNING, f"{stamp}\n{SIGNING}".encode())
    stamp = feishu.body["timestamp"]
    assert base64.b64decode(feishu.body["sign"]) == sha256(f"{stamp}\n{SIGNING}", b"")
    stamp = own.headers["X-DeepSeekJob-Timestamp"]
    assert own.headers["X-DeepSeekJob-Signature"] == f"sha256={sha256(SIGNING, stamp.encode() + b'.' + own.raw).hex()}"


def arrived(server: ChatServer, kind: ReceiverType) -> bool:
    return any(MARKS[kind] in got.raw for got in server.got)


MARKS = {
    ReceiverType.DINGTALK: b'"isAtAll"',
    ReceiverType.FEISHU: b'"msg_type"',
    ReceiverType.WEBHOOK: b'"version"',
}


def sha256(key: str, data: bytes) -> bytes:
    return hmac.new(key.encode(), data, hashlib.sha256).digest()


async def test_no_secret_is_ever_logged(folder: Path, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    answers = (
        Reply(status=500, body=f"no robot {KEY} signed by {SIGNING}"),
        Reply(status=500, body=f"{'x' * (sender.MAX_ERROR_CHARACTERS - len(KEY) // 2 - 10)} {KEY}"),
        Reply(status=302, headers={"Location": f"http://127.0.0.1:1/{KEY}"}),
        Reply(body=f'{{"errcode":45009,"errmsg":"{KEY}"}}'),
    )
    async with chat_server(*answers) as server:
        one = courier(folder, ReceiverType.DINGTALK, server.url)
        async with aiohttp.ClientSession() as session:
            for _ in answers:
                one.put(RESTARTING)
                await one.deliver(session)
    async with aiohttp.ClientSession() as session:
        one.put(RESTARTING)
        await one.deliver(session)  # the server is gone
        for broken in (
            f"http://[{KEY}/",
            f"http://127.0.0.1:{KEY}/",
            f"http://exa mple/{KEY}",
            f"gopher://x/{KEY}",
            f"http://../{KEY}",
        ):
            (folder / "oncall/url").write_text(broken)
            one.put(RESTARTING)
            await one.deliver(session)
    said = [record.getMessage() for record in caplog.records if record.name.endswith("alerts.sender")]
    assert len(said) > 4 and any("HTTP 500: no robot *** signed by ***" in line for line in said)
    assert any("ClientConnectorError" in line and "127.0.0.1" in line for line in said), "the host is logged"
    assert KEY not in caplog.text and KEY[: len(KEY) // 4] not in caplog.text and SIGNING not in caplog.text


async def test_url_in_a_client_error_is_redacted(
    folder: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def post(_: aiohttp.ClientSession, outgoing: Request) -> Response:
        raise aiohttp.InvalidURL(outgoing.url)

    monkeypatch.setattr(sender, "_post", post)
    one = courier(folder, ReceiverType.SLACK, "https://chat.example")
    async with aiohttp.ClientSession() as session:
        one.put(RESTARTING)
        await one.deliver(session)
    assert "InvalidURL" in caplog.text and KEY not in caplog.text


def test_threaded_chat_server_works_in_a_synchronous_test(folder: Path) -> None:
    """The end-to-end tests use the fake chat server in this way."""
    with chat_server_aside() as server:
        desk = AlertDispatcher([courier(folder, ReceiverType.WEBHOOK, server.url)], lambda: NOW)
        desk.observe(routed(["oncall"], JobStatus()))
        desk.observe(routed(["oncall"], failing(1)))
        asyncio.run(desk.flush(60.0))
        assert [alert["kind"] for got in server.got for alert in got.body["alerts"]] == ["Restarting"]


async def test_a_redirect_is_not_followed(folder: Path) -> None:
    async with chat_server() as other, chat_server(Reply(status=307, headers={"Location": other.url})) as server:
        one = courier(folder, ReceiverType.WEBHOOK, server.url)
        async with aiohttp.ClientSession() as session:
            one.put(RESTARTING)
            await one.deliver(session)
    assert len(server.got) == 1 and other.got == []


async def test_secret_can_be_created_late_and_rotated(folder: Path, caplog: pytest.LogCaptureFixture) -> None:
    metrics = Metrics()
    async with chat_server() as server:
        one = courier(folder, ReceiverType.WECOM, "", metrics)
        async with delivering(one):
            one.put(RESTARTING)
            await eventually("delivery fails", lambda: counted(metrics, "failed") > 0)
            assert "Secret has no key `url`" in caplog.text
            (folder / "oncall/url").write_text(f"{server.url}/first")
            await eventually("it arrives", lambda: counted(metrics, "sent") == 1)
            (folder / "oncall/url").write_text(f"{server.url}/second")
            one.put(FAILED)
            await eventually("the next as well", lambda: counted(metrics, "sent") == 2)
    assert [got.path for got in server.got] == ["/first", "/second"]


async def test_internal_error_drops_only_one_message(
    folder: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    metrics = Metrics()
    async with chat_server() as server:
        one = courier(folder, ReceiverType.SLACK, server.url, metrics)
        async with delivering(one) as desk:
            one.put(replace(RESTARTING, kind="?"))  # type: ignore[arg-type]
            await eventually("it is dropped", lambda: counted(metrics, "dropped") == 1)
            assert "KeyError" in caplog.text
            one.put(RECOVERED)
            await eventually("the next arrives", lambda: counted(metrics, "sent") == 1)
            monkeypatch.setattr("ciuic_operator.alerts.dispatcher.detect_alerts", lambda *_: (1 / 0 for _ in "x"))
            desk.observe(routed(["oncall"], JobStatus()))
            desk.observe(routed(["oncall"], failing(1)))
            assert "failed to queue alerts" in caplog.text


def routed(names: list[str], status: JobStatus, when: list[str] | None = None) -> Job:
    made = builders.job(status)
    routes = tuple(AlertRoute.model_validate({"receiver": name, "when": when}) for name in names)
    return replace(made, spec=made.spec.model_copy(update={"alerts": routes}))


def failing(restarts: int) -> JobStatus:
    failure = {"reason": "RankKilled", "message": f"rank {restarts}", "slot": 0, "at": "2026-11-30T11:59:00Z"}
    return JobStatus.model_validate(
        {"state": "Restarting", "attempt": restarts + 1, "reason": "RankKilled", "lastFailure": failure,
         "restarts": {"total": restarts}}
    )  # fmt: skip


class TestDesk:
    async def told(self, folder: Path, *shown: Job, again: tuple[Job, ...] = ()) -> ChatServer:
        """Dispatch alerts for the given jobs, then simulate an operator restart and dispatch those in `again`."""
        async with chat_server() as server:
            for jobs in (shown, again):
                one = courier(folder, ReceiverType.WEBHOOK, server.url)
                desk = AlertDispatcher([one], lambda: datetime.now(UTC))
                for job in jobs:
                    desk.observe(job)
                await desk.flush(60.0)
        return server

    def kinds(self, server: ChatServer) -> list[str]:
        return [alert["kind"] for got in server.got for alert in got.body["alerts"]]

    async def test_changes_are_batched_into_one_message(self, folder: Path) -> None:
        server = await self.told(
            folder, *(routed(["oncall"], s) for s in (JobStatus(), failing(1), failing(1), failing(2)))
        )
        assert len(server.got) == 1 and self.kinds(server) == ["Restarting", "Restarting"]

    async def test_a_new_operator_repeats_nothing(self, folder: Path) -> None:
        first, second = routed(["oncall"], JobStatus()), routed(["oncall"], failing(1))
        server = await self.told(folder, first, second, again=(second, second))
        assert self.kinds(server) == ["Restarting"]
        server = await self.told(folder, first, second, again=(second, routed(["oncall"], failing(2))))
        assert self.kinds(server) == ["Restarting", "Restarting"]

    @pytest.mark.parametrize(("names", "when", "count"), [
        (["oncall"], ["Failed", "Complete"], 0), (["oncall"], ["Restarting"], 1), (["other"], None, 0), ([], None, 0),
        (["oncall", "other", "oncall"], None, 1),
    ])  # fmt: skip
    async def test_alerts_are_sent_only_to_matching_routes(
        self, folder: Path, names: list[str], when: list[str] | None, count: int, caplog: pytest.LogCaptureFixture
    ) -> None:
        server = await self.told(folder, routed(names, JobStatus(), when), routed(names, failing(1), when))
        assert len(self.kinds(server)) == count and caplog.text == ""

    @pytest.mark.parametrize("after", ["Training", None], ids=["goes on", "deleted"])
    async def test_resolved_wait_is_not_reported(
        self, folder: Path, after: str | None, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(queue, "WAITING_DELAY_SECONDS", 0.0)
        waiting = JobStatus(state=State.PENDING, reason=WAITING.reason)
        async with chat_server() as server:
            desk = AlertDispatcher([courier(folder, ReceiverType.WEBHOOK, server.url)], lambda: NOW)
            desk.observe(routed(["oncall"], JobStatus()))
            desk.observe(routed(["oncall"], waiting))
            if after is None:
                desk.forget(builders.UID)
            else:
                desk.observe(routed(["oncall"], waiting.model_copy(update={"state": State.RUNNING, "reason": after})))
            await desk.flush(60.0)
        assert server.got == []

    async def test_only_alertmanager_is_notified_when_a_failed_job_is_deleted(self, folder: Path) -> None:
        async with chat_server() as chat, chat_server() as keeper:
            receivers = (
                courier(folder, ReceiverType.WEBHOOK, chat.url),
                courier(folder, ReceiverType.ALERTMANAGER, keeper.url, name="am"),
            )
            desk = AlertDispatcher(receivers, lambda: NOW)
            desk.observe(routed(["oncall", "am"], JobStatus(state=State.FAILED, reason="WatchdogOff")))
            desk.forget(builders.UID)
            await desk.flush(60.0)
        (alert,) = keeper.got[0].body
        assert alert["labels"]["alertname"] == "DeepSeekJobFailed" and alert["endsAt"] == alert["startsAt"]
        assert chat.got == []

    async def test_flush_does_not_wait_for_a_hanging_receiver(
        self, folder: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(sender, "RESPONSE_TIMEOUT_SECONDS", 3600.0)
        async with chat_server(Reply(hangs=True)) as server:
            desk = AlertDispatcher([courier(folder, ReceiverType.WEBHOOK, server.url)], lambda: NOW)
            desk.observe(routed(["oncall"], JobStatus(restarts=RestartCounts())))
            desk.observe(routed(["oncall"], failing(1)))
            async with asyncio.timeout(60):
                await desk.flush(0.2)

    async def test_restricted_receiver_gets_no_alerts_from_other_namespaces(self, folder: Path) -> None:
        async with chat_server() as server:
            restricted = courier(folder, ReceiverType.WEBHOOK, server.url)
            restricted.receiver = replace(restricted.receiver, namespaces=("team-b",))
            desk = AlertDispatcher([restricted], lambda: NOW)
            for namespace in ("hostile", "team-b"):
                for status in (JobStatus(), failing(1)):
                    desk.observe(replace(routed(["oncall"], status), namespace=namespace, uid=namespace))
            await desk.flush(60.0)
        assert [alert["namespace"] for got in server.got for alert in got.body["alerts"]] == ["team-b"]
