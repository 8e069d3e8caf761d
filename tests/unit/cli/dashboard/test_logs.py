"""Tests the queries of the log view without a browser."""

import time

import pytest

from ciuic_cli.dashboard import logs, runs
from deepseekjob.cluster.location import RunLocation
from tests.support.dashboard_client import Client
from tests.support.fakes.sample_cluster import MARKUP

JOB = "/api/jobs/research/moe-236b"
RUN = "/api/runs/research/research~sweep-1e-3"


async def test_log_has_one_rank_and_no_terminal_escapes(client: Client) -> None:
    lines = (await client.get(f"{JOB}/logs/0"))["lines"]
    assert (lines[-2]["agent"], lines[-2]["text"]) == (False, MARKUP) and "another rank" not in str(lines)


@pytest.mark.parametrize(("path", "lines_per_page"), [(RUN, 1000), ("/api/jobs/research/sweep-1e-4", 2000)])
async def test_pages_add_up_to_the_complete_log(
    client: Client, connections: list[RunLocation], path: str, lines_per_page: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(logs, "LINES_PER_PAGE", lines_per_page)
    pages = [await client.get(f"{path}/logs/1/1")]
    while pages[-1]["has_more"]:
        pages.append(await client.get(f"{path}/logs/1/{len(pages) + 1}"))
    texts = [line["text"] for page in pages for line in page["lines"]]
    assert texts == [f"attempt {attempt} step {step}" for attempt in (1, 2) for step in range(1500)]
    assert await client.get(f"{path}/logs/1/last") == await client.get(f"{path}/logs/1/99") == pages[-1]
    client.dashboard._stores.close(time.monotonic() + runs.IDLE_SECONDS)
    assert connections == [], "a log that was not read to its end must release the store"
