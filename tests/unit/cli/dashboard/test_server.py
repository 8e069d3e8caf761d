"""Tests the dashboard's access checks and queries without a browser."""

import json
import re
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from ciuic_api.records import AttemptStart, History, Sample
from ciuic_api.spec.masking import mask_secret_options
from ciuic_api.status.goodput import STAGES
from ciuic_api.status.job import State
from ciuic_api.wire.agent_config import StoreConfig
from ciuic_api.wire.messages import Throttle, Tier
from ciuic_cli.dashboard import queries, runs
from ciuic_cli.dashboard.incidents import IncidentState
from ciuic_cli.dashboard.queries import _serialize_history
from ciuic_cli.dashboard.rank_grid import Health
from ciuic_cli.dashboard.server import STATIC, Dashboard, start_server
from ciuic_store.backends.base import StoreError
from ciuic_store.backends.directory import DirectoryStore
from ciuic_store.run_archive import RunArchive, RunSummary
from deepseekjob.cluster import records
from deepseekjob.cluster.job_log import LogFilter, read_archived_log
from deepseekjob.cluster.location import RunLocation
from deepseekjob.errors import ClientError
from tests.support.dashboard_client import Client
from tests.support.fakes import crowded_cluster
from tests.support.fakes.sample_cluster import POD_SECRET, STRAGGLER, SUSPECT

JOB = "/api/jobs/research/moe-236b"
RUN = "/api/runs/research/research~sweep-1e-3"
QUERIES = ("/api/jobs", "/api/jobs/research", JOB, f"{JOB}/history", f"{JOB}/failures/3", f"{JOB}/logs/0")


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
    for path in ("/api/session", "/api/runs/research", RUN, *QUERIES):
        assert (await client.request(path, "GET", **headers)).status == status
    assert client.cluster.requests == []


async def test_server_is_not_a_proxy(client: Client) -> None:
    for path in (
        "/api/v1/namespaces/research/secrets",
        "/api/jobs/research/..%2F..%2Fsecrets",
        "/api/jobs/research/a%3Fwatch=1",
        "/api/jobs/research/..",
        f"{JOB}/logs/0,a=b",
        "/api/runs/research/a~..~..~b",
        "/api/runs/research/a%2F..%2Fb",
        "/api/differences",
        "/api/differences?runs=jobs/research/..",
        "/api/differences?runs=runs/research/a~..~b",
        f"/api/differences?runs={'jobs/research/a,' * 8}jobs/research/a",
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
    with pytest.raises(ClientError, match="choose another --port"):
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


async def test_job_shows_what_it_runs_and_its_named_metrics(client: Client) -> None:
    history = await client.get("/api/jobs/research/sweep-3e-4/history")
    run = history["run"]
    assert run["command"] == ["torchrun", "sft.py", "--lr", "3e-4", "--hf-token", "***"]
    assert (run["owner"], run["ranks"], run["accelerator"]) == ("mei@example.com", 8, "nvidia") and run["image"]
    assert 0 < history["samples"][0]["values.accuracy"] < 1


@pytest.mark.parametrize(
    ("command", "masked"),
    [
        (["--api-key=abc", "wandb.token=abc", "--lr=1"], ["--api-key=***", "wandb.token=***", "--lr=1"]),
        (["--use-auth", "--tokenizer", "t", "--max-tokens", "9"], None),
        (["--max-token-length", "512", "HF_TOKEN_PATH=/t", "--eos_token=</s>"], None),
        (["--pad_token_id", "512", "--bos-token-id", "1", "model.eos_token_id=2", "--stop-token-ids=3,4"], None),
        (["--decoder_start_token_id", "0", "--image_token_index", "9", "--mask_token", "[MASK]"], None),
        *(
            ([name, "123456"], [name, "***"])
            for name in ("--hf_token", "--token", "--password", "--access_key_id", "--token-id", "--api_token_id")
        ),
        (["--splunk_token=1", "--launchpad-token=1"], ["--splunk_token=***", "--launchpad-token=***"]),
        (
            ["-c", "env HF_TOKEN=a run --v --password 'a b' --lr 1"],
            ["-c", "env HF_TOKEN=*** run --v --password *** --lr 1"],
        ),
    ],
)
def test_secret_options_are_masked(command: list[str], masked: list[str] | None) -> None:
    assert list(mask_secret_options(command)) == (masked or command)


async def test_deleted_jobs_are_read_through_one_connection(client: Client, connections: list[RunLocation]) -> None:
    for path in QUERIES:
        await client.get(path)
    assert connections == [], "polling must not start a pod"
    listed = (await client.get("/api/runs/research"))["runs"]
    assert {run["id"]: run["state"] for run in listed} == {
        "research~sweep-1e-3~~sweep-1e-3": "Complete",
        "chosen~~chosen": None,
    }
    history = await client.get(f"{RUN}/history")
    assert history["samples"][-1]["step"] > 2990 and POD_SECRET not in json.dumps([listed, history])
    assert (await client.request("/api/runs/research/missing")).status == 404
    assert await client.get("/api/runs/empty") == {"stores": [], "runs": []}
    stores = client.dashboard._stores
    stores.close(time.monotonic() - 1)
    assert len(connections) == 1
    stores.close(time.monotonic() + runs.IDLE_SECONDS)
    assert connections == []


async def test_newest_deleted_jobs_are_listed_however_many_there_are(client: Client, connections, tmp_path) -> None:
    names = [f"many-{number:04d}" for number in range(600)]
    for number, name in enumerate(names):
        summary = RunSummary(namespace="research", name=name, uid=name, created=client.cluster.now + number, updated=0)
        directory = tmp_path / "runs/research" / name / "archive/jobs"
        directory.mkdir(parents=True)
        (directory / f"{name}.json").write_bytes(msgspec.json.encode(summary))
    listed = (await client.get("/api/runs/research"))["runs"]
    assert [run["name"] for run in listed[:600]] == names[::-1]


async def test_store_error_is_not_blamed_on_the_cluster(
    client: Client, connections: list[RunLocation], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(queries, "list_runs", Mock(side_effect=StoreError("the key is wrong")))
    assert await (await client.request("/api/runs/research")).json() == {"kind": "store", "message": "the key is wrong"}
    assert connections == []


def test_failed_store_backs_off_until_it_works(cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = Mock(monotonic=Mock(return_value=0))
    open_store = Mock(side_effect=ClientError("it is unreachable"))
    monkeypatch.setattr(runs, "time", clock)
    monkeypatch.setattr(runs, "open_run_store", open_store)
    stores = runs.Stores({})

    def count_tries(second: int, error: Exception | None = None) -> int:
        clock.monotonic.return_value = second
        before = open_store.call_count

        def read(_: int) -> None:
            with (
                suppress(runs.StoreUnavailableError),
                stores.open(cluster, RunLocation(namespace="a", path="", run="")),
            ):
                if error:
                    raise error

        with ThreadPoolExecutor(4) as pool:
            list(pool.map(read, range(4)))
        return open_store.call_count - before

    tries = {second: count for second in range(0, 400, 5) if (count := count_tries(second))}
    assert tries == dict.fromkeys([0, 10, 30, 70, 150, 270, 390], 1)
    open_store.side_effect = lambda *_: nullcontext(Mock())
    assert [count_tries(510), count_tries(511, StoreError("it is gone")), count_tries(520), count_tries(521)] == [
        1,
        0,
        0,
        1,
    ]


async def test_every_job_of_a_reused_name_has_what_it_left(client: Client, connections, tmp_path) -> None:
    store = DirectoryStore(StoreConfig(bucket="shared", prefix="", directory=str(tmp_path)))
    crowded_cluster.add_reused_name(store, client.cluster.now)
    crowded_cluster.add_job(client.cluster, "again-3", {})  # It has the UID of the third job.
    listed = [run["id"] for run in (await client.get("/api/runs/research"))["runs"] if run["name"] == "again"]
    assert listed == ["research~again~~again-2", "research~again~~again-1"]
    for run, jobs in zip([*listed, "research~again"], ([1, 2], [1], [3]), strict=True):
        history = await client.get(f"/api/runs/research/{run}/history")
        assert [sample["step"] for sample in history["samples"]] == jobs
        location, job = queries.find_run(client.dashboard._stores, client.cluster, run)
        lines = read_archived_log(RunArchive(store, location.prefix, job), LogFilter())
        assert [line.text for line in lines] == [f"job {number}" for number in jobs]
    assert (await client.request("/api/runs/research/research~again~~other")).status == 404


def test_every_text_exists_in_both_languages() -> None:
    source = "".join(file.read_text() for file in STATIC.glob("texts/*.js"))
    texts = {key: json.loads(pair) for key, pair in re.findall(r'^  "?([\w.]+)"?: (\[.*\]),$', source, re.MULTILINE)}
    for key, (english, chinese) in texts.items():
        assert {*re.findall(r"\{\w+\}", english)} == {*re.findall(r"\{\w+\}", chinese)}, key
    used = {key for file in STATIC.glob("*.js") for key in re.findall(r'\bt\("([\w.]+)"', file.read_text())}
    values: dict[str, Any] = {"state": State, "health": Health, "outcome": IncidentState, "next": IncidentState}
    values |= {"stage": STAGES, "tier": Tier, "throttle": Throttle}
    assert used | {f"{prefix}.{value}" for prefix, members in values.items() for value in members} <= set(texts)


def test_attempt_that_starts_over_does_not_begin_at_its_checkpoint() -> None:
    starts = (AttemptStart(2, 0, restored_step=9), AttemptStart(3, 2, restored_step=9))
    samples = (Sample(1, attempt=2, step=1), Sample(2, attempt=2, step=8), Sample(3, attempt=3, step=14))
    shown = _serialize_history(History(samples, attempts=starts))
    assert [start["restored_step"] for start in shown["attempts"]] == [0, 9]
