"""Tests of `run` against a fake API server and a directory as the store."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import yaml

from ciuic_api.names import MAX_JOB_NAME
from ciuic_api.pod_log import LogLine
from ciuic_api.status.job import Failure
from ciuic_cli.views.progress import ProgressReporter
from deepseekjob.cluster.job_summary import summarize_job
from deepseekjob.errors import ClientError
from deepseekjob.project.manifest import generate_name
from tests.support.kube_objects import job_class
from tests.support.projects import write_files
from tests.unit.cli.fake_api import TINY, responses
from tests.unit.cli.projects import CREATE, LIST_CLASSES, STORE, Project
from tests.unit.cli.projects import project as project
from tests.unit.cli.recordings import load_recording


def test_job_is_created_with_its_snapshot(project: Project) -> None:
    result = project.run("--detach --nodes 2 --gpus 8 torchrun train.py --nodes 5 -e x")
    ((_, job),) = project.list_writes()
    name = job["metadata"]["name"]
    spec = job["spec"]
    assert result.stdout == f"{name}\n" and name.startswith("my-project-") and ".env" in result.stderr
    assert job["metadata"]["labels"] == {"ciuic.io/watchdog": "true"}
    assert (spec["nodes"], spec["ranksPerNode"]) == (2, 8)
    assert spec["command"] == ["torchrun", "train.py", "--nodes", "5", "-e", "x"]
    assert spec["code"]["requirements"] == "requirements.txt"
    assert (project.bucket / f"runs/x/{name}/code/{spec['code']['digest'].removeprefix('sha256:')}.tar.gz").exists()


@pytest.mark.parametrize("error", [ClientError("the bucket is full"), KeyboardInterrupt()])
def test_failed_upload_leaves_no_job(project: Project, error: BaseException) -> None:
    project.monkeypatch.setattr(project.store, "upload", Mock(side_effect=error))
    assert project.run("--name tiny -- python train.py").exit_code != 0
    assert [method for method, _ in project.list_writes()] == ["POST", "DELETE"]


def test_existing_job_is_left_alone(project: Project) -> None:
    project.api.responses[CREATE] = (409, {})
    assert "already exists" in str(project.run("--name tiny -- python train.py").exception)
    assert [method for method, _ in project.list_writes()] == ["POST"] and not project.store.list("")


@pytest.mark.parametrize(
    ("ending", "exit_code", "text"),
    [("complete", 0, "kubectl deepseek download tiny -n x"), ("crash-loop", 1, "cause"), (None, 130, "continues")],
)
def test_exit_code_is_the_result(project: Project, ending: str | None, exit_code: int, text: str) -> None:
    outcome = summarize_job(load_recording(ending)["job"], []) if ending else KeyboardInterrupt
    project.monkeypatch.setattr("deepseekjob.Job.logs", Mock(return_value=[]))
    project.monkeypatch.setattr("deepseekjob.Job.status", Mock(side_effect=[outcome]))
    result = project.run("--name tiny -- python train.py")
    assert (result.exit_code, result.stdout) == (exit_code, "") and text in result.stderr
    assert [method for method, _ in project.list_writes()] == ["POST"]


@pytest.mark.parametrize(
    ("offered", "options", "expected"),
    [
        (None, "", ("nvidia", 1)),
        ("cpu", "", ("cpu", 1)),
        ("cpu", "--gpus 2", ("nvidia", 2)),
        ("huawei.com/Ascend910", "--gpus 8", ("ascend", 8)),
        ("nvidia.com/gpu", "--gpus 0", ("cpu", 1)),
    ],
)
def test_hardware_follows_the_cluster(project: Project, offered: str | None, options: str, expected: object) -> None:
    if offered:
        project.api.responses["GET /api/v1/nodes"] = (200, {"items": [{"status": {"allocatable": {offered: "8"}}}]})
    spec = project.plan(f"{options} -- python train.py")["spec"]
    assert (spec["accelerator"], spec["ranksPerNode"]) == expected


def test_cluster_whose_gpus_come_from_dra_does_not_train_on_cpus(project: Project) -> None:
    published = {"spec": {"driver": "gpu.nvidia.com", "nodeName": "gpu-01", "devices": [{"name": "gpu-0"}]}}
    project.api.responses["GET /api/v1/nodes"] = (200, {"items": [{"metadata": {"name": "gpu-01"}}]})
    project.api.responses["GET /apis/resource.k8s.io/v1/resourceslices"] = (200, {"items": [published]})
    assert project.plan("-- python train.py")["spec"]["accelerator"] == "nvidia"


def test_printed_job_can_be_started_from_and_overridden(project: Project, tmp_path: Path) -> None:
    options = "--nodes 2 --gpus 4 -e A=1 -e B=2 --memory 8Gi --queue team --checkpoint-directory ./out"
    first = project.plan(f"{options} -- torchrun train.py")
    assert first["spec"]["checkpoint"]["directory"] == "/workspace/out"
    (tmp_path / "job.yaml").write_text(yaml.safe_dump(first))
    again = project.plan("-f ../job.yaml")
    assert again["spec"] == first["spec"] and again["metadata"]["labels"]["kueue.x-k8s.io/queue-name"] == "team"
    (project.root / "train.py").write_text("edited")
    spec = project.plan("-f ../job.yaml -e 'B=$(A)' --store s3://other --no-requirements -- python train.py")["spec"]
    assert spec["env"] == [{"name": "A", "value": "1"}, {"name": "B", "value": "$$(A)"}]
    assert spec["checkpoint"] == {"path": "s3://other", "directory": "/workspace/out"}
    assert list(spec["code"]) == ["digest"] and spec["code"]["digest"] != first["spec"]["code"]["digest"]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("-o yaml -- x", "add --dry-run"),
        ("--dry-run job.yaml", "write -f job.yaml"),
        ("--requirements ../other.txt -- x", "not among the uploaded files"),
        ("--gpus 2 --accelerator cpu -- x", "contradicts"),
        ("--store /data -- x", "s3://BUCKET/PREFIX"),
        ("--time 90 -- x", "such as 90m"),
        ("--time 1:30 -- x", "H:MM:SS"),
        ("--label sweep -- x", "KEY=VALUE"),
        ("--label 'a=b c' -- x", "not a valid label"),
        ("--resume out/last.pt -- x", "takes the name of a job"),
        ("--resume-args=--load -- 'python train.py; true'", '"$@"'),
    ],
)
def test_mistake_creates_nothing(project: Project, arguments: str, message: str) -> None:
    assert message in str(project.run(arguments).exception) and not project.list_writes()


def test_class_is_used_but_not_copied_into_the_job(project: Project) -> None:
    npu = job_class("npu", namespaces=["x"], accelerator="ascend", checkpoint={"path": "pvc://fast"})
    project.api.responses[LIST_CLASSES] = (200, {"items": [npu]})
    spec = project.plan("--class npu --gpus 8 -- python train.py")["spec"]
    assert spec["className"] == "npu" and not {"accelerator", "checkpoint"} & set(spec)
    assert "1 pod with 8 GPUs, class npu" in project.run("--dry-run --class npu --gpus 8 -- python train.py").stderr
    assert "use one of npu" in str(project.run("--class gpu -- python train.py").exception)


def test_missing_store_and_ignored_script_are_explained(project: Project) -> None:
    write_files(project.root, {".gitignore": "local.yaml", "local.yaml": ""})
    assert "add the line !local.yaml" in project.run("--dry-run -- python train.py --config=./local.yaml").stderr
    del project.api.responses[LIST_CLASSES]
    assert "add --store" in str(project.run("-- python train.py").exception)


def test_checkpoint_of_a_local_test_is_pointed_out(project: Project) -> None:
    arguments = "--dry-run --checkpoint-directory out -- python train.py"
    write_files(project.root, {"out/.gitkeep": "", "out/tool.py": "pass"})
    assert "already has" not in project.run(arguments).stderr
    write_files(project.root, {"out/last.pt": "weights"})
    assert "already has out/last.pt" in project.run(arguments).stderr


@pytest.mark.parametrize("directory", ["实验", "2024_runs", "a" * 42 + "_" + "b" * 50, "--", ""])
def test_any_directory_gives_a_valid_name(directory: str) -> None:
    name = generate_name(directory, "0a1b2c")
    assert re.fullmatch("[a-z][a-z0-9-]*[a-z0-9]", name) and len(name) <= MAX_JOB_NAME


def test_each_wait_is_described_once() -> None:
    job = summarize_job(load_recording("starting")["job"], [])
    reporter = ProgressReporter("stop it")
    messages = ["Waiting for 2 pods.", "Waiting for 1 pods.", "Downloading the code.", "Installing requirements.txt."]
    texts = [reporter.describe_changes(job.model_copy(update={"message": text, "problem": None})) for text in messages]
    assert [text and text.partition(": ")[2] for text in texts] == [messages[0], None, *messages[2:]]


def test_cause_of_each_restart_is_described_once() -> None:
    job = summarize_job(load_recording("starting")["job"], [])
    reporter = ProgressReporter("stop it")
    reporter.describe_changes(job)
    for attempt in (1, 2):
        failure = Failure(reason="PodDeleted", cause="The pod was deleted.", at="2026-01-01T00:00:00Z", attempt=attempt)
        job = job.model_copy(update={"failure_history": (failure,), "state": "Restarting", "reason": failure.reason})
        hint = "\nThe job restarts by itself. To stop it:  stop it" if attempt == 1 else ""
        assert reporter.describe_changes(job) == f"Attempt {attempt} ended: The pod was deleted.{hint}"
        job = job.model_copy(update={"reason": "BackOff", "problem": failure, "message": f"Restart {attempt} of 6."})
        assert reporter.describe_changes(job) == f"Restarting: Restart {attempt} of 6."
        assert reporter.describe_changes(job) is None


def test_cpu_is_also_the_limit_only_if_a_quota_lacks_one(project: Project) -> None:
    def plan_limits() -> Any:
        return project.plan("--cpu 100m -- true")["spec"].get("resources", {}).get("limits")

    answers = project.api.responses
    namespace = "GET /api/v1/namespaces/x"
    answers[f"{namespace}/resourcequotas"] = (403, {})
    assert plan_limits() is None
    answers[f"{namespace}/resourcequotas"] = (200, {"items": [{"spec": {"hard": {"limits.cpu": "4"}}}]})
    assert plan_limits() == {"cpu": "100m"}
    rule = {"type": "Container", "default": {"cpu": "2"}}
    answers[f"{namespace}/limitranges"] = (200, {"items": [{"spec": {"limits": [rule]}}]})
    assert plan_limits() is None
    del answers[f"{namespace}/limitranges"]
    answers[LIST_CLASSES] = (200, {"items": [job_class("x", checkpoint=STORE, resources={"limits": {"cpu": "2"}})]})
    assert plan_limits() is None


@pytest.mark.parametrize("option", ["--secret HF_TOKEN", "--secret HF_TOKEN=hf_made_up", "-e HF_TOKEN"])
def test_token_is_never_shown(project: Project, option: str, tmp_path: Path) -> None:
    project.monkeypatch.setenv("HF_TOKEN", "hf_made_up")
    result = project.run(f"--dry-run -o yaml {option} -e EOS_TOKEN=end-of-text -l a=1,b=2 -- python train.py")
    job = yaml.safe_load(result.stdout)
    assert "hf_made_up" not in result.output and ("--secret HF_TOKEN" in result.stderr) == option.startswith("-e")
    assert [list(entry) for entry in job["spec"]["env"]] == [["name", "valueFrom"], ["name", "value"]]
    assert job["metadata"]["labels"] == {"ciuic.io/watchdog": "true", "a": "1", "b": "2"}
    (tmp_path / "job.yaml").write_text(result.stdout)
    assert "add --secret HF_TOKEN" in str(project.run("-f ../job.yaml").exception)


def test_secret_exists_before_its_job_and_not_without_it(project: Project) -> None:
    project.monkeypatch.setattr("secrets.token_hex", lambda size: "00" * size)
    path = "/api/v1/namespaces/x/secrets/tiny-run-secret-00000000"
    project.api.responses |= {f"PATCH {path}": (201, {}), f"DELETE {path}": (200, {}), CREATE: (409, {})}
    result = project.run("--name tiny --secret PIN=123 -- python train.py")
    writes = [method for method, target, _ in project.api.requests if method != "GET" and "/namespaces/" in target]
    assert writes == ["PATCH", "POST", "DELETE"] and "PIN has fewer than 6 characters" in result.stderr


@pytest.mark.parametrize("argument", ["hf_MadeUp", "sk-MadeUp=="])
def test_value_in_place_of_a_name_is_not_repeated(project: Project, argument: str) -> None:
    message = str(project.run(f"--secret {argument} -- python train.py").exception)
    assert "not shown" in message and "MadeUp" not in message


@pytest.mark.parametrize(
    "command", ["--resume-args '$(CIUIC_RESUME_FROM)' -- python train.py", "-- python train.py '$(CIUIC_RESUME_FROM)'"]
)
def test_path_of_the_restored_checkpoint_needs_no_pattern(project: Project, command: str) -> None:
    directory = "--checkpoint-directory out"
    pattern = "--checkpoint-pattern 'step-*'"
    result = project.run(f"--dry-run {command}")
    assert result.exit_code == 0 and "--checkpoint-pattern" not in result.stderr
    assert project.plan(f"{directory} {pattern} {command}")["spec"]["checkpoint"]["pattern"] == "step-*"
    assert "add --checkpoint-directory" in str(project.run(f"--dry-run {pattern} {command}").exception)


def write_job_file(project: Project) -> None:
    spec = {"nodes": 1, "command": ["train"], "image": "mine"}
    job = {"apiVersion": "ciuic.io/v1alpha1", "kind": "DeepSeekJob", "metadata": {"name": "tiny"}, "spec": spec}
    write_files(project.root, {"job.yaml": yaml.safe_dump(job)})
    project.api.responses[f"PATCH {TINY}"] = (200, {})


def test_job_without_the_watchdog_is_said_to_restart_after_a_crash(project: Project) -> None:
    write_job_file(project)
    del project.api.responses[f"GET {TINY}"]
    assert "restarts after a crash, but not after a hang" in project.run("-d -f job.yaml").stderr


@pytest.mark.parametrize(("state", "attempt"), [("Failed", 2), ("Restarting", 3), ("Running", 3)])
def test_corrected_job_does_not_replay_its_old_errors(project: Project, state: str, attempt: int) -> None:
    write_job_file(project)
    failure = {"reason": "RankFailed", "cause": "old error", "at": "2026-01-01T00:00:00Z", "attempt": 2}
    project.api.responses |= responses(
        "running", state=state, attempt=attempt, reason="RankFailed", message="old error", failureHistory=[failure]
    )

    def read_logs(job: Any, *, follow: bool, on_poll: Any) -> Iterator[LogLine]:
        on_poll(job.status().model_copy(update={"retry_pending": state == "Failed"}))
        for number, text in enumerate(["old error", "old error", "step 1"], 1):
            yield LogLine(0.0, number, 0, 0, text)
        project.api.responses |= responses("complete")

    project.monkeypatch.setattr("deepseekjob.Job.logs", read_logs)
    result = project.run("-f job.yaml")
    assert result.exit_code == 0, result.exception
    assert "step 1" in result.stdout and "old error" not in result.stdout + result.stderr
