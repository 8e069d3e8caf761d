"""What `deepseekjob run` makes of a job file."""

import json
import sys
from pathlib import Path
from typing import Any

import pytest

from ciuic_api import API_VERSION, KIND
from ciuic_api.names import LOCAL_OPTION, localize_commands
from ciuic_api.reasons import Reason, suggest_command
from ciuic_cli.local import manifest
from ciuic_cli.local.alerts import read_senders
from deepseekjob import ClientError, Task
from deepseekjob.manifests import rules
from deepseekjob.manifests.validation import parse_spec

Json = dict[str, Any]
SCRIPT = {"command": ["python", "train.py"]}
SECRET = {"env": [{"name": "KEY", "valueFrom": {"secretKeyRef": {"name": "keys", "key": "key"}}}]}
MOUNT = {"name": "trainer", "volumeMounts": [{"name": "data", "mountPath": "/data"}]}


@pytest.fixture(autouse=True)
def hints(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    collected: list[str] = []
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(manifest, "report_hint", collected.append)
    monkeypatch.setattr(manifest, "list_visible_gpus", lambda environ: ["GPU"])
    Path("jobs").mkdir()
    return collected


def build(spec: Json, **options: Any) -> manifest.LocalJob:
    job = {"apiVersion": API_VERSION, "kind": KIND, "metadata": {"name": "job"}, "spec": {"nodes": 1} | spec}
    Path("jobs/job.yaml").write_text(json.dumps(job))
    return manifest.build_local_job(Task(file="jobs/job.yaml", **options), Path("runs").absolute())


@pytest.mark.parametrize(
    ("spec", "remedy"),
    [
        ({"nodes": 2}, "in a cluster"),
        ({"ranksPerNode": 8}, "--gpus 1"),
        (SECRET, "--secret KEY"),
        ({"podTemplate": {"spec": {"containers": [MOUNT], "volumes": [{"name": "data"}]}}}, "paths on this machine"),
        ({"checkpoint": {"path": "pvc://claim/runs"}}, "--store DIRECTORY"),
        ({"checkpoint": {"pattern": "*.pt"}}, "set that too"),
        ({"wachdog": {}}, "did you mean watchdog"),
    ],
)
def test_job_that_cannot_run_here_is_refused_with_a_remedy(spec: Json, remedy: str) -> None:
    with pytest.raises(ClientError, match=remedy):
        build(SCRIPT | spec)


def test_path_of_the_restored_checkpoint_needs_a_pattern(hints: list[str]) -> None:
    checkpoint = {"directory": "/out", "resumeArgs": ["--resume", "$(CIUIC_RESUME_FROM)"]}
    build(SCRIPT | {"checkpoint": checkpoint | {"pattern": "*.pt"}})
    assert "stays empty" not in str(hints)
    build(SCRIPT | {"checkpoint": checkpoint})
    assert "stays empty" in str(hints)


def test_only_a_job_file_needs_the_cel_library(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "cel_expr_python", None)
    manifest.build_local_job(Task(command=["python", "train.py"]), Path("runs").absolute())
    with pytest.raises(ClientError, match="pip install cel-expr-python"):
        build(SCRIPT)
    with pytest.raises(ClientError, match=r"pip install 'deepseekjob\[trainer\]'"):
        build({"training": {"steps": 1}})


@pytest.mark.parametrize("text", ["", "/", "//", "/a", "./a", "a/", "a", "a/*", "RANK", "s3://A", "https://a"])
def test_options_that_are_accepted_break_no_rule_of_the_api(text: str) -> None:
    choices: list[Json] = [
        {"checkpoint_directory": text},
        {"checkpoint_directory": "out", "checkpoint_pattern": text},
        {"checkpoint_pattern": text},
        {"checkpoint_exclude": [text]},
        {"env": {text: "1"}},
        {"store": f"s3://{text}"},
        {"store": "s3://bucket", "store_endpoint": text},
    ]
    for options in choices:
        try:
            job = manifest.build_local_job(Task(command=["python", "train.py"], **options), Path("runs").absolute())
        except ClientError:
            continue
        assert rules.find_rule_errors(parse_spec(job.body)) == [], options


def test_pod_fields_are_listed_once(hints: list[str]) -> None:
    build(SCRIPT | {"image": "mine", "resources": {"limits": {"memory": "1Gi"}}})
    assert hints == ["Not applied, because they only concern a cluster: image, resources."]


def test_secret_reaches_the_ranks_but_not_the_state() -> None:
    job = build(SCRIPT | SECRET, secrets={"KEY": "a long password"})
    assert job.environ["KEY"] == "a long password" and "password" not in json.dumps(job.body)


def test_paths_are_relative_to_the_file_and_the_store_to_the_shell(tmp_path: Path) -> None:
    Path("jobs/chat.jsonl").touch()
    Path("jobs/base").mkdir()
    training: Json = {"model": {"pretrained": "base"}, "data": {"path": "chat.jsonl"}, "export": {"path": "out"}}
    training |= {"epochs": 1, "sequenceLength": 64}
    spec = build({"training": training, "checkpoint": {"path": "s3://bucket"}}, store="store").body["spec"]
    assert spec["training"]["model"]["pretrained"] == f"{tmp_path}/jobs/base"
    assert spec["training"]["data"]["path"] == f"{tmp_path}/jobs/chat.jsonl"
    assert spec["training"]["export"]["path"] == f"{tmp_path}/jobs/out"
    assert spec["checkpoint"]["path"] == f"{tmp_path}/store"


def test_minimal_file_has_the_watchdog_and_may_name_a_pattern(tmp_path: Path) -> None:
    job = build({"training": {"model": {"pretrained": "a/b"}, "data": {"path": "./*.jsonl"}}}).body
    assert job["spec"]["training"]["data"]["path"] == f"{tmp_path}/jobs/*.jsonl"
    assert job["metadata"]["labels"] == {"ciuic.io/watchdog": "true"}


def test_saves_of_a_command_are_not_copied_to_the_same_disk(hints: list[str]) -> None:
    job = build(SCRIPT | {"checkpoint": {"path": "s3://bucket"}}, store="store")
    assert job.body["spec"]["checkpoint"] == {} and "store is not used" in hints[0]


def test_receiver_with_only_a_secret_name_is_refused() -> None:
    Path("values.yaml").write_text("alerts: {receivers: [{name: me, type: wecom, secretName: mine}]}")
    with pytest.raises(ClientError, match="Add `url`"):
        read_senders(Path("values.yaml"))


def test_no_reason_advises_kubectl() -> None:
    for reason in Reason:
        remedy = reason.entry.remedy
        texts = [localize_commands(text) for text in (remedy.en, remedy.zh)] if remedy else []
        texts.append(suggest_command(reason, "local", "job", options=LOCAL_OPTION) or "")
        assert not any("kubectl" in text or "-n local" in text for text in texts), reason
