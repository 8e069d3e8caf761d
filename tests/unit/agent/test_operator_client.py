"""Tests of how often the agent reports to an unresponsive operator."""

import asyncio
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from ciuic_agent import operator_client
from ciuic_agent.operator_client import OperatorClient
from ciuic_api.wire.messages import Directive, PeerHealth, RankState, Report
from tests.support.builders import agent_config, quiesced_report, training_report
from tests.support.fakes.agent_server import FakeAgentServer
from tools.processes.api_server import free_ports
from tools.processes.waiting import eventually


async def test_periodic_reports_wait_for_a_response_but_urgent_ones_do_not(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(operator_client, "REPORT_INTERVAL_SECONDS", 0.01)
    monkeypatch.setattr(operator_client, "MAX_REPORT_INTERVAL_SECONDS", 3600.0)
    agent_server = FakeAgentServer(free_ports(1)[0])
    await agent_server.start()

    def count_reports() -> int:
        return len(agent_server.reports.get(0, ()))

    client = OperatorClient(
        agent_config(server_url=agent_server.url), Path("no token"), lambda: training_report(0), lambda _: None
    )
    task = asyncio.create_task(client.run())
    try:
        for expected in (1, 2):
            await eventually("a report", lambda expected=expected: count_reports() == expected)  # type: ignore[misc]
            await asyncio.sleep(0.3)  # 30 report intervals
            assert count_reports() == expected
            client.request_report()
        await agent_server.send_directive(0, Directive(attempt=1, run=True, slot=0, routine_interval_seconds=0.01))
        await eventually("periodic reports resume", lambda: count_reports() > 20)
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        await agent_server.stop()


async def test_quiet_agent_reports_changes_and_answers_a_recall(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(operator_client, "REPORT_INTERVAL_SECONDS", 0.01)
    agent_server = FakeAgentServer(free_ports(1)[0])
    built = []
    await agent_server.start()
    current = training_report(1)

    def build_report() -> Report:
        built.append(current)
        return current

    agent_server.directives[1] = Directive(attempt=1, run=True, slot=1, idle_limit_seconds=15, quiet_seconds=3600)
    client = OperatorClient(agent_config(server_url=agent_server.url), Path("no token"), build_report, lambda _: None)
    task = asyncio.create_task(client.run())
    try:
        await agent_server.wait_for_report(1, "it is quiet", lambda report: report.quiet_seconds)
        await eventually("it keeps looking", lambda: len(built) > 20 + len(agent_server.reports[1]))
        current = training_report(1, importing=True)
        await agent_server.wait_for_report(1, "a change is sent", lambda report: report.importing)
        await agent_server.send_directive(1, Directive(attempt=1, run=True, slot=1))
        await agent_server.wait_for_report(1, "it is recalled", lambda report: not report.quiet_seconds)
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        await agent_server.stop()


async def test_agent_leaves_an_operator_that_does_not_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(operator_client, "PING_AFTER_SECONDS", 0.0)
    monkeypatch.setattr(operator_client, "PONG_SECONDS", 0.01)
    requests = []

    async def ignore(request: web.BaseRequest) -> web.WebSocketResponse:
        requests.append(request)
        await (connection := web.WebSocketResponse(autoping=False)).prepare(request)
        async for _ in connection:
            pass
        return connection

    async with RawTestServer(ignore) as server:
        config = agent_config(server_url=str(server.make_url("/")))
        task = asyncio.create_task(OperatorClient(config, Path("no token"), lambda: training_report(0), print).run())
        await eventually("it connects again", lambda: len(requests) > 1)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


@pytest.mark.parametrize(("is_terminating", "level"), [(False, "WARNING"), (True, "DEBUG")])
async def test_refusal_is_no_warning_in_a_terminating_pod(
    is_terminating: bool, level: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def refuse(_: web.BaseRequest) -> web.Response:
        return web.Response(status=403, text="the pod was replaced")

    caplog.set_level("DEBUG", operator_client.logger.name)
    async with RawTestServer(refuse) as server:
        config = agent_config(server_url=str(server.make_url("/")))
        client = OperatorClient(config, Path("no token"), lambda: training_report(0), print, lambda: is_terminating)
        task = asyncio.create_task(client.run())
        await eventually("the refusal is logged", lambda: "403 the pod was replaced" in caplog.text)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
    assert [record.levelname for record in caplog.records if "was replaced" in record.message] == [level]


@pytest.mark.parametrize(
    ("report", "seconds"),
    [
        (training_report(0, peers=(PeerHealth(incarnation=1, unreachable_seconds=0.0),)), 3.0),
        (training_report(0, peers=(PeerHealth(incarnation=1, unreachable_seconds=1.0),)), 1.0),
        (training_report(0, ranks=(RankState(rank=0, stalled_seconds=6.0),)), 1.0),
        (training_report(0, ranks=(RankState(rank=0), RankState(rank=1, exit_code=1))), 1.0),
        (training_report(0, terminating=True), 1.0),
        (quiesced_report(0, 1), 1.0),
    ],
)
def test_only_routine_reports_are_slowed_down(report: Report, seconds: float) -> None:
    assert operator_client.compute_report_interval(report, 3.0, response_seconds=0.0) == seconds
