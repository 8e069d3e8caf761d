"""A dashboard that serves synthetic jobs."""

import copy
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
import pytest

from ciuic_cli.dashboard.server import Dashboard, start_server
from deepseekjob.cluster.location import RunLocation
from tests.support.dashboard_client import Client
from tests.support.fakes.sample_cluster import SampleCluster, attach_store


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


@pytest.fixture
def connections(client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[RunLocation]:
    monkeypatch.setattr(client.cluster, "objects", copy.deepcopy(client.cluster.objects))
    return attach_store(client.cluster, tmp_path, monkeypatch)
