"""What `run -f` removes and keeps on a real API server, after kubectl or another client has written the job."""

import json
from pathlib import Path
from typing import Any

import pytest

from ciuic_api import API_VERSION, KIND
from deepseekjob import Client, Task
from deepseekjob.cluster import kube
from deepseekjob.errors import ClientError
from deepseekjob.project import launch
from tests.support.processes.live_job import LiveJob

Json = dict[str, Any]
STORE = {"path": "s3://bucket/runs"}
VARIABLES = [{"name": "A", "value": "1"}, {"name": "B", "value": "2"}]


class JobFile:
    def __init__(self, job: LiveJob, directory: Path) -> None:
        self.job = job
        self.path = directory / "job.yaml"
        self.cluster = kube.connect(job.api.kubeconfig, None, job.namespace)

    def write(self, labels: Json | None = None, *companions: Json, **spec: Any) -> str:
        metadata = {"name": "tiny", "labels": labels} if labels else {"name": "tiny"}
        spec = {"accelerator": "cpu", "command": ["python", "x.py"], "checkpoint": STORE} | spec
        body = {"apiVersion": API_VERSION, "kind": KIND, "metadata": metadata, "spec": spec}
        self.path.write_text("\n---\n".join(map(json.dumps, (*companions, body))))
        return f"--filename={self.path}"

    def run(self, **options: Any) -> Json:
        client = Client(self.job.namespace, kubeconfig=self.job.api.kubeconfig)
        client.run(Task(file=self.path, directory=self.path.parent, **options))
        return self.read()

    def read(self, kind: str = "dsj") -> Json:
        return dict(self.job.api.get(kind, "tiny", "-n", self.job.namespace))


@pytest.fixture
def file(job: LiveJob, tmp_path: Path) -> JobFile:
    return JobFile(job, tmp_path)


@pytest.mark.parametrize("command", ["apply", "apply --server-side", "create"])
def test_settings_of_an_earlier_file_are_removed(job: LiveJob, file: JobFile, command: str) -> None:
    settings = {"args": ["--max_steps", "10"], "runPolicy": {"activeDeadlineSeconds": 600}, "env": VARIABLES}
    job.kubectl(*command.split(), file.write({"old": "1"}, image="trainer:1", **settings))
    job.kubectl("label", "dsj/tiny", "cost-center=7")
    file.cluster.suspend(file.read(), True)
    file.cluster.set_run(file.read(), "chosen")

    file.write(image="trainer:2", env=VARIABLES[:1])
    applied = file.run()
    spec = applied["spec"]
    assert (spec["image"], spec["env"], applied["metadata"]["labels"]) == (
        "trainer:2",
        VARIABLES[:1],
        {"cost-center": "7"},
    )
    assert "args" not in spec and "activeDeadlineSeconds" not in spec["runPolicy"]
    assert (spec["runPolicy"]["suspend"], spec["checkpoint"]["run"]) == (True, "chosen")


def test_both_commands_can_take_turns(job: LiveJob, file: JobFile) -> None:
    job.kubectl("apply", file.write(args=["first"]))
    created = file.read()
    applied = file.run()
    assert (applied["spec"], applied["metadata"]["generation"]) == (created["spec"], 1), "the job would restart"
    file.write(env=VARIABLES)
    assert "args" not in file.run()["spec"]
    job.kubectl("apply", file.write(args=["second"]))
    assert "env" not in file.read()["spec"]
    file.write()
    assert "args" not in file.run()["spec"]


def test_exported_job_can_be_edited(job: LiveJob, file: JobFile) -> None:
    job.kubectl("apply", file.write(args=["first"]))
    exported = json.loads(job.kubectl("get", "dsj/tiny", "-o", "json"))
    del exported["spec"]["args"]
    file.path.write_text(json.dumps(exported))
    assert "args" not in file.run()["spec"]


def test_edit_of_another_client_is_kept_until_it_is_forced(job: LiveJob, file: JobFile) -> None:
    file.write(image="trainer:1")
    file.run()
    job.kubectl("patch", "dsj/tiny", "--type=merge", "-p", '{"spec": {"image": "hotfix:1", "args": ["--debug"]}}')
    label = {"apiVersion": API_VERSION, "kind": KIND, "metadata": {"name": "tiny", "labels": {"audit": "yes"}}}
    job.api.kubectl("apply", "--server-side", "-n", job.namespace, "-f", "-", stdin=label)
    with pytest.raises(ClientError, match=r"spec\.image was last set by kubectl-patch; use --force-conflicts"):
        file.run()
    forced = file.run(force_conflicts=True)
    assert (forced["spec"]["image"], forced["spec"]["args"]) == ("trainer:1", ["--debug"])
    assert forced["metadata"]["labels"] == {"audit": "yes"}


def test_keys_are_removed_only_from_companions_that_came_from_a_file(job: LiveJob, file: JobFile) -> None:
    config_map = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "tiny"}}
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "tiny"}, "stringData": {"new": "1"}}
    job.kubectl("apply", file.write(None, config_map | {"data": {"a": "1", "b": "2"}}))
    job.kubectl("create", "secret", "generic", "tiny", "--from-literal=key=1")
    file.write(None, config_map | {"data": {"a": "3"}}, secret)
    file.run()
    assert file.read("configmap")["data"] == {"a": "3"}
    assert file.read("secret")["data"].keys() == {"key", "new"}


def test_run_that_resume_has_chosen_is_kept(file: JobFile, monkeypatch: pytest.MonkeyPatch) -> None:
    def plan_continuation(_cluster: kube.Cluster, _name: str, job: Json, _job_class: object) -> object:
        job["spec"]["checkpoint"]["run"] = "copied"
        return object()

    monkeypatch.setattr(launch, "plan_continuation", plan_continuation)
    monkeypatch.setattr(launch, "copy_checkpoint", lambda *_: None)
    file.write()
    file.run(resume="earlier")
    assert file.run()["spec"]["checkpoint"]["run"] == "copied"
