"""`kubectl deepseek convert` keeps the behavior of a PyTorchJob and reports every setting that it drops."""

import json
from typing import Any

import pytest
from typer.testing import CliRunner

from ciuic_api.spec.loader import load_documents
from ciuic_cli.migration.job import convert_job
from ciuic_cli.migration.source import Json
from deepseekjob.errors import ClientError
from tests.support.cli_apps import app

GPUS = {"limits": {"nvidia.com/gpu": "8"}}


def replica(replicas: int = 1, pod: Json | None = None, **fields: Any) -> Json:
    container = {"name": "pytorch", "image": "team/sft:1", "command": ["torchrun", "train.py"], **fields}
    return {"replicas": replicas, "template": {"spec": {"containers": [container], **(pod or {})}}}


def manifest(master: Json | None, worker: Json | None = None, **fields: Any) -> Json:
    spec = {"pytorchReplicaSpecs": {"Worker": worker, "Master": master}, **fields}
    return {"apiVersion": "kubeflow.org/v1", "kind": "PyTorchJob", "metadata": {"name": "sft"}, "spec": spec}


def test_typical_job_converts_without_notes() -> None:
    master = replica(resources=GPUS, args=["--bf16"])
    job, notes = convert_job(manifest(master, master | {"replicas": 3}, runPolicy={"ttlSecondsAfterFinished": 0}))
    assert notes == []
    assert job["metadata"] == {"name": "sft", "labels": {"ciuic.io/watchdog": "true"}}
    assert job["spec"] == {
        "nodes": 4,
        "ranksPerNode": 8,
        "accelerator": "nvidia",
        "image": "team/sft:1",
        "launchMode": "PerNode",
        "command": ["torchrun", "train.py"],
        "args": ["--bf16"],
        "runPolicy": {"ttlSecondsAfterFinished": 0},
        "podTemplate": {"spec": {"containers": [{"name": "trainer", "resources": GPUS}]}},
    }


@pytest.mark.parametrize(
    ("source", "ranks", "accelerator"),
    [
        (manifest(replica(resources={"limits": {"nvidia.com/gpu": 0}})), 1, "cpu"),
        (manifest(replica(resources={"limits": {8: 1}})), 1, "cpu"),
        (manifest(replica(resources=GPUS), nprocPerNode="4"), 4, "nvidia"),
        (manifest(None, replica(2), elasticPolicy={"nProcPerNode": 3}), 3, "cpu"),
        (manifest(replica(command=["torchrun", "--nproc-per-node", "2", "a.py"]), nprocPerNode="4"), 2, "cpu"),
        (manifest(replica(env=[{"name": "PET_NPROC_PER_NODE", "value": "5"}])), 5, "cpu"),
        (manifest(replica(resources={"limits": {"rdma/ib": 1, "amd.com/gpu": 4}})), 4, "Custom"),
    ],
)
def test_ranks_and_accelerator_are_inferred(source: Json, ranks: int, accelerator: str) -> None:
    spec = convert_job(source)[0]["spec"]
    assert (spec["ranksPerNode"], spec["accelerator"]) == (ranks, accelerator)


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("python a.py", "python a.py"),
        ("torchrun --node_rank 0 a.py", "torchrun --node_rank $(NODE_RANK) a.py"),
        ("torchrun --nnodes=$(WORLD_SIZE) a.py $(RANK)", "torchrun --nnodes=$(WORLD_SIZE) a.py $(RANK)"),
        ("torchrun --master_addr=sft-master-0.team.svc a.py", "torchrun --master_addr=$(MASTER_ADDR) a.py"),
        ("python a.py tcp://sft-master-0:23456 /sft-master-0", "python a.py tcp://$(MASTER_ADDR):23456 /sft-master-0"),
        ("bash run.sh", "bash run.sh"),
    ],
)
def test_command_keeps_its_meaning(before: str, after: str) -> None:
    job, notes = convert_job(manifest(replica(command=before.split())))
    assert job["spec"]["command"] == after.split()
    assert bool(notes) == (before != after)


def test_script_that_spawns_its_own_workers_runs_once_per_pod() -> None:
    master = replica(command=["python", "spawn.py"])
    spec = convert_job(manifest(master, master, nprocPerNode="4"))[0]["spec"]
    assert spec["launchMode"] == "PerNode" and "WORLD_SIZE=8" in spec["command"]


@pytest.mark.parametrize(
    ("source", "setting"),
    [
        (manifest(replica(), replica(args=["--no-eval"])), "args"),
        (manifest(replica(), replica(env=[{"name": "ROLE", "value": "worker"}])), "ROLE"),
        (manifest(replica(env=[{"name": "MASTER_PORT", "value": "1"}])), "MASTER_PORT"),
        (manifest(replica(pod={"hostPID": True})), "hostPID"),
        (manifest(replica() | {"restartPolicy": "Never"}), "restartPolicy"),
        (manifest(replica(), elasticPolicy={"minReplicas": 1}), "minReplicas"),
        (manifest(replica(), runPolicy={"schedulingPolicy": {"minAvailable": 1}}), "schedulingPolicy"),
        (manifest(replica(), runPolicy={"cleanPodPolicy": "None"}), "cleanPodPolicy"),
        (manifest(replica(), futureField=1), "futureField"),
        (manifest(replica()) | {"metadata": {"name": "a", "labels": {"volcano.sh/queue-name": "q"}}}, "volcano"),
    ],
)
def test_dropped_setting_is_reported(source: Json, setting: str) -> None:
    job, (note,) = convert_job(source)
    assert setting in note and setting not in json.dumps(job)


def test_remaining_host_name_is_reported() -> None:
    _, (note,) = convert_job(manifest(replica(env=[{"name": "HEAD", "value": "sft-master-0"}])))
    assert "env[HEAD].value refers to sft-master-0" in note


def test_label_of_the_old_controller_is_reported() -> None:
    index = {"fieldRef": {"fieldPath": "metadata.labels['training.kubeflow.org/replica-index']"}}
    pod = replica(2, command=["python", "a.py", "part$(INDEX)"], env=[{"name": "INDEX", "valueFrom": index}])
    alone, notes = convert_job(manifest(None, pod))
    assert alone["spec"]["command"][-1] == "part$(NODE_RANK)"
    assert "env[INDEX].valueFrom.fieldRef.fieldPath refers to training.kubeflow.org/replica-index" in notes[-1]
    after_master, (note,) = convert_job(manifest(pod | {"replicas": 1}, pod))
    assert after_master["spec"]["command"][-1] == "part$(INDEX)", "the first worker has index 0 and node rank 1"
    assert note == notes[-1]


def test_pod_settings_with_other_defaults_keep_their_effect() -> None:
    volume = {"name": "shm", "emptyDir": {"medium": "Memory"}}
    settings = {"serviceAccountName": "sft", "terminationGracePeriodSeconds": 120, "volumes": [volume]}
    master = replica(pod=settings, volumeMounts=[{"name": "shm", "mountPath": "/dev/shm"}])
    pod = convert_job(manifest(master))[0]["spec"]["podTemplate"]["spec"]
    assert pod["automountServiceAccountToken"] and pod["terminationGracePeriodSeconds"] == 240
    assert pod["volumes"][0]["name"] == pod["containers"][0]["volumeMounts"][0]["name"]


@pytest.mark.parametrize(
    ("source", "message"),
    [
        (manifest(replica(command=None)), "--entrypoint"),
        (manifest(replica(command="python a.py")), r"Master.template.spec.containers\[0\].command .* write a list"),
        (manifest(replica(image=None)), "with an image"),
        (manifest(replica(0)), "has no replicas"),
        (manifest({}), "Master.template is missing"),
    ],
)
def test_invalid_manifest_is_explained(source: Json, message: str) -> None:
    with pytest.raises(ClientError, match=message):
        convert_job(source)


def test_output_keeps_other_objects_and_string_types() -> None:
    config = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": {"a.py": "import os\npass\n"}}
    source = manifest(replica(command=None, args=["--lr", "3e-5", "y"]), runPolicy={"backoffLimit": 0})
    text = json.dumps({"kind": "List", "items": [config, source]})
    result = CliRunner().invoke(
        app, ["convert", "-", "--entrypoint", "python a.py"], input=text, catch_exceptions=False
    )
    copied, job = load_documents(result.stdout)
    assert copied == config
    assert job["spec"]["command"] + job["spec"]["args"] == ["python", "a.py", "--lr", "3e-5", "y"]
    assert job["spec"]["watchdog"] == {"restarts": {"max": 0}}
    assert '"y"' in result.stdout and "# Review: spec.runPolicy.backoffLimit" in result.stdout


def test_queues_are_carried_over() -> None:
    source = manifest(replica()) | {"metadata": {"name": "a", "labels": {"kueue.x-k8s.io/queue-name": "q"}}}
    source["spec"]["runPolicy"] = {"suspend": True, "schedulingPolicy": {"queue": "gpu", "priorityClass": "high"}}
    job, _ = convert_job(source)
    assert job["metadata"]["labels"]["kueue.x-k8s.io/queue-name"] == "q" and not job["spec"]["runPolicy"]
    assert job["spec"]["scheduling"] == {"gangScheduler": "Volcano", "queue": "gpu"}
    assert job["spec"]["podTemplate"]["spec"]["priorityClassName"] == "high"
