"""Tests the `checkpoints` subcommands with a store in a directory.

Only those that read whole checkpoints create a pod.
"""

import json
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import yaml

from ciuic.protocol.records import CheckpointId
from ciuic_api.names import ANNOTATION_AGENT_IMAGE, ANNOTATION_TRAINER_IMAGE
from ciuic_api.wire.agent_config import StoreConfig
from ciuic_store.backends.base import StoreFullError
from ciuic_store.backends.directory import DirectoryStore
from ciuic_store.repository import CheckpointRepository
from deepseekjob.cluster.kube import Cluster
from deepseekjob.cluster.liveness import LEASE_PATH
from deepseekjob.cluster.location import RunLocation
from deepseekjob.cluster.store_pod_spec import build_pod
from tests.support import ROOT
from tests.support.processes.agents import attempt_link
from tests.support.processes.runs import FIRST, apply_retention, owner, save
from tests.support.projects import write_files
from tests.unit.cli.fake_api import JOBS, PODS, TINY, FakeApi, run

TRAINER = {
    "name": "trainer",
    "resources": {"limits": {"nvidia.com/gpu": 8, "memory": "1Ti"}},
    "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    "securityContext": {"privileged": True, "runAsUser": 7},
}
VOLUME = {"name": "data", "persistentVolumeClaim": {"claimName": "shared"}}
JOB: dict[str, Any] = {
    "metadata": {"namespace": "x", "name": "tiny", "uid": "u"},
    "spec": {
        "image": "tenant:1",
        "checkpoint": {"path": "pvc://shared/runs/", "keep": {"last": 2}},
        "podTemplate": {"spec": {"serviceAccountName": "training", "containers": [TRAINER], "volumes": [VOLUME]}},
    },
    "status": {"attempt": 1},
}
DELETED = ("tiny", "--store=pvc://shared/runs")
POLICY = ("--keep-last=2", "--keep-every-steps=0")
Checkpoints = Callable[..., Any]


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "runs/x/tiny"


@pytest.fixture
def repository(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> CheckpointRepository:
    """Return the run of the job `tiny`, which has the steps 10, 20 and 30."""
    store = DirectoryStore(StoreConfig(bucket="shared", prefix="runs/x/tiny", directory=str(tmp_path)))
    monkeypatch.setattr("deepseekjob.cluster.store._open_directly", lambda *_: store)
    repository = CheckpointRepository(store, "runs/x/tiny", compatibility_key="", job_uid="mine")
    repository.claims.claim(owner(1), "")
    for step in (10, 20, 30):
        save(repository, step, FIRST)
    return repository


@pytest.fixture
def api(monkeypatch: pytest.MonkeyPatch) -> FakeApi:
    """Serve a namespace without jobs, in which every pod succeeds."""
    monkeypatch.setattr(Cluster, "execute", lambda *_: (0, ""))
    container = {"name": "trainer", "state": {"terminated": {"exitCode": 0, "reason": "OOMKilled"}}}
    pod = {"metadata": {"name": "helper"}, "status": {"phase": "Running", "containerStatuses": [container]}}
    images = {ANNOTATION_AGENT_IMAGE: "agent:1", ANNOTATION_TRAINER_IMAGE: "trainer:1"}
    bodies = {f"POST {PODS}": pod, f"GET {PODS}/helper": pod, f"GET {PODS}/helper/log": b"output\n", f"GET {JOBS}": {}}
    bodies |= {f"GET {PODS}": {"items": []}, f"GET {JOBS}/namespaces/x/deepseekjobs": {"items": []}}
    bodies[f"GET {LEASE_PATH}"] = {"metadata": {"annotations": images}}
    return FakeApi({request: (200, body) for request, body in bodies.items()})


@pytest.fixture
def checkpoints(monkeypatch: pytest.MonkeyPatch, api: FakeApi, repository: CheckpointRepository) -> Checkpoints:
    return lambda *arguments: run(monkeypatch, api, "checkpoints", *arguments)


def add_job(api: FakeApi, **status: Any) -> None:
    job = JOB | {"status": JOB["status"] | status}
    api.responses |= {f"GET {TINY}": (200, job), f"GET {JOBS}/namespaces/x/deepseekjobs": (200, {"items": [job]})}


def list_created_pods(api: FakeApi) -> list[dict[str, Any]]:
    return [parts["body"]["spec"] for method, _, parts in api.requests if method == "POST"]


def list_steps(repository: CheckpointRepository) -> list[int]:
    return sorted(checkpoint.step for checkpoint in repository.catalog.list_checkpoints())


def test_list_shows_abandoned_damaged_and_best_checkpoints(
    checkpoints: Checkpoints, repository: CheckpointRepository, path: Path, api: FakeApi
) -> None:
    save(repository, 25, attempt_link(2, 1, CheckpointId(20, 1)))
    (path / "steps/10.a1.mine/rank-00001").unlink()
    manifest = json.loads((path / "manifests/25.a2.mine.json").read_text())
    manifest["shards"][0]["best"] = {"step": 20, "attempt": 1}
    (path / "manifests/25.a2.mine.json").write_text(json.dumps(manifest))
    listing = json.loads(checkpoints("list", *DELETED, "-o", "json").stdout)
    states = [(row["checkpoint"], row["state"]) for row in listing["checkpoints"]]
    assert states == [("30.a1", "Abandoned"), ("25.a2", "Available"), ("20.a1", "Available"), ("10.a1", "Damaged")]
    assert yaml.safe_load(checkpoints("list", *DELETED, "-o", "yaml").stdout) == listing
    text = checkpoints("list", *DELETED).stdout
    (best,) = (line for line in text.splitlines() if "lowest evaluation loss" in line)
    assert best.split()[0] == "20.a1" and "Damaged; rank-00001 is missing" in text and "\nStored: 8." in text
    assert not list_created_pods(api)


def test_list_needs_one_more_request_for_each_checkpoint(
    checkpoints: Checkpoints, repository: CheckpointRepository, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = Mock()
    for method in ("get", "list", "has_object"):
        setattr(store, method, Mock(wraps=getattr(repository.store, method)))
        monkeypatch.setattr(repository.store, method, getattr(store, method))

    def count_requests() -> int:
        store.reset_mock()
        assert checkpoints("list", *DELETED).exit_code == 0
        return len(store.mock_calls)

    before = count_requests()
    for step in range(40, 50):
        save(repository, step, FIRST)
    assert count_requests() == before + 10


def test_list_tells_a_lost_chunk_and_a_broken_manifest_from_a_deletion_meanwhile(
    checkpoints: Checkpoints, repository: CheckpointRepository, path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    save(repository, 40, FIRST)
    save(repository, 50, FIRST)
    (path / "manifests/30.a1.mine.json").write_text("")
    for step, content in ((10, "123"), (20, "12")):
        file = path / f"manifests/{step}.a1.mine.json"
        manifest = json.loads(file.read_text())
        manifest["shards"][0]["chunks"] = {f"0/{step}.a1.mine.x": 3}
        write_files(path, {f"chunks/0/{step}.a1.mine.x": content, f"manifests/{file.name}": json.dumps(manifest)})
    get_all = repository.store.get_all

    def delete_and_get_all(keys):
        if any("manifests" in key for key in keys):
            (path / "manifests/40.a1.mine.json").unlink()
        return get_all(keys)

    monkeypatch.setattr(repository.store, "get_all", delete_and_get_all)
    rows = json.loads(checkpoints("list", *DELETED, "-o", "json").stdout)["checkpoints"]
    assert [(row["step"], row["state"]) for row in rows] == [
        (50, "Available"),
        (30, "Damaged"),
        (20, "Damaged"),
        (10, "Available"),
    ]
    assert "manifest cannot be read" in rows[1]["damage"] and "missing or too short" in rows[2]["damage"]


def test_misspelled_job_is_an_error(checkpoints: Checkpoints) -> None:
    assert "name its store with --store" in str(checkpoints("list", "tiny").exception)
    assert "nothing is stored in pvc://shared/runs/x/tin;" in str(checkpoints("list", "tin", DELETED[1]).exception)


def test_pins_are_listed_honored_and_removed(checkpoints: Checkpoints, repository: CheckpointRepository) -> None:
    checkpoints("pin", *DELETED, "--step=10", "--reason=paper")
    checkpoints("pin", *DELETED, "--step=10", "--days=7")
    assert "(paper)" in checkpoints("list", *DELETED).stdout
    assert apply_retention(repository, 1, (FIRST,)) == []
    assert "there are 2 pins" in str(checkpoints("unpin", *DELETED, "--step=10").exception)
    assert "the run has 30.a1" in str(checkpoints("pin", *DELETED, "--step=15").exception)
    checkpoints("unpin", *DELETED, "--step=10", "--all")
    assert apply_retention(repository, 1, (FIRST,)) == [CheckpointId(10, 1)]


def test_full_store_of_a_deleted_job_can_be_pruned(
    checkpoints: Checkpoints, repository: CheckpointRepository, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*arguments: object, **options: object) -> None:
        raise StoreFullError("it is full")

    monkeypatch.setattr(DirectoryStore, "put", refuse)
    assert "set --keep-last" in str(checkpoints("prune", *DELETED, "--delete").exception)
    assert "Would delete 10.a1 (expired" in checkpoints("prune", *DELETED, *POLICY).stdout
    assert list_steps(repository) == [10, 20, 30]
    checkpoints("prune", *DELETED, *POLICY, "--delete")
    assert list_steps(repository) == [20, 30]


@pytest.mark.parametrize("target", [("tiny",), DELETED, ("other", DELETED[1], "--run=x/tiny")])
def test_prune_spares_what_a_job_may_need_however_its_run_is_named(
    checkpoints: Checkpoints, repository: CheckpointRepository, path: Path, api: FakeApi, target: tuple[str, ...]
) -> None:
    add_job(api)
    assert "Would delete 10.a1" in checkpoints("prune", *target).stdout, "the job's policy applies"
    add_job(api, checkpoints={"restored": {"step": 10, "attempt": 1}})
    assert checkpoints("prune", *target, "--delete").exit_code == 0
    add_job(api)
    repository.claims.claim(owner(2), "")
    assert "has started or restarted" in str(checkpoints("prune", *target, "--delete").exception)
    add_job(api, attempt=2)
    (path / "steps/30.a1.mine/rank-00001").unlink()
    assert checkpoints("prune", *target, "--delete").exit_code == 0
    assert list_steps(repository) == [10, 20, 30], "a damaged checkpoint takes no place from an intact one"


def test_model_is_exported_in_the_operators_image(checkpoints: Checkpoints, api: FakeApi, path: Path) -> None:
    shutil.rmtree(path)
    shutil.copytree(ROOT / "tests/golden/checkpoint-v2/run", path)
    add_job(api)
    result = checkpoints("export", "tiny", "pvc://shared/model", "--dtype=fp32")
    assert (result.exit_code, result.stdout) == (0, "output\n")
    spec = list_created_pods(api)[-1]
    (container,) = spec["containers"]
    arguments = ["pvc://shared/runs/x/tiny", "/ciuic-export/model", "--checkpoint=latest", "--dtype=fp32"]
    assert (container["image"], container["command"]) == (
        "trainer:1",
        ["python", "-m", "ciuic_trainer.commands.export", *arguments],
    )
    assert container["resources"]["limits"] == {"memory": str(2**40)} and spec["serviceAccountName"] == "training"
    (claim,) = (volume["name"] for volume in spec["volumes"] if "persistentVolumeClaim" in volume)
    paths = {mount["mountPath"] for mount in container["volumeMounts"] if mount["name"] == claim}
    assert paths == {"/data", "/ciuic-export", "/ciuic/checkpoints"}
    assert container["securityContext"]["runAsUser"] == 7 and "privileged" not in container["securityContext"]

    api.responses[f"GET {LEASE_PATH}"] = (200, {"metadata": {"annotations": {ANNOTATION_AGENT_IMAGE: "agent:1"}}})
    result = checkpoints("export", "tiny", "pvc://shared/model")
    assert "without a trainer image" in str(result.exception)


def test_files_of_a_script_are_exported_by_the_owner_in_the_agent_image(
    checkpoints: Checkpoints, api: FakeApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Cluster, "execute", lambda *_: (0, "1234:50"))
    assert "exported unchanged" in str(checkpoints("export", *DELETED, "s3://models/b", "--adapter").exception)
    assert not list_created_pods(api)
    assert checkpoints("export", *DELETED, "s3://models/b").exit_code == 0
    (container,) = list_created_pods(api)[-1]["containers"]
    assert (container["image"], container["securityContext"]["runAsUser"]) == ("agent:1", 1234)


@pytest.mark.parametrize("exit_code", [1, 137])
def test_failure_is_reported_and_the_pod_is_deleted(checkpoints: Checkpoints, api: FakeApi, exit_code: int) -> None:
    api.responses[f"GET {PODS}/helper"][1]["status"]["containerStatuses"][0]["state"]["terminated"]["exitCode"] = (
        exit_code
    )
    result = checkpoints("verify", *DELETED)
    assert result.exit_code == 1 and ("OOMKilled" in str(result.exception)) == (exit_code == 137)
    assert api.requests[-1][:2] == ("DELETE", f"{PODS}/helper")


@pytest.mark.parametrize(
    "command",
    [
        "export tiny ./model",
        "export tiny pvc://a/../b",
        "fork tiny a/../b",
        "verify tiny --step x",
        "list tiny --run ../a",
    ],
)
def test_invalid_argument_sends_no_request(checkpoints: Checkpoints, api: FakeApi, command: str) -> None:
    assert repr(command.split()[-1]) in str(checkpoints(*command.split()).exception)
    assert not api.requests


def test_checkpoint_secret_takes_precedence_over_the_keys_of_the_script() -> None:
    trainer = {"name": "trainer", "env": [{"name": "AWS_ACCESS_KEY_ID", "value": "for-data"}]}
    job = JOB | {"spec": {"podTemplate": {"spec": {"containers": [trainer]}}}}
    location = RunLocation(namespace="x", path="s3://runs", run="a", secret_name="s3", job=job)
    (container,) = build_pod(location, "agent:1", [])["spec"]["containers"]
    assert [entry["valueFrom"]["secretKeyRef"]["name"] for entry in container["env"]] == ["s3"] * 3
