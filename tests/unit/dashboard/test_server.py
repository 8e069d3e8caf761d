"""Tests the dashboard's access checks and queries without a browser."""

import json
import re
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any
from unittest.mock import Mock

import aiohttp
import pytest
from yarl import URL

from ciuic_api.status.goodput import STAGES
from ciuic_api.status.job import State
from ciuic_api.wire.messages import Throttle, Tier
from ciuic_cli.client import records
from ciuic_cli.common.errors import CliError
from ciuic_cli.dashboard.incidents import Outcome
from ciuic_cli.dashboard.rank_grid import Health
from ciuic_cli.dashboard.server import STATIC, Dashboard, start_server
from tests.support.fakes.sample_cluster import MARKUP, POD_SECRET, STRAGGLER, SUSPECT, SampleCluster

JOB = "/api/jobs/research/moe-236b"
QUERIES = ("/api/jobs", "/api/jobs/research", JOB, f"{JOB}/history", f"{JOB}/failures/3", f"{JOB}/logs/0")


@dataclass
class Client:
    session: aiohttp.ClientSession
    url: str
    dashboard: Dashboard
    cluster: SampleCluster

    async def request(self, path: str, method: str = "GET", **headers: str) -> aiohttp.ClientResponse:
        headers = {"Authorization": f"Bearer {self.dashboard.token}"} | headers
        url = URL(self.url + path, encoded=True)
        response = await self.session.request(method, url, headers=headers, allow_redirects=False)
        await response.read()
        return response

    async def get(self, path: str) -> Any:
        response = await self.request(path)
        assert response.status == 200, await response.text()
        return await response.json()


@pytest.fixture(scope="module")
def cluster() -> SampleCluster:
    return SampleCluster()


@pytest.fixture
async def client(cluster: SampleCluster) -> AsyncIterator[Client]:
    for entries in (cluster.requests, cluster.outage, cluster.forbidden):
        entries.clear()
    dashboard = Dashboard(cluster)
    runner, url = await start_server(dashboard, 0)
    assert [address[0] for address in runner.addresses] == ["127.0.0.1"]
    async with aiohttp.ClientSession() as session:
        yield Client(session, url, dashboard, cluster)
    await runner.cleanup()


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Authorization": ""}, 401),
        ({"Authorization": "Bearer 令牌"}, 401),
        ({"Host": "attacker.example"}, 403),
        ({"Host": "127.0.0.1.attacker.example:80"}, 403),
        ({"Origin": "http://127.0.0.1:1"}, 403),
        ({"Origin": "null"}, 403),
    ],
)
async def test_foreign_requests_never_reach_the_cluster(client: Client, headers: dict[str, str], status: int) -> None:
    for path in ("/api/session", *QUERIES):
        assert (await client.request(path, "GET", **headers)).status == status
    assert client.cluster.requests == []


async def test_server_is_not_a_proxy(client: Client) -> None:
    for path in (
        "/api/v1/namespaces/research/secrets",
        "/api/jobs/research/..%2F..%2Fsecrets",
        "/api/jobs/research/a%3Fwatch=1",
        "/api/jobs/research/..",
        f"{JOB}/logs/0,a=b",
        "/static/../server.py",
        "/static/%2e%2e/server.py",
    ):
        assert (await client.request(path)).status == 404, path
    for method in ("POST", "PUT", "PATCH", "DELETE"):
        assert (await client.request(JOB, method)).status == 405
    assert client.cluster.requests == []
    for path in QUERIES:
        assert POD_SECRET not in json.dumps(await client.get(path))
    assert {method for method, _ in client.cluster.requests} == {"GET"}


async def test_launch_link_reveals_the_token_once(client: Client) -> None:
    paths = ("/launch/guess", client.dashboard.launch_path, client.dashboard.launch_path)
    locations = [(await client.request(path, Authorization="")).headers["Location"] for path in paths]
    assert locations == ["/", f"/#/?token={client.dashboard.token}", "/"]
    assert Dashboard(client.cluster).token != client.dashboard.token


async def test_every_response_has_a_strict_content_security_policy(client: Client) -> None:
    for path in ("/", "/static/app.js", "/static/vendor/uPlot.iife.min.js", JOB, "/missing"):
        response = await client.request(path)
        policy = response.headers["Content-Security-Policy"]
        assert "default-src 'none'" in policy and "trusted-types 'none'" in policy and "unsafe" not in policy
        assert response.status == (404 if path == "/missing" else 200)


async def test_errors_of_the_cluster_are_classified(client: Client) -> None:
    async def get_kind(path: str) -> str:
        return str((await (await client.request(path)).json())["kind"])

    assert {await get_kind(path.replace("research", "private")) for path in QUERIES[1:]} == {"forbidden"}
    assert await get_kind("/api/jobs/research/missing") == await get_kind(f"{JOB}/failures/9") == "notFound"
    client.cluster.forbidden.append("deepseekjobrecords")
    page = await client.get(JOB)
    assert page["records_error"] and page["ranks"] is None and len(page["incidents"]) == 3
    client.cluster.outage.append(True)
    assert await get_kind(JOB) == "cluster"


async def test_used_port_is_reported(client: Client) -> None:
    with pytest.raises(CliError, match="choose another --port"):
        await start_server(client.dashboard, int(client.url.rpartition(":")[2]))


@pytest.mark.parametrize(
    ("name", "usual", "unusual"),
    [
        ("moe-236b", "healthy", {STRAGGLER: "slow"}),
        ("moe-236b-ablation", "waiting", {SUSPECT: "outlier"}),
        ("sft-chat", "exited", {3: "suspect"}),
    ],
)
async def test_only_the_unusual_rank_stands_out(client: Client, name: str, usual: str, unusual: dict[int, str]) -> None:
    grid = (await client.get(f"/api/jobs/research/{name}"))["ranks"]
    cells = [cell for pod in grid["pods"] for cell in pod["ranks"]]
    assert {cell["rank"]: cell["health"] for cell in cells if cell["health"] != usual} == unusual


async def test_lost_time_adds_up(client: Client) -> None:
    time = (await client.get(JOB))["time"]
    assert sum(time.values()) == pytest.approx(9 * 86400)
    assert (time["startup"], time["detection"], time["replacement"]) == pytest.approx((180, 3 * 97.1, 3 * 2.0))
    assert (await client.get(f"{JOB}-ablation"))["time"]["ongoing"] >= 239


@pytest.mark.parametrize(
    ("path", "kinds"),
    [
        ("moe-236b/failures/3", ["repeated", "avoid", "inspect"]),
        ("moe-236b-ablation/failures/1", ["stalled", "restart", "inspect"]),
        ("sft-chat/failures/3", ["fatal", "fix", "inspect"]),
    ],
)
async def test_advice_depends_on_the_outcome(client: Client, path: str, kinds: list[str]) -> None:
    assert [step["kind"] for step in (await client.get(f"/api/jobs/research/{path}"))["next"]] == kinds


async def test_only_node_of_a_job_is_not_avoided(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    node = (await client.get(f"{JOB}/failures/3"))["incident"]["node"]
    monkeypatch.setattr(records, "read_ranks", lambda *_: Mock(pods=[Mock(node=node)]))
    assert [step["kind"] for step in (await client.get(f"{JOB}/failures/3"))["next"]] == ["recovered", "inspect"]


async def test_log_has_one_rank_and_no_terminal_escapes(client: Client) -> None:
    lines = (await client.get(f"{JOB}/logs/0"))["lines"]
    assert lines[-2] == {"agent": False, "text": MARKUP} and "another rank" not in str(lines)


def test_every_text_exists_in_both_languages() -> None:
    source = (STATIC / "texts.js").read_text()
    texts = {key: json.loads(pair) for key, pair in re.findall(r'^  "?([\w.]+)"?: (\[.*\]),$', source, re.MULTILINE)}
    for key, (english, chinese) in texts.items():
        assert {*re.findall(r"\{\w+\}", english)} == {*re.findall(r"\{\w+\}", chinese)}, key
    used = {key for file in STATIC.glob("*.js") for key in re.findall(r'\bt\("([\w.]+)"', file.read_text())}
    values: dict[str, Any] = {"state": State, "health": Health, "outcome": Outcome, "next": Outcome}
    values |= {"stage": STAGES, "tier": Tier, "throttle": Throttle}
    assert used | {f"{prefix}.{value}" for prefix, members in values.items() for value in members} <= set(texts)
