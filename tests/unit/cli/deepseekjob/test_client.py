"""Tests of the Python client, and of the commands that take several jobs, against a fake API server."""

import copy
from pathlib import Path
from typing import Any

import pytest

from ciuic_api.records import RECORD_PLURAL, History, RecordKind, Sample, build_record
from deepseekjob import ApiUnreachableError, Client, ClientError, JobFailedError, Task, WaitTimeoutError
from deepseekjob.cluster.kube import Cluster
from tests.unit.cli.fake_api import JOBS, TINY, FakeApi, responses, run
from tests.unit.cli.projects import Project
from tests.unit.cli.recordings import load_recording

COLLECTION = f"{JOBS}/namespaces/x/deepseekjobs"


def connect(monkeypatch: pytest.MonkeyPatch, api: FakeApi) -> Client:
    monkeypatch.setattr("deepseekjob.cluster.kube.connect", lambda *_: Cluster(api, "x"))
    monkeypatch.setattr("deepseekjob.job.POLL_SECONDS", 0.0)
    return Client()


def serve_versions(monkeypatch: pytest.MonkeyPatch, *versions: Any) -> list[Any]:
    """Answer each request for a job with the next version, or raise it. Returns those that remain."""
    remaining = list(versions)

    def get_job(*_: object) -> Any:
        version = remaining.pop(0)
        if isinstance(version, Exception):
            raise version
        return version

    monkeypatch.setattr(Cluster, "get_job", get_job)
    return remaining


def serve_jobs(**recordings: str) -> FakeApi:
    api = FakeApi(responses("running"))
    jobs = []
    for name, recording in recordings.items():
        job = copy.deepcopy(load_recording(recording)["job"])
        job["metadata"]["name"] = name
        jobs.append(job)
        api.responses |= {f"{method} {COLLECTION}/{name}": (200, job) for method in ("GET", "PATCH", "DELETE")}
    api.responses[f"GET {COLLECTION}"] = (200, {"items": jobs})
    return api


def list_targets(api: FakeApi, method: str) -> list[str]:
    return [path.rpartition("/")[2] for used, path, _ in api.requests if used == method]


def test_task_uploads_its_own_directory_and_prints_nothing_to_stdout(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    project = Project(monkeypatch, tmp_path)
    monkeypatch.chdir(tmp_path)
    job = connect(monkeypatch, project.api).run(Task(command=["python", "train.py"], directory=project.root, gpus=2))
    ((_, body),) = project.list_writes()
    assert job.name == body["metadata"]["name"] and job.name.startswith("my-project-")
    assert body["spec"]["code"]["requirements"] == "requirements.txt" and project.store.list("")
    assert not capsys.readouterr().out


def test_job_file_is_applied_unchanged_except_for_the_task(monkeypatch: pytest.MonkeyPatch) -> None:
    api = FakeApi({f"PATCH {TINY}": (201, {})})
    spec = {"nodes": 1, "command": ["a"]}
    file = {"apiVersion": "ciuic.io/v1alpha1", "kind": "DeepSeekJob", "metadata": {"name": "other"}, "spec": spec}
    connect(monkeypatch, api).run(Task(file=file, name="tiny", nodes=4))
    (applied,) = [parts["body"] for method, _, parts in api.requests if method == "PATCH"]
    assert applied["spec"] == {"nodes": 4, "command": ["a"]} and "labels" not in applied["metadata"]
    assert spec["nodes"] == 1


def test_wait_outlasts_an_outage_and_a_stop_that_was_withdrawn(monkeypatch: pytest.MonkeyPatch) -> None:
    running = load_recording("running")["job"]
    complete = load_recording("complete")["job"]
    resumed = copy.deepcopy(running)
    resumed["status"]["state"] = "Suspended"
    job = connect(monkeypatch, FakeApi(responses("running"))).get_job("tiny")
    remaining = serve_versions(monkeypatch, resumed, ApiUnreachableError("down"), running, complete)
    assert job.wait().state == "Complete" and not remaining


def test_wait_raises_typed_errors(monkeypatch: pytest.MonkeyPatch) -> None:
    client = connect(monkeypatch, serve_jobs(failed="crash-loop", busy="running"))
    with pytest.raises(JobFailedError) as caught:
        client.get_job("failed").wait()
    assert caught.value.status.reason == "CrashLoop"
    assert client.get_job("failed").wait(check=False).state == "Failed"
    with pytest.raises(WaitTimeoutError, match="busy has not finished"):
        client.get_job("busy").wait(0)


def test_metrics_are_the_samples_of_the_record(monkeypatch: pytest.MonkeyPatch) -> None:
    api = FakeApi(responses("running"))
    samples = (Sample(time=1.0, step=10, loss=0.5),)
    job = connect(monkeypatch, api).get_job("tiny")
    assert job.metrics() == []
    metadata = api.responses[f"GET {TINY}"][1]["metadata"]
    record = build_record("x", "tiny", metadata["uid"], RecordKind.HISTORY, History(samples=samples))
    api.responses[f"GET {JOBS}/namespaces/{metadata['namespace']}/{RECORD_PLURAL}/tiny.history"] = (200, record)
    assert job.metrics() == list(samples)


@pytest.mark.parametrize(("names", "exit_code"), [("a b", 0), ("a failed b", 1), ("a missing b", 1), ("-l all", 1)])
def test_wait_succeeds_only_if_all_jobs_complete(monkeypatch: pytest.MonkeyPatch, names: str, exit_code: int) -> None:
    result = run(monkeypatch, serve_jobs(a="complete", failed="crash-loop", b="complete"), "wait", *names.split())
    assert (result.exit_code, result.stdout) == (exit_code, "Job a completed.\nJob b completed.\n")


def test_selector_stops_only_unfinished_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    api = serve_jobs(a="running", done="complete", b="running")
    assert run(monkeypatch, api, "stop", "-l", "sweep=lr", "--timeout=0").exit_code == 0
    assert list_targets(api, "PATCH") == ["a", "b"]
    assert api.requests[0][2]["query_params"] == [("labelSelector", "sweep=lr")]


def test_one_wrong_name_does_not_spare_the_other_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    api = serve_jobs(a="complete", b="complete", kept="complete")
    result = run(monkeypatch, api, "delete", "a", "typo", "b")
    assert result.exit_code == 1 and "no DeepSeekJob typo" in result.stderr
    assert list_targets(api, "DELETE") == ["a", "b"]


@pytest.mark.parametrize("command", ["stop", "delete", "resume", "wait"])
def test_missing_selection_never_means_all_jobs(monkeypatch: pytest.MonkeyPatch, command: str) -> None:
    api = serve_jobs(a="running")
    assert isinstance(run(monkeypatch, api, command, "-l", "").exception, ClientError) and not api.requests


def test_list_shows_the_named_jobs(monkeypatch: pytest.MonkeyPatch) -> None:
    result = run(monkeypatch, serve_jobs(a="running", b="running", c="running"), "list", "a", "c", "typo")
    assert [row.split()[0] for row in result.stdout.splitlines()[1:]] == ["a", "c"]
    assert "typo was not found" in str(result.exception)
