"""`delete --purge` with a real API server and a real S3 server."""

import asyncio
import os
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from ciuic.protocol.records import CheckpointId
from ciuic_api.wire.messages import Owner
from ciuic_store.backends.base import StoreRejectedError
from ciuic_store.backends.s3 import S3Store
from ciuic_store.repository import CheckpointRepository
from ciuic_store.run_archive import RunSummary
from tests.support.cli_apps import app
from tests.support.kube_objects import job_class
from tests.support.processes.live_job import LiveJob
from tests.support.processes.runs import FIRST, save
from tools.processes.kubelet import Pods
from tools.processes.operator_process import OperatorProcess
from tools.processes.s3_server import S3Server
from tools.processes.waiting import eventually

CODE = f"code/{'a' * 64}.tar.gz"
SCRIPT = """
import os, pathlib
output = pathlib.Path(os.environ["CIUIC_CHECKPOINT_DIR"])
(output / "step-5").mkdir(parents=True)
for name in ("step-5/weights", "step-5/DONE", "result.txt"):
    (output / name).write_text("5")
"""


@dataclass
class Runs:
    job: LiveJob
    s3: S3Server
    store: S3Store

    @property
    def checkpoint(self) -> dict[str, Any]:
        return {"path": f"s3://{self.s3.bucket}/runs", "secretName": "keys", "s3": {"endpoint": self.s3.endpoint}}

    def add(self, name: str, run: str = "", **changes: Any) -> CheckpointRepository:
        """Store a run with one checkpoint. `changes` are fields of its owner."""
        fields: dict[str, Any] = {"uid": f"uid-{name}", "cluster": "here", "namespace": self.job.namespace} | changes
        owner = Owner(name=name, attempt=1, **fields)
        prefix = f"runs/{run or f'{self.job.namespace}/{name}'}"
        repository = CheckpointRepository(self.store, prefix, compatibility_key="", job_uid=owner.uid)
        repository.claims.claim(owner, "")
        save(repository, 10, FIRST)
        repository.files.put_file(CODE, b"code")
        return repository

    def list_objects(self, run: str = "") -> list[str]:
        return self.s3.objects(f"runs/{run or self.job.namespace}")

    def delete(self, *words: str) -> str:
        """Run the command, and return its output and its error."""
        store = (f"--store={self.checkpoint['path']}", "--store-secret=keys", f"--store-endpoint={self.s3.endpoint}")
        options = ("-n", self.job.namespace, f"--kubeconfig={self.job.api.kubeconfig}")
        result = CliRunner().invoke(app, ["delete", "--purge", *words, *store, *options])
        print(result.output)
        return f"{result.output}{result.exception or ''}"


@pytest.fixture
def bucket(job: LiveJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Runs]:
    s3 = S3Server(tmp_path / "s3")
    s3.start()
    job.kubectl(
        "create", "secret", "generic", "keys", *(f"--from-literal={k}={v}" for k, v in s3.environment().items())
    )
    monkeypatch.setenv("CIUIC_TRUSTED_STORES", s3.endpoint)
    yield Runs(job, s3, S3Store(s3.config(), keys=s3.environment()))
    s3.stop()


@pytest.fixture
def runs(bucket: Runs, monkeypatch: pytest.MonkeyPatch) -> Runs:
    """Return a bucket for tests without an operator."""
    monkeypatch.setattr("ciuic_cli.commands.delete.read_published", lambda *_: "here")
    return bucket


async def test_expired_job_leaves_its_run_until_it_is_purged(
    operator: OperatorProcess, bucket: Runs, job: LiveJob, tmp_path: Path
) -> None:
    pods = Pods(job, tmp_path, bucket.s3.environment(), None)
    await operator.start()
    kubelet = asyncio.create_task(pods.run())
    try:
        checkpoint = bucket.checkpoint | {"directory": str(tmp_path / "output"), "completionMarker": "DONE"}
        job.apply(nodes=1, command=[sys.executable, "-c", SCRIPT], checkpoint=checkpoint)
        await job.wait_for_status("it completes", state="Complete")
        await eventually("it exits", lambda: [pod["status"]["phase"] for pod in job.pods().values()] == ["Succeeded"])
    finally:
        kubelet.cancel()
        pods.stop()
    stored = bucket.list_objects()
    job.kubectl("patch", "dsj", "tiny", "--type=merge", "-p", '{"spec": {"runPolicy": {"ttlSecondsAfterFinished": 0}}}')
    await eventually("it expires", lambda: not job.kubectl("get", "dsj", "-o", "name"), pause=0.2)
    preview = bucket.delete("tiny")
    assert "1 checkpoint" in preview and "add --yes" in preview and bucket.list_objects() == stored
    assert "Purged" in bucket.delete("tiny", "--yes")
    assert bucket.list_objects() == [], "agents have written a key that `ownership` does not know"


async def test_deleted_job_is_found_in_another_path_of_the_bucket_of_its_class(
    operator: OperatorProcess, bucket: Runs, job: LiveJob, tmp_path: Path
) -> None:
    job.api.kubectl("apply", "-f", "-", stdin=job_class(job.namespace, checkpoint=bucket.checkpoint))
    path = f"s3://{bucket.s3.bucket}/other"
    pods = Pods(job, tmp_path, bucket.s3.environment(), None)
    await operator.start()
    kubelet = asyncio.create_task(pods.run())
    try:
        checkpoint = {"path": path, "directory": str(tmp_path / "output"), "completionMarker": "DONE"}
        job.apply(nodes=1, command=[sys.executable, "-c", SCRIPT], checkpoint=checkpoint)
        await job.wait_for_status("it completes", state="Complete")
        await eventually("it exits", lambda: [pod["status"]["phase"] for pod in job.pods().values()] == ["Succeeded"])
    finally:
        kubelet.cancel()
        pods.stop()
    assert job.body()["status"]["resultsUri"] == f"{path}/{job.namespace}/tiny/results/"
    job.kubectl("patch", "dsj", "tiny", "--type=merge", "-p", '{"spec": {"runPolicy": {"ttlSecondsAfterFinished": 0}}}')
    await eventually("it expires", lambda: not job.kubectl("get", "dsj", "-o", "name"), pause=0.2)
    options = ("-n", job.namespace, f"--kubeconfig={job.api.kubeconfig}")
    result = CliRunner().invoke(app, ["download", "tiny", str(tmp_path / "after"), *options])
    assert "was deleted" in result.output, result.exception
    assert (tmp_path / "after/result.txt").read_text() == "5"
    result = CliRunner().invoke(app, ["delete", "tiny", "--purge", "--yes", *options])
    assert "Purged" in result.output, result.exception
    assert bucket.s3.objects("other") == bucket.list_objects() == []


def test_job_is_deleted_with_only_its_own_objects(runs: Runs, job: LiveJob, monkeypatch: pytest.MonkeyPatch) -> None:
    job.apply(checkpoint=runs.checkpoint)
    uid = job.body()["metadata"]["uid"]
    repository = runs.add("tiny", uid=uid)
    own = set(runs.list_objects())
    for name in ("datasets/a/tokens", "notes.txt"):
        repository.files.put_file(name, b"shared")
    runs.add("nested", f"{job.namespace}/tiny/logs")
    runs.add("tiny-2")
    others = set(runs.list_objects()) - own
    runs.store._client.create_multipart_upload(
        Bucket=runs.s3.bucket, Key=f"runs/{job.namespace}/tiny/steps/20.a1.{uid}/rank"
    )
    assert "add --yes to delete job tiny" in runs.delete("tiny") and job.body()

    def write_last_file(*_: object) -> None:
        repository.files.put_file(f"mirror/1.{uid}/0.final.json", b"written during the pod's grace period")

    monkeypatch.setattr("ciuic_cli.commands.delete._wait_for_pods", write_last_file)
    assert "others may use: datasets, logs, notes.txt" in runs.delete("tiny", "--yes")
    assert set(runs.list_objects()) == others and not job.kubectl("get", "dsj", "-o", "name")
    assert not runs.store.list_incomplete_uploads("runs/")


def test_run_of_another_job_or_in_use_is_refused(runs: Runs, job: LiveJob, monkeypatch: pytest.MonkeyPatch) -> None:
    pinned = runs.add("pinned")
    pinned.retention.pin(pinned.catalog.get_manifest(CheckpointId(10, 1)), user="me", reason="paper", expires=None)
    runs.add("abroad", cluster="there")
    runs.add("foreign", namespace="other")
    runs.store.put(f"runs/{job.namespace}/files/results/model", b"no agent has written this")
    for name in ("tiny", "resumed", "source", "stopping"):
        runs.add(name)
    job.apply(checkpoint=runs.checkpoint)
    LiveJob(job.api, job.namespace, "successor").apply(checkpoint=runs.checkpoint | {"run": f"{job.namespace}/resumed"})
    LiveJob(job.api, job.namespace, "reader").apply(args=[f"{runs.checkpoint['path']}/{job.namespace}/source/results"])
    job.kubectl("run", "last", "--image=any", "--labels=ciuic.io/job-uid=uid-stopping")
    monkeypatch.setattr("ciuic_cli.commands.delete.EXIT_TIMEOUT_SECONDS", 0)
    stored = runs.list_objects()
    for name, cause in {
        "pinned": "pinned by me (paper)",
        "abroad": "in another cluster",
        "foreign": "belongs to job other/foreign",
        "files": "does not record",
        "tiny": "another job that is also named tiny",
        "resumed": "job successor uses",
        "source": "job reader uses",
        "stopping": "pod last has not exited",
    }.items():
        assert cause in runs.delete(name, "--yes")
    assert runs.list_objects() == stored and job.body()


def test_interrupted_purge_leaves_no_checkpoint_and_can_be_repeated(runs: Runs) -> None:
    repository = runs.add("tiny")
    delete = S3Store.delete

    def fail_at_shards(store: S3Store, key: str) -> None:
        if key.endswith("rank-00001"):
            raise StoreRejectedError("denied")
        delete(store, key)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(S3Store, "delete", fail_at_shards)
        assert "To continue:  kubectl deepseek delete tiny --purge" in runs.delete("tiny", "--yes")
    assert not repository.catalog.list_checkpoints()
    runs.delete("tiny", "--yes")
    assert not runs.list_objects()


def test_purge_stops_when_a_job_claims_the_run(runs: Runs, monkeypatch: pytest.MonkeyPatch) -> None:
    repository = runs.add("tiny")
    delete = S3Store.delete

    def claim(store: S3Store, key: str) -> None:
        repository.claims.claim(Owner(uid="new", cluster="there", attempt=2), "uid-tiny")
        delete(store, key)

    monkeypatch.setattr(S3Store, "delete", claim)
    assert "a job has started" in runs.delete("tiny", "--yes") and f"tiny/{CODE}" in runs.list_objects()


def test_jobs_that_never_trained_can_be_purged(runs: Runs, job: LiveJob) -> None:
    job.apply(checkpoint=runs.checkpoint, code={"digest": f"sha256:{'a' * 64}"})
    runs.store.put(f"runs/{job.namespace}/tiny/code/{'a' * 64}.tar.gz", b"code")
    failed = CheckpointRepository(runs.store, f"runs/{job.namespace}/failed", compatibility_key="")
    failed.archive.put_summary(RunSummary(namespace=job.namespace, name="failed", uid="u", created=0, updated=0))
    for name in ("tiny", "failed"):
        assert "Purged" in runs.delete(name, "--yes")
    assert not runs.list_objects()


def test_old_runs_of_deleted_jobs_are_purged(runs: Runs, job: LiveJob) -> None:
    job.apply(checkpoint=runs.checkpoint)
    runs.add("tiny", uid=job.body()["metadata"]["uid"])
    runs.add("old")
    runs.add("named", "baseline")
    runs.add("nested", "team/sweep/lr")
    runs.add("inner", f"{job.namespace}/recent/fork")
    runs.add("theirs", "other-team", namespace="other")
    runs.add("also-theirs", "other-team/nested", namespace="other")
    recent = runs.add("recent")
    for path in runs.s3.find_files("*"):
        os.utime(path, (time.time() - 31 * 86400,) * 2)
    recent.files.put_file("logs/attempt-1/events", b"new")
    assert "add --yes to delete 4 runs" in runs.delete("--older-than=30d")
    assert "no run of a deleted job" in runs.delete("--older-than=32d", "--yes")
    runs.delete("--older-than=30d", "--yes")
    assert {key.partition("/")[0] for key in runs.list_objects()} == {"tiny", "recent"}
    assert runs.list_objects("other-team/nested") and runs.list_objects("other-team/claims")
    assert not any(map(runs.list_objects, ("baseline", "team", f"{job.namespace}/recent/fork")))


def test_search_for_old_runs_says_when_it_is_incomplete(runs: Runs, monkeypatch: pytest.MonkeyPatch) -> None:
    runs.add("old")
    runs.add("nested", "team/sweep/lr")
    monkeypatch.setattr("deepseekjob.cluster.purge.MAX_SEARCHED_DIRECTORIES", 3)
    output = runs.delete("--older-than=0s")
    assert "add --yes to delete 1 run" in output and "more than 3 directories" in output
