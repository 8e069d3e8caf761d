"""An HTTP client that has the token of a dashboard."""

from dataclasses import dataclass
from typing import Any

import aiohttp
from yarl import URL

from ciuic_cli.dashboard.server import Dashboard
from tests.support.fakes.sample_cluster import SampleCluster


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
