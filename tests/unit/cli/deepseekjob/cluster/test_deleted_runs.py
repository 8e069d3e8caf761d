"""Commands find the newest run of a deleted job by the link that its agent has left. A directory is the bucket."""

import os
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec
import pytest

from ciuic_agent.archiver import Archiver
from ciuic_agent.log import Backlog
from ciuic_api.names import ANNOTATION_CHECKPOINT_PATH
from ciuic_api.spec.job_class import CLASSES, pin_class, read_class
from ciuic_api.wire.agent_config import ArchivedJob, StoreConfig
from ciuic_api.wire.messages import Directive, LoggedLoss, Metrics
from ciuic_cli.commands.dashboard import _find_route
from ciuic_cli.dashboard import queries, runs
from ciuic_operator.controller.parse_job import parse
from ciuic_operator.pods.agent import build_link_key, build_store_config
from ciuic_store.backends.base import StoreRejectedError
from ciuic_store.backends.directory import DirectoryStore
from ciuic_store.run_archive import RunArchive, RunSummary
from deepseekjob import Job
from deepseekjob.cluster.kube import Cluster
from deepseekjob.cluster.store import locate_run
from deepseekjob.errors import ClientError
from deepseekjob.project.continuation import plan_continuation
from tests.support.builders import agent_config, training_report
from tests.support.kube_objects import job_body, job_class
from tests.unit.cli.fake_api import JOBS, FakeApi, run

STORE = {"path": "s3://bucket/runs", "secretName": "keys"}
DAY = 86400


@dataclass
class Bucket:
    directory: Path
    store: DirectoryStore
    api: FakeApi
    cluster: Cluster

    def train(self, day: int, path: str = STORE["path"], state: str = "Complete", **checkpoint: str) -> str:
        """Store what the operator and the agent make of a job `tiny` with this path. Returns the run's prefix."""
        uid = f"uid-{day}"
        meta = {"namespace": "x", "name": "tiny", "uid": uid, "annotations": {ANNOTATION_CHECKPOINT_PATH: path}}
        body = job_body(meta=meta, checkpoint=checkpoint)
        job = parse(pin_class(body, read_class("c", {"checkpoint": STORE})), "image").job
        config = msgspec.structs.replace(build_store_config(job), directory=str(self.directory))
        archived = ArchivedJob(created=day * DAY, link=build_link_key(job), spec={"training": {}})
        agent = Archiver(
            agent_config(namespace="x", job="tiny", job_uid=uid, store=config, archived_job=archived), Backlog()
        )
        agent._summary = msgspec.structs.replace(agent._constant_summary, attempt=day, state=state)
        agent._write_summary()
        if state == "Complete":
            self.store.put(f"{config.prefix}/export/config.json", uid.encode())
            os.utime(self.directory / config.prefix / "export/config.json", (day * DAY + 60,) * 2)
        return config.prefix

    def add_summary(self, prefix: str, namespace: str, name: str, day: int) -> None:
        summary = RunSummary(namespace=namespace, name=name, uid=name, created=day * DAY, updated=0, attempt=day)
        RunArchive(self.store, prefix).put_summary(summary)

    def download(self, **store: Any) -> str:
        """Return the UID of the job whose model is downloaded."""
        return Job(self.cluster, "tiny", **store).download(self.directory / "out", force=True).files[0].read_text()


@pytest.fixture
def bucket(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Bucket:
    store = DirectoryStore(StoreConfig(bucket="bucket", prefix="", directory=str(tmp_path)))
    monkeypatch.setattr("deepseekjob.cluster.store._open_directly", lambda *_: store)
    monkeypatch.setattr("ciuic_cli.commands.delete.read_published", lambda *_: "here")
    bodies = {
        JOBS: {},
        f"{JOBS}/namespaces/x/deepseekjobs": {"items": []},
        "/api/v1/namespaces/x": {},
        "/api/v1/namespaces/x/pods": {"items": []},
        CLASSES.path(): {"items": [job_class("x", checkpoint=STORE)]},
    }
    api = FakeApi({f"GET {path}": (200, body) for path, body in bodies.items()})
    return Bucket(tmp_path, store, api, Cluster(api, "x"))


def refuse(monkeypatch: pytest.MonkeyPatch, method: str, prefix: str) -> None:
    original = getattr(DirectoryStore, method)

    def call(store: DirectoryStore, key: str, *arguments: Any) -> Any:
        if key.startswith(prefix):
            raise StoreRejectedError("access denied")
        return original(store, key, *arguments)

    monkeypatch.setattr(DirectoryStore, method, call)


PLACES = [{}, {"path": "s3://bucket/other"}, {"path": "s3://bucket"}, {"path": "s3://bucket/runs/a"}, {"run": "a/b/c"}]


@pytest.mark.parametrize("older", PLACES[:2])
@pytest.mark.parametrize("newer", PLACES)
def test_newest_job_is_read_and_named_wherever_its_run_is(bucket, caplog, older, newer) -> None:
    bucket.train(1, **older)
    uri = f"s3://bucket/{bucket.train(2, **newer)}"
    assert bucket.download() == "uid-2"
    assert f"{uri} of job tiny (created on 1970-01-03 00:00:00 UTC, Complete)" in caplog.text

    run_id = _find_route(bucket.cluster, "tiny", {}).rpartition("/")[2]
    with closing(runs.Stores({})) as stores:
        assert queries.describe_run(stores, bucket.cluster, run_id)["uri"] == uri
        listed = queries.list_deleted_jobs(stores, bucket.cluster)
        pages = [queries.describe_run(stores, bucket.cluster, run["id"]) for run in listed["runs"]]
    assert [page["run"]["attempt"] for page in pages] == [2, 1] and pages[0]["uri"] == uri
    assert all(page["uri"].startswith(tuple(f"{path}/" for path in listed["stores"])) for page in pages)


def test_options_select_an_older_run(bucket) -> None:
    bucket.train(1)
    bucket.train(2, "s3://bucket/other")
    assert locate_run(bucket.cluster, "tiny", {"path": STORE["path"]}).prefix == "runs/x/tiny"
    assert locate_run(bucket.cluster, "tiny", {"run": "x/tiny"}).prefix == "runs/x/tiny"


def test_name_without_a_record_says_what_was_searched(bucket, caplog) -> None:
    with pytest.raises(ClientError):
        bucket.download()
    assert "s3://bucket/runs has no record of it" in caplog.text and "--store" in caplog.text


def test_model_of_an_earlier_job_in_the_same_place_is_named(bucket, caplog) -> None:
    bucket.train(1)
    bucket.download()
    assert "an earlier job" not in caplog.text
    bucket.train(2, state="Failed")
    assert bucket.download() == "uid-1"
    assert "the model that an earlier job exported on 1970-01-02 00:01:00 UTC" in caplog.text


def test_resume_does_not_take_an_older_run(bucket) -> None:
    bucket.train(1)
    bucket.train(2, "s3://bucket/other")
    job = job_body(meta={"namespace": "x", "name": "next"}, checkpoint={})
    with pytest.raises(ClientError, match="has its checkpoints in s3://bucket/other"):
        plan_continuation(bucket.cluster, "tiny", job, bucket.cluster.find_class())


@pytest.mark.parametrize(
    "target",
    [b"runs/y/tiny", b"runs/x/../y/tiny", b"s3://another/x", b"/etc", b"", b"\xff", b"a\x1b[2J", b"a" * 3000, b"gone"],
    ids=lambda target: repr(target[:20]),
)
def test_link_counts_only_if_its_run_records_the_job(bucket, target) -> None:
    bucket.train(1)
    bucket.add_summary("runs/y/tiny", "y", "tiny", 9)
    bucket.store.put("runs/x/_links/tiny/tiny", target)
    assert bucket.download() == "uid-1"


def test_run_that_another_namespace_has_taken_over_is_not_read(bucket) -> None:
    bucket.add_summary(bucket.train(1, "s3://bucket/other"), "y", "theirs", 2)
    with pytest.raises(ClientError, match="belongs to job y/theirs now"):
        bucket.download()
    with closing(runs.Stores({})) as stores:
        assert queries.list_deleted_jobs(stores, bucket.cluster)["runs"] == []
        with pytest.raises(ClientError, match="no archived run"):
            queries.describe_run(stores, bucket.cluster, "x~_links~tiny~uid-1")


def test_run_that_cannot_be_read_is_not_replaced_by_an_older_one(bucket, monkeypatch) -> None:
    bucket.train(1)
    bucket.train(2, "s3://bucket/other")
    refuse(monkeypatch, "list", "other/")
    with pytest.raises(ClientError, match="links to a run that cannot be read"):
        bucket.download()
    with closing(runs.Stores({})) as stores:
        assert [run["id"] for run in queries.list_deleted_jobs(stores, bucket.cluster)["runs"]] == ["x~tiny~~uid-1"]


def test_job_whose_keys_cannot_write_the_link_is_still_archived(bucket, monkeypatch) -> None:
    refuse(monkeypatch, "put", "runs/")
    prefix = bucket.train(1, "s3://bucket/other")
    assert RunArchive(bucket.store, prefix).has_completed("uid-1")


@pytest.mark.parametrize("path", [STORE["path"], "s3://another/runs"])
def test_no_link_is_written_for_the_default_place_or_another_bucket(bucket, path) -> None:
    bucket.train(1, path)
    assert bucket.store.list("runs/x/_links/") == []


def test_purge_deletes_only_the_newest_run_and_its_link(bucket, monkeypatch) -> None:
    bucket.train(1, "s3://bucket/first")
    bucket.train(2, "s3://bucket/second")
    assert "Purged s3://bucket/second/x/tiny" in run(monkeypatch, bucket.api, "delete", "tiny", "--purge", "-y").output
    assert [link.key for link in bucket.store.list("runs/")] == ["runs/x/_links/tiny/uid-1"]
    assert bucket.download() == "uid-1"


def test_interrupted_purge_is_continued_in_the_same_run(bucket, monkeypatch) -> None:
    bucket.train(1, "s3://bucket/other")
    bucket.train(2)
    refuse(monkeypatch, "delete", "runs/")
    output = run(monkeypatch, bucket.api, "delete", "tiny", "--purge", "-y").output
    assert "--run x/tiny" in " ".join(output.partition("To continue:")[2].split())


LINE = LoggedLoss(number=5, step=50, is_step_named=True, loss=0.5)


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"logged_losses": (LINE,)}, (50, ("Step", "Loss"))),
        ({"logged_losses": (LoggedLoss(number=5, step=5, loss=0.5),)}, (None, ("Loss",))),
        ({"metrics": Metrics(step=50, is_step_from_log=True, is_step_named=True)}, (50, ("Step",))),
        ({"metrics": Metrics(step=52), "logged_losses": (LINE,)}, (52, ("Loss",))),
        ({"metrics": Metrics(step=52, loss=0.5)}, (52, ())),
    ],
)
def test_deleted_run_keeps_the_figures_of_its_status(fields, expected):
    agent = Archiver(agent_config(archived_job=ArchivedJob(created=0, spec={})), Backlog())
    agent.observe(Directive(slot=0, attempt=1, run=True), training_report(0, **fields))
    shown = runs.describe_archived_run(msgspec.json.decode(msgspec.json.encode(agent._summary), type=RunSummary))
    assert (shown["step"], shown["from_log"]) == expected
