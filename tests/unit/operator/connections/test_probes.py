"""Tests for the liveness probe, the readiness probe and the metrics endpoint."""

import re
from collections.abc import AsyncIterator
from dataclasses import replace
from unittest.mock import AsyncMock

import aiohttp
import pytest

from ciuic_api.status.job import JobStatus, State
from ciuic_operator.connections.errors import OperatorError
from ciuic_operator.outputs.metrics import Metrics
from ciuic_operator.outputs.metrics_token import MetricsToken
from ciuic_operator.outputs.probes import STALL_TIMEOUT_SECONDS, Probes, make_progress_check
from tests.support import builders


@pytest.fixture
async def probes() -> AsyncIterator[tuple[Probes, str]]:
    server = Probes(Metrics(), None)
    port = await server.start(0, "127.0.0.1")
    yield server, f"http://127.0.0.1:{port}"
    await server.stop()


async def get(url: str) -> tuple[int, str]:
    async with aiohttp.ClientSession() as session, session.get(url) as response:
        return response.status, await response.text()


async def test_waiting_for_the_lease_is_alive_but_not_ready(probes: tuple[Probes, str]) -> None:
    server, url = probes
    assert (await get(f"{url}/healthz"))[0] == 200
    assert (await get(f"{url}/readyz"))[0] == 503
    server.set_ready(True)
    assert (await get(f"{url}/readyz"))[0] == 200


async def test_stalled_watch_fails_the_liveness_probe(probes: tuple[Probes, str]) -> None:
    server, url = probes
    age = [STALL_TIMEOUT_SECONDS]
    server.set_liveness_checks({"watch of pods": make_progress_check(lambda: age[0]), "loops": lambda: None})
    assert await get(f"{url}/healthz") == (200, "ok")
    age[0] += 1
    assert await get(f"{url}/healthz") == (503, "watch of pods: no progress for 301 s")
    server.set_liveness_checks({"loops": lambda: "stuck"})
    assert await get(f"{url}/healthz") == (503, "loops: stuck")


async def test_metrics_are_served(probes: tuple[Probes, str]) -> None:
    _, url = probes
    status, text = await get(f"{url}/metrics")
    assert status == 200 and "deepseekjob_status_writes_total 0.0" in text


async def test_token_is_required_even_while_its_secret_cannot_be_read() -> None:
    kube = AsyncMock()
    kube.get_secret.side_effect = [OperatorError("down"), {"data": {"token": "YWJjCg=="}}, OperatorError("down")]
    token = MetricsToken("system", "token")
    headers = ("", "Bearer", "Bearer ", "Bearer ab", "Bearer é\udcff", "Basic abc", "abc", "Bearer abc", "bearer abc")
    for accepted in ([], ["Bearer abc", "bearer abc"], ["Bearer abc", "bearer abc"]):
        await token.synchronize(kube)
        assert [header for header in headers if token.accepts(header)] == accepted
    kube.write_secret.assert_not_called()


def test_metrics_export_the_recorded_values() -> None:
    metrics = Metrics()
    running = replace(
        builders.job(), status=JobStatus(state=State.RUNNING, attempt=3, highest_step=40, tokens_per_second=9)
    )
    pending = replace(builders.job(), name="other")
    metrics.register_sources(jobs=lambda: [running, pending], agents=lambda: 2, ages={"pods": lambda: 1.5})
    metrics.record_reconcile("Training")
    metrics.record_error(ValueError())
    metrics.record_rejection("malformed")
    metrics.add_receiver("oncall")
    metrics.record_alerts("oncall", "sent", 3)
    metrics.record_alerts("oncall", "dropped", 2)
    metrics.record_alerts("oncall", "failed", 1)
    text = metrics.text().decode()
    lines = set(text.splitlines())
    assert {
        'deepseekjob_jobs{state="Running"} 1.0',
        'deepseekjob_jobs{state="Pending"} 1.0',
        'deepseekjob_jobs{state="Failed"} 0.0',
        'deepseekjob_job_step{name="tiny",namespace="team"} 40.0',
        'deepseekjob_job_attempt{name="tiny",namespace="team"} 3.0',
        'deepseekjob_job_tokens_per_second{name="tiny",namespace="team"} 9.0',
        "deepseekjob_agents_connected 2.0",
        'deepseekjob_watch_age_seconds{watch="pods"} 1.5',
        'deepseekjob_agent_rejections_total{reason="malformed"} 1.0',
        'deepseekjob_alerts_total{outcome="sent",receiver="oncall"} 3.0',
        'deepseekjob_alerts_total{outcome="dropped",receiver="oncall"} 2.0',
        'deepseekjob_alerts_total{outcome="failed",receiver="oncall"} 1.0',
    } <= lines
    assert not re.search(r'tokens_per_second\{name="other"', text), "unknown is not zero"
