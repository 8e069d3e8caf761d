"""Tests the self-test's job, and that its report fails when the cluster misbehaves."""

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

import pytest
from typer.testing import CliRunner

from ciuic_api.names import LABEL_SLOT
from ciuic_api.spec.job_class import JobClass
from ciuic_cli.selftest.job import Json, build_job
from deepseekjob.cluster import kube
from deepseekjob.errors import ClientError
from deepseekjob.manifests.validation import validate_job
from tests.support.cli_apps import app
from tests.support.fakes.sample_cluster import make_lease


class FakeCluster:
    """Runs a job that recovers immediately. `changes` overrides fields of its status."""

    namespace = "team"
    options = ""

    is_local = False

    def __init__(self, changes: Json, gpus: Sequence[int] = (1, 1)) -> None:
        self.changes = changes
        self.gpus = gpus
        self.jobs: dict[str, Json] = {}
        self.attempt = 1
        self.state = "Running"
        self.failure: Json = {}
        self.network: Json = {"rdma": {"mode": "HostNetwork"}}

    def find_class(self, _requested: str | None) -> JobClass:
        return JobClass()

    def list_objects(self, _path: str) -> list[Json]:
        return [{"status": {"allocatable": {"nvidia.com/gpu": str(count)}}} for count in self.gpus]

    def get_object_and_time(self, _path: str) -> tuple[Json, datetime]:
        return make_lease(datetime.now(UTC)), datetime.now(UTC)

    def apply(self, job: Json) -> None:
        self.jobs[job["metadata"]["name"]] = job

    def delete_job(self, name: str) -> None:
        del self.jobs[name]

    def suspend(self, _job: Json, suspended: bool) -> None:
        self.state = "Suspended" if suspended else "Running"
        self.attempt += not suspended

    def get_job(self, name: str) -> Json:
        checkpoint = {"step": 20, "attempt": self.attempt, "tier": "Store", "at": ""}
        status = {
            "state": self.state,
            "attempt": self.attempt,
            "ranksStarted": True,
            "preflight": {"benchmark": {"allReduceMegabitsPerSecond": 900}},
            "transport": "RDMA",
            "progress": {"step": 20, "loss": "5.0"},
            "checkpoints": {"lastCheckpoint": checkpoint, "restored": checkpoint},
            "failureHistory": [self.failure | {"cause": "", "at": ""}] if self.failure else [],
        }
        spec = self.jobs[name]["spec"] | {"network": self.network}
        return {"metadata": {"name": name, "namespace": "team"}, "spec": spec, "status": status | self.changes}

    def list_pods(self, job: Json) -> list[Json]:
        return [
            {
                "metadata": {"name": slot, "uid": slot, "labels": {LABEL_SLOT: slot}},
                "spec": {"nodeName": slot},
                "status": {"phase": "Running"},
            }
            for slot in "01"[: job["spec"]["nodes"]]
        ]

    def execute(self, pod: str, command: Sequence[str], _seconds: float) -> tuple[int, str]:
        self.attempt += 1
        self.failure = {"reason": "Hang" if "SIGSTOP" in command else "RankKilled", "rank": int(pod)}
        return 0, ""


@pytest.mark.parametrize(
    ("changes", "failed"),
    [
        ({}, []),
        ({"reason": "InvalidSpec"}, ["preflight"]),
        ({"ranksStarted": False}, ["preflight"]),
        (
            {"restarts": {"total": 1}, "failureHistory": [{"reason": "RankFailed", "cause": "", "at": ""}]},
            ["preflight"],
        ),
        ({"preflight": {}}, ["bandwidth"]),
        ({"progress": {"step": 20, "loss": "nan"}}, ["train"]),
        ({"transport": "Socket"}, ["transport"]),
        ({"checkpoints": {"lastCheckpoint": {"step": 20, "attempt": 1, "tier": "Store", "at": ""}}}, ["kill"]),
        ({"failureHistory": [{"reason": "RankKilled", "rank": 1, "cause": ""}]}, ["hang"]),
        ({"state": "Running"}, ["resume"]),
    ],
)
def test_report_names_failed_checks_and_job_is_deleted(
    monkeypatch: pytest.MonkeyPatch, changes: Json, failed: list[str]
) -> None:
    cluster = FakeCluster(changes)
    monkeypatch.setattr(kube, "connect", lambda *_: cluster)
    result = CliRunner().invoke(app, ["selftest", "--timeout", "1", "--checkpoint-path", "s3://bucket"])
    assert [line.split()[0] for line in result.stdout.splitlines() if " FAIL " in line] == failed
    assert (result.exit_code, cluster.jobs) == (len(failed), {})


@pytest.mark.parametrize(
    ("megabits", "is_direct", "warned", "expected"),
    [
        (360_000, True, [], "90% of the 400 Gbit/s"),
        (40_000, True, ["bandwidth"], "10% of the 400 Gbit/s"),
        (360_000, False, ["transport"], "without GPUDirect"),
        (360_000, None, [], "does not show whether"),
    ],
)
def test_slow_network_and_missing_gpu_direct_are_warnings(
    monkeypatch: pytest.MonkeyPatch, megabits: int, is_direct: bool | None, warned: list[str], expected: str
) -> None:
    benchmark = {"allReduceMegabitsPerSecond": megabits, "portMegabitsPerSecond": 400_000}
    cluster = FakeCluster({"preflight": {"benchmark": benchmark}, "gpuDirectRdma": is_direct})
    monkeypatch.setattr(kube, "connect", lambda *_: cluster)
    result = CliRunner().invoke(app, ["selftest", "--timeout", "1", "--checkpoint-path", "s3://bucket"])
    assert [line.split()[0] for line in result.stdout.splitlines() if " WARN " in line] == warned
    assert result.exit_code == 0 and expected in " ".join(result.stdout.split())


@pytest.mark.parametrize(
    ("gpus", "options", "skipped"),
    [
        ([1], [], 2),
        ([0, 1], [], 2),
        ([2], [], 0),
        ([], [], 0),
        ([1], ["--nodes=2"], 0),
        ([1], ["--accelerator=cpu"], 0),
    ],
)
def test_cluster_with_one_gpu_is_tested_with_one_pod(
    monkeypatch: pytest.MonkeyPatch, gpus: list[int], options: list[str], skipped: int
) -> None:
    monkeypatch.setattr(kube, "connect", lambda *_: FakeCluster({}, gpus))
    result = CliRunner().invoke(app, ["selftest", "--timeout", "1", "--checkpoint-path", "s3://bucket", *options])
    assert f"0 failed, {skipped} skipped" in result.stdout


def test_job_inherits_the_store_but_not_the_run_or_a_script_image() -> None:
    source: dict[str, Any] = {
        "command": ["train"],
        "ranksPerNode": 8,
        "checkpoint": {"path": "s3://bucket/x", "run": "production", "directory": "/out"},
        "podTemplate": {"spec": {"containers": [{"name": "trainer", "image": "script"}]}},
    }
    job = build_job("selftest", {"spec": source}, {"nodes": 2, "ranksPerNode": None}, 60)
    assert validate_job(job, "") == []
    assert job["spec"]["checkpoint"].keys() == {"path", "s3"} and job["spec"]["ranksPerNode"] == 8
    assert job["spec"]["podTemplate"]["spec"]["containers"] == [{"name": "trainer"}]


def test_missing_store_is_explained() -> None:
    with pytest.raises(ClientError, match="--checkpoint-path"):
        build_job("selftest", {}, {"checkpoint": {"path": None}}, 60)


def test_gpus_on_sockets_are_a_warning_without_rdma(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = FakeCluster({"transport": "Socket"})
    cluster.network = {}
    monkeypatch.setattr(kube, "connect", lambda *_: cluster)
    result = CliRunner().invoke(app, ["selftest", "--timeout", "1", "--checkpoint-path", "s3://bucket"])
    assert [line.split()[0] for line in result.stdout.splitlines() if " WARN " in line] == ["transport"]
    assert result.exit_code == 0 and "doctor" in result.stdout
