"""Tests for the agent server over real sockets and TLS, with fake authentication."""

import asyncio
import logging
import ssl
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from unittest.mock import Mock

import aiohttp
import pytest

from ciuic.protocol.phases import Phase
from ciuic.protocol.records import CheckpointId, Rollback
from ciuic_api.wire import messages, pacing
from ciuic_api.wire.messages import AgentState, Directive, LogObservation, Metrics, RankState, Report
from ciuic_operator.connections.agent_server import certificates, server
from ciuic_operator.connections.agent_server.auth import Claim, Peer, Refused
from ciuic_operator.connections.agent_server.server import (
    CLOSE_MALFORMED,
    CLOSE_REFUSED,
    CLOSE_REPLACED_CONNECTION,
    AgentServer,
)
from ciuic_operator.connections.tenant_limits import TenantLimits
from tests.support.builders import training_report
from tools.processes.waiting import eventually

JOB = "job-uid"
PEER = Peer(pod_uid="pod-0", pod_name="tiny-0-0", namespace="team", job="tiny", job_uid=JOB, slot=0, incarnation=0)
OTHER = replace(PEER, pod_uid="pod-1", pod_name="tiny-1-1", slot=1, incarnation=1)
REPORT = Report(boot="b1", sequence=1, incarnation=0, attempt=1, state=AgentState.QUIESCED)


@dataclass
class Harness:
    """This harness runs an agent server on a free port and records its callbacks."""

    peers: dict[str, Peer] = field(default_factory=lambda: {"t0": PEER, "t1": OTHER})
    """The pod identities are keyed by token."""
    replaced: set[str] = field(default_factory=set)
    """The pods with these UIDs have been replaced."""
    holds_lease: bool = True
    changes: list[bool] = field(default_factory=list)
    """Whether each requested reconcile was urgent."""
    refusals: list[str] = field(default_factory=list)
    limits: TenantLimits = field(default_factory=TenantLimits)
    port: int = 0
    authority: certificates.KeyPair = field(default_factory=lambda: certificates.make_authority(datetime.now(UTC)))
    session: aiohttp.ClientSession = field(init=False)
    agent_server: AgentServer = field(init=False)

    async def admit(self, claim: Claim) -> Peer:
        if claim.token not in self.peers:
            raise Refused(401, "unauthenticated", "the token is invalid", claim.remote)
        return self.peers[claim.token]

    def check(self, peer: Peer) -> None:
        if peer.pod_uid in self.replaced:
            raise Refused(403, "replaced-pod", f"pod {peer} was replaced", str(peer))

    async def connect(self, token: str = "t0", autoping: bool = True) -> aiohttp.ClientWebSocketResponse:
        headers = {
            "Authorization": f"Bearer {token}",
            messages.HEADER_NAMESPACE: "team",
            messages.HEADER_JOB: "tiny",
            messages.HEADER_JOB_UID: JOB,
        }
        url = f"https://127.0.0.1:{self.port}{messages.PATH}"
        return await self.session.ws_connect(url, headers=headers, max_msg_size=0, autoping=autoping)

    def trust(self, pem: bytes) -> ssl.SSLContext:
        context = ssl.create_default_context(cadata=pem.decode())
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        return context


@pytest.fixture
async def harness() -> AsyncIterator[Harness]:
    instance = Harness()
    instance.agent_server = AgentServer(
        limits=instance.limits,
        admit=instance.admit,
        check=instance.check,
        is_leader=lambda: instance.holds_lease,
        on_change=lambda _, urgent: instance.changes.append(urgent),
        on_rejection=instance.refusals.append,
    )
    server = certificates.issue_server_certificate(instance.authority, "127.0.0.1", datetime.now(UTC))
    instance.port = await instance.agent_server.start(0, certificates.server_context(server), "127.0.0.1")
    connector = aiohttp.TCPConnector(ssl=instance.trust(instance.authority.certificate_pem))
    instance.session = aiohttp.ClientSession(connector=connector)
    yield instance
    await instance.session.close()
    await instance.agent_server.stop()


async def directive(socket: aiohttp.ClientWebSocketResponse) -> Directive:
    message = await socket.receive(timeout=10)
    assert message.type is aiohttp.WSMsgType.BINARY, message
    return messages.decode_directive(message.data)


async def closing(socket: aiohttp.ClientWebSocketResponse) -> tuple[int | None, str]:
    """Wait for the server to close the connection, and return the close code and reason."""
    message = await socket.receive(timeout=10)
    assert message.type is aiohttp.WSMsgType.CLOSE, message
    return message.data, message.extra or ""


def refusals(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.getMessage().startswith("rejected agent")]


async def test_report_is_stored_and_answered(harness: Harness) -> None:
    harness.agent_server.publish(JOB, {"pod-0": Directive(attempt=1, run=False, slot=0)})
    socket = await harness.connect()
    await socket.send_bytes(messages.encode(REPORT))
    assert await directive(socket) == Directive(attempt=1, run=False, slot=0)
    await socket.send_bytes(messages.encode(replace_report(sequence=2)))
    assert (await directive(socket)).attempt == 1, "each report is answered, so that the agent knows it is confirmed"
    agent = harness.agent_server.agents(JOB)["pod-0"]
    assert agent.connected and agent.report.sequence == 2 and agent.heartbeat_age_seconds < 5


async def test_a_directive_is_pushed_when_it_changes_and_not_when_it_does_not(harness: Harness) -> None:
    first = Directive(attempt=1, run=False, slot=0)
    second = Directive(attempt=1, run=True, slot=0)
    other = Directive(attempt=1, run=True, slot=1)
    harness.agent_server.publish(JOB, {"pod-0": first})
    socket = await harness.connect("t0")
    later = await harness.connect("t1")
    await socket.send_bytes(messages.encode(REPORT))
    assert await directive(socket) == first
    harness.agent_server.publish(JOB, {"pod-0": Directive(attempt=1, run=False, slot=0), "pod-1": other})
    assert await directive(later) == other
    harness.agent_server.publish(JOB, {"pod-0": second, "pod-1": other})
    assert await directive(socket) == second, "an equal directive was pushed again"


async def test_quiet_agent_is_fresh_until_it_is_asked_to_report(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    def read_age_in(seconds: float) -> float:
        with monkeypatch.context() as patch:
            patch.setattr(server, "time", Mock(monotonic=lambda: time.monotonic() + seconds))
            return harness.agent_server.agents(JOB)["pod-0"].heartbeat_age_seconds

    harness.agent_server.publish(JOB, {"pod-0": Directive(attempt=1, run=True, slot=0, idle_limit_seconds=15)})
    socket = await harness.connect()
    for sequence, idle_seconds in enumerate((0.0, 1.0, 20.0, 0.0)):
        ranks = (RankState(rank=0, step=sequence, stalled_seconds=idle_seconds),)
        report = training_report(0, sequence=sequence, ranks=ranks, quiet_seconds=0 if idle_seconds > 15 else 9999)
        await socket.send_bytes(messages.encode(report))
        assert (await directive(socket)).quiet_seconds == server.QUIET_STEP_SECONDS
    assert harness.changes == [False, True], "only the first report and the stall need a pass"
    assert read_age_in(20) == messages.MAX_REPORT_INTERVAL_SECONDS and read_age_in(60) > 30
    harness.agent_server.publish(JOB, {"pod-0": Directive(attempt=1, run=True, slot=0)})
    assert read_age_in(20) >= 20


async def test_no_directive_is_sent_without_the_lease(harness: Harness) -> None:
    harness.agent_server.publish(JOB, {"pod-0": Directive(attempt=1, run=False, slot=0)})
    harness.holds_lease = False
    socket = await harness.connect()
    await socket.send_bytes(messages.encode(REPORT))
    await eventually("the report is stored", lambda: "pod-0" in harness.agent_server.agents(JOB))
    harness.holds_lease = True
    harness.agent_server.publish(JOB, {"pod-0": Directive(attempt=2, run=False, slot=0)})
    assert (await directive(socket)).attempt == 2


async def test_a_pod_that_the_plan_does_not_name_gets_no_directive(harness: Harness) -> None:
    harness.agent_server.publish(JOB, {"pod-0": Directive(attempt=1, run=True, slot=0)})
    harness.agent_server.publish(JOB, {"pod-1": Directive(attempt=1, run=True, slot=1)})
    left_out = await harness.connect("t0")
    named = await harness.connect("t1")
    await left_out.send_bytes(messages.encode(REPORT))
    await eventually("the first report is stored", lambda: "pod-0" in harness.agent_server.agents(JOB))
    await named.send_bytes(messages.encode(replace_report(incarnation=1)))
    assert (await directive(named)).slot == 1
    with pytest.raises(TimeoutError):
        await left_out.receive(timeout=0.2)


async def test_only_significant_changes_trigger_a_reconcile(harness: Harness) -> None:
    socket = await harness.connect()

    async def wakes(report: Report) -> int:
        before = len(harness.changes)
        await socket.send_bytes(messages.encode(report))
        await eventually(
            "the report is stored", lambda: harness.agent_server.agents(JOB)["pod-0"].report.sequence == report.sequence
        )
        return len(harness.changes) - before

    await socket.send_bytes(messages.encode(REPORT))
    await eventually("the first report wakes", lambda: len(harness.changes) == 1)
    running = replace_report(sequence=2, state=AgentState.RUNNING, ranks=(RankState(rank=0, phase=Phase.INIT),))
    assert await wakes(running) == 1
    stepping = {"state": AgentState.RUNNING, "metrics": Metrics(step=1)}
    rank = RankState(rank=0, phase=Phase.STEP, step=1)
    assert await wakes(replace_report(sequence=3, ranks=(rank,), **stepping)) == 1, "the first completed step"
    rank = RankState(rank=0, phase=Phase.CHECKPOINT, step=2, stalled_seconds=3.0)
    assert await wakes(replace_report(sequence=4, ranks=(rank,), **stepping | {"metrics": Metrics(step=2)})) == 0
    rank = RankState(rank=0, phase=Phase.EXIT, step=2, exit_code=-9)
    assert await wakes(replace_report(sequence=5, ranks=(rank,), **stepping)) == 1, "an exit code"
    snapshots = (CheckpointId(2, 1),)
    assert await wakes(replace_report(sequence=6, ranks=(rank,), local_checkpoints=snapshots, **stepping)) == 1, (
        "a new snapshot"
    )
    line = LogObservation(name="boom", watched_seconds=9.0, seen_seconds_ago=0.1)
    assert (
        await wakes(replace_report(sequence=7, ranks=(rank,), local_checkpoints=snapshots, log=(line,), **stepping))
        == 1
    ), "a line"
    line = LogObservation(name="boom", watched_seconds=19.0, seen_seconds_ago=0.2)
    assert (
        await wakes(replace_report(sequence=8, ranks=(rank,), local_checkpoints=snapshots, log=(line,), **stepping))
        == 0
    )
    await socket.close()
    await eventually("the disconnect wakes", lambda: not harness.agent_server.agents(JOB)["pod-0"].connected)
    assert harness.changes == [True, False, False, True, True, True, False]


async def test_an_old_or_repeated_report_changes_nothing(harness: Harness) -> None:
    harness.agent_server.publish(JOB, {"pod-0": Directive(attempt=3, run=True, slot=0)})
    socket = await harness.connect()
    await socket.send_bytes(messages.encode(replace_report(sequence=9, attempt=3)))
    await directive(socket)
    await socket.send_bytes(messages.encode(replace_report(sequence=8, attempt=2)))
    await directive(socket)
    assert harness.agent_server.agents(JOB)["pod-0"].report.attempt == 3
    await socket.send_bytes(messages.encode(replace_report(boot="b2", sequence=1, attempt=0)))
    await directive(socket)
    assert harness.agent_server.agents(JOB)["pod-0"].report.boot == "b2", "a restarted agent counts from the beginning"


async def test_the_newest_connection_of_a_pod_wins(harness: Harness) -> None:
    old = await harness.connect()
    new = await harness.connect()
    assert (await closing(old))[0] == CLOSE_REPLACED_CONNECTION
    harness.agent_server.publish(JOB, {"pod-0": Directive(attempt=1, run=True, slot=0)})
    await new.send_bytes(messages.encode(REPORT))
    assert (await directive(new)).run
    assert harness.agent_server.connected == 1 and harness.agent_server.agents(JOB)["pod-0"].connected


@pytest.mark.parametrize(
    "malformed", [b"\x00\xff not json", b"{}", b'{"boot": 7}', b"[]", b'{"boot":"b","sequence":1,"incarnation":0'],
)  # fmt: skip
async def test_malformed_report_is_rejected_and_the_server_keeps_running(
    harness: Harness, malformed: bytes, caplog: pytest.LogCaptureFixture
) -> None:
    for _ in range(3):
        socket = await harness.connect()
        await socket.send_bytes(malformed)
        code, reason = await closing(socket)
        assert code == CLOSE_MALFORMED and "invalid report" in reason
    assert harness.refusals == ["malformed"] * 3 and len(refusals(caplog)) == 1, "logged once"
    await assert_still_serving(harness)


async def test_an_oversize_message_is_refused(harness: Harness, caplog: pytest.LogCaptureFixture) -> None:
    for _ in range(2):
        socket = await harness.connect()
        await socket.send_bytes(b" " * (messages.MAX_REPORT_BYTES + 1))
        assert (await closing(socket))[0] == aiohttp.WSCloseCode.MESSAGE_TOO_BIG
    await eventually("counted", lambda: harness.refusals == ["oversize"] * 2)
    assert len(refusals(caplog)) == 1
    assert not harness.agent_server.agents(JOB)
    await assert_still_serving(harness)


async def test_largest_allowed_report_is_accepted(harness: Harness) -> None:
    socket = await harness.connect()
    text = messages.encode(REPORT)
    await socket.send_bytes(text + b" " * (messages.MAX_REPORT_BYTES - 1024 - len(text)))
    await eventually("the report is stored", lambda: "pod-0" in harness.agent_server.agents(JOB))


async def test_unknown_token_is_rejected_and_not_logged(harness: Harness, caplog: pytest.LogCaptureFixture) -> None:
    for _ in range(3):
        with pytest.raises(aiohttp.WSServerHandshakeError) as refusal:
            await harness.connect("stolen")
        assert refusal.value.status == 401
    assert len(refusals(caplog)) == 1 and "stolen" not in caplog.text, "a token is never logged"
    await assert_still_serving(harness)


async def test_reports_from_a_replaced_pod_are_rejected(harness: Harness, caplog: pytest.LogCaptureFixture) -> None:
    socket = await harness.connect()
    await socket.send_bytes(messages.encode(REPORT))
    await eventually("the report is stored", lambda: "pod-0" in harness.agent_server.agents(JOB))
    harness.replaced.add("pod-0")
    for sequence in (2, 3, 4):
        await socket.send_bytes(messages.encode(replace_report(sequence=sequence, attempt=7)))
        code, reason = await closing(socket)
        assert code == CLOSE_REFUSED and "was replaced" in reason
        socket = await harness.connect()
    assert harness.refusals == ["replaced-pod"] * 3 and len(refusals(caplog)) == 1, "logged once"
    assert [record.levelname for record in caplog.records if "replaced-pod" in record.getMessage()] == ["INFO"]
    assert harness.agent_server.agents(JOB)["pod-0"].report.attempt == 1
    await assert_still_serving(harness)


async def test_report_with_the_wrong_incarnation_is_rejected(harness: Harness) -> None:
    socket = await harness.connect()
    await socket.send_bytes(messages.encode(replace_report(incarnation=4)))
    assert (await closing(socket))[0] == CLOSE_REFUSED
    assert harness.refusals == ["wrong-incarnation"] and not harness.agent_server.agents(JOB)


async def test_a_pod_that_is_gone_is_forgotten(harness: Harness) -> None:
    socket = await harness.connect()
    await socket.send_bytes(messages.encode(REPORT))
    await eventually("the report is stored", lambda: "pod-0" in harness.agent_server.agents(JOB))
    harness.agent_server.forget_pod(JOB, "pod-0")
    assert (await closing(socket))[0] == CLOSE_REFUSED
    assert harness.agent_server.agents(JOB) == {} and harness.agent_server.connected == 0


async def test_a_plain_request_is_answered(harness: Harness) -> None:
    url = f"https://127.0.0.1:{harness.port}{messages.PATH}"
    async with harness.session.get(url, headers={"Authorization": "Bearer t0"}) as response:
        assert response.status == 400
    async with harness.session.get(url) as response:
        assert response.status == 401
    await assert_still_serving(harness)


async def test_non_tls_traffic_does_not_stop_the_server(harness: Harness) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", harness.port)
    writer.write(b"GET / HTTP/1.1\r\n\r\n" * 100)
    await reader.read()
    writer.close()
    await assert_still_serving(harness)


async def test_another_authority_is_not_trusted(harness: Harness) -> None:
    stranger = certificates.make_authority(datetime.now(UTC))
    connector = aiohttp.TCPConnector(ssl=harness.trust(stranger.certificate_pem))
    async with aiohttp.ClientSession(connector=connector) as session:
        with pytest.raises(aiohttp.ClientConnectorCertificateError):
            await session.get(f"https://127.0.0.1:{harness.port}{messages.PATH}")


async def test_shutdown_asks_agents_to_reconnect(harness: Harness) -> None:
    socket = await harness.connect()
    stopping = asyncio.create_task(harness.agent_server.stop())
    code, reason = await closing(socket)
    assert code == aiohttp.WSCloseCode.GOING_AWAY and "reconnect later" in reason
    await stopping


async def assert_still_serving(harness: Harness) -> None:
    """Assert that the server still responds to a valid agent."""
    harness.agent_server.publish(JOB, {"pod-1": Directive(attempt=5, run=True, slot=1)})
    socket = await harness.connect("t1")
    await socket.send_bytes(messages.encode(replace_report(incarnation=1)))
    assert (await directive(socket)).attempt == 5
    await socket.close()


def replace_report(**fields: object) -> Report:
    values = {name: getattr(REPORT, name) for name in REPORT.__struct_fields__} | fields
    return Report(**values)


@pytest.fixture(autouse=True)
def _quiet(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)


@pytest.mark.parametrize(
    "change",
    [
        {"diagnostics": messages.Diagnostics(attempt=1)},
        {"gpu_faults": (messages.GpuFault(gpu=0, xid=79),)},
        {"rollback": Rollback(message="The loss diverged.")},
        {"terminating": True},
    ],
)
def test_urgent_report_fields_wake_the_planner(change: dict[str, object]) -> None:
    assert pacing.extract_triggers(replace_report(**change)) != pacing.extract_triggers(REPORT)


@pytest.mark.parametrize("data", [b'{"boot":"\xff"}', b'{"unknown":' + b"[" * 100_000], ids=["encoding", "nesting"])
async def test_undecodable_report_closes_only_its_connection(harness: Harness, data: bytes) -> None:
    socket = await harness.connect()
    await socket.send_bytes(data)
    assert (await closing(socket))[0] == CLOSE_MALFORMED
    await assert_still_serving(harness)


async def test_report_memory_is_limited_per_namespace(harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "NAMESPACE_BUDGET_BYTES", 15_000)
    harness.peers |= {uid: replace(PEER, pod_uid=uid, namespace="hostile") for uid in ("a", "b")}
    harness.agent_server.publish(JOB, dict.fromkeys(("a", "b", "pod-0"), Directive(attempt=1, run=False, slot=0)))

    async def is_accepted(token: str, sequence: int = 1) -> bool:
        async with await harness.connect(token) as socket:
            await socket.send_bytes(messages.encode(replace_report(sequence=sequence)) + b" " * 10_000)
            return (await socket.receive()).type is aiohttp.WSMsgType.BINARY

    assert await is_accepted("a") and await is_accepted("a", sequence=2)
    assert not await is_accepted("b") and harness.refusals == ["over-budget"]
    assert await is_accepted("t0")
    harness.agent_server.forget_pod(JOB, "a")
    assert await is_accepted("b")


async def test_namespace_over_its_rate_is_not_read_and_others_are(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "CLOSE_SECONDS", 0.1)
    harness.peers["t0"] = replace(PEER, namespace="hostile", job_uid="flood")
    socket = await harness.connect()
    await socket.send_bytes(messages.encode(REPORT))
    await eventually("the report is stored", lambda: harness.agent_server.agents("flood"))
    harness.limits["hostile"].report_bytes.consume(1e12)
    await socket.send_bytes(messages.encode(replace_report(sequence=2)))
    await assert_still_serving(harness)
    assert harness.agent_server.agents("flood")["pod-0"].report.sequence == 1
    await harness.connect()
    assert (await socket.receive()).type is not aiohttp.WSMsgType.BINARY, "the waiting connection is closed"


async def test_pings_are_answered_and_unknown_messages_are_skipped(harness: Harness) -> None:
    socket = await harness.connect(autoping=False)
    await socket.send_bytes(b'{"type": "future"}')
    await socket.ping(b"hello")
    assert (await socket.receive())[:2] == (aiohttp.WSMsgType.PONG, b"hello")
    assert harness.refusals == ["unknown-message"]
