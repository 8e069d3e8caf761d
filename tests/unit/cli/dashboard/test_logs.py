"""Tests the queries of the log view without a browser."""

import json
import time
import tracemalloc
from unittest.mock import Mock
from urllib.parse import urlencode

import pytest

from ciuic_api.pod_log import Position
from ciuic_api.terminal import remove_controls
from ciuic_api.wire.agent_config import StoreConfig
from ciuic_cli.dashboard import logs, runs
from ciuic_store.backends.directory import DirectoryStore
from ciuic_store.run_archive import RunArchive, Segment
from deepseekjob.cluster.location import RunLocation
from deepseekjob.errors import ClientError
from tests.support.dashboard_client import Client
from tests.support.fakes.crowded_cluster import add_reused_name
from tests.support.fakes.sample_cluster import MARKUP
from tests.support.fakes.sample_pod import SamplePod

JOB = "/api/jobs/research/moe-236b"
RUN = "/api/runs/research/research~sweep-1e-3"
LOGS = "/api/jobs/research/sweep-1e-4/logs"


@pytest.fixture
def pod(client, connections, monkeypatch):
    return SamplePod(client.cluster, monkeypatch)


def list_texts(log):
    return [line["text"] for line in log["lines"]]


async def poll(client, rank, previous):
    return await client.get(f"{LOGS}/{rank}?{urlencode({'after': json.dumps(previous['end'])})}")


async def search(client, text, rank=0, page=1, path=LOGS):
    return await client.get(f"{path}/{rank}/{page}?{urlencode({'search': text})}")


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


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("\x1b[1mbold\x1b(B\x1b[m plain", "bold plain"),
        ("see \x1b]8;id=1;https://example.com/a\x1b\\the run\x1b]8;;\x1b\\.", "see the run."),
        ("\x1b]8;;file:///a\x07a\x1b]8;;\x07 \x1b]0;title\x07b", "a b"),
        ("\x1b7saved\x1b8", "saved"),
        ("\x1b]never ended\nnext\x07\t损失", "]never ended\nnext\t损失"),
    ],
)
def test_escape_sequences_leave_no_remains(text, shown):
    assert remove_controls(text) == shown


async def test_long_lines_are_whole_and_make_pages_shorter(client, pod, monkeypatch):
    monkeypatch.setattr(logs, "CHARACTERS_PER_PAGE", 9000)
    texts = [f"{'x' * 5000} last-word {number}" for number in range(3)]
    pod.print(*(f"[rank 0] {text}" for text in texts))
    assert list_texts(await client.get(f"{LOGS}/0")) == texts[1:]
    assert [list_texts(await search(client, "last-word", page=page)) for page in (1, 2)] == [texts[:2], texts[2:]]


async def test_quiet_rank_is_read_in_full_only_once(client, pod, connections):
    pod.print("[rank 1] quiet", *["[rank 0] loud"] * 5000)
    first = await client.get(f"{LOGS}/1")
    assert list_texts(first) == ["[agent] started", "quiet"]
    pod.tails.clear()
    pod.print("[rank 1] again", "[rank 0] loud")
    second = await poll(client, 1, first)
    assert (list_texts(second), second["has_gap"]) == (["again"], False)
    assert list_texts(await poll(client, 1, second)) == []
    assert pod.tails == [logs.POD_LOG_LINES] * 2 and connections == []


async def test_poll_reports_a_gap_once_and_repeats_no_line(client, pod):
    log = await client.get(f"{LOGS}/0")
    pod.print(*(f"[rank 0] {number}" for number in range(900)))
    log = await poll(client, 0, log)
    assert (list_texts(log), log["has_gap"]) == ([*map(str, range(400, 900))], True)
    pod.print("[rank 0] rotated away")
    pod.output.clear()
    pod.print("[rank 0] without a position")
    log = await poll(client, 0, log)
    assert (list_texts(log), log["has_gap"]) == (["without a position"], True)
    pod.print(*["[rank 0] up to the next marker"] * 200)
    log = await poll(client, 0, log)
    assert (list_texts(log), log["has_gap"]) == (["up to the next marker"] * 200, False)
    assert (await client.request(f"{LOGS}/0?after=x")).status == 404


async def test_search_is_plain_text_in_all_attempts(client, pod):
    record = '{"kind": "step", "time": 1.5}'
    pod.print("[rank 0] \x1b[1mStep\x1b[0m 1499", "[rank 1] step 1499", "[rank 0] 损失 .*&#+", f"[rank 0] {record}")
    stored = ["attempt 1 step 1499", "attempt 2 step 1499"]
    assert list_texts(await search(client, "STEP 1499")) == [*stored, "Step 1499"]
    assert list_texts(await search(client, "STEP 1499", path=f"{RUN}/logs")) == stored
    assert list_texts(await search(client, "损失 .*&#+")) == list_texts(await search(client, ".*")) == ["损失 .*&#+"]
    assert list_texts(await search(client, "kind")) == [record]


async def test_every_page_says_that_the_store_cannot_be_read(client, pod, monkeypatch):
    monkeypatch.setattr(runs, "open_run_store", Mock(side_effect=ClientError("the Secret is forbidden")))
    pod.print(*["[rank 0] live"] * 2001)
    for page, count in ((1, 2000), (2, 1)):
        log = await search(client, "live", page=page)
        assert list_texts(log) == ["live"] * count and "the Secret is forbidden" in log["problem"]


async def test_pod_log_beyond_the_memory_limit_is_not_dropped_silently(client, pod, monkeypatch):
    monkeypatch.setattr(logs, "MAX_CONTAINER_BYTES", 100_000)
    monkeypatch.setattr(runs, "open_run_store", Mock(side_effect=ClientError("unreachable")))
    pod.print("[rank 0] word 1", *["[rank 0] other"] * 1000, "[rank 0] word 2")
    log = await search(client, "word")
    assert list_texts(log) == ["word 2"] and log["problem"].startswith("Old lines")


async def test_search_stops_at_its_deadline_while_only_other_ranks_print(client, pod, monkeypatch):
    monkeypatch.setattr(logs, "time", Mock(monotonic=iter(range(10_000)).__next__))
    pod.print("[rank 5] late")
    log = await search(client, "late", rank=5)
    assert log["lines"] == [] and log["stopped_at"] < client.cluster.now - 3600


async def test_memory_of_a_search_does_not_grow_with_the_number_of_pods(client, connections, tmp_path):
    store = DirectoryStore(StoreConfig(bucket="shared", prefix="", directory=str(tmp_path)))
    archive = RunArchive(store, "runs/research/sweep-1e-3")
    for number in range(3, 43):
        lines = [(client.cluster.now + number, b"[rank 0] " + b"x" * 10_000)] * 100
        archive.put_segment(Segment("sweep-1e-3", number, Position(1, 0), number, 0), lines)
    tracemalloc.start()
    try:
        await search(client, "absent", path=f"{RUN}/logs")
        assert tracemalloc.get_traced_memory()[1] < 15 * 1024**2, "the log has 40 MB"
    finally:
        tracemalloc.stop()


async def test_each_job_of_a_reused_name_has_its_own_log(client, connections, tmp_path):
    add_reused_name(DirectoryStore(StoreConfig(bucket="shared", prefix="", directory=str(tmp_path))), time.time())
    for job, texts in ((1, ["job 1"]), (2, ["job 1", "job 2"]), (3, ["job 3"])):
        assert list_texts(await client.get(f"/api/runs/research/research~again~~again-{job}/logs/0/1")) == texts
