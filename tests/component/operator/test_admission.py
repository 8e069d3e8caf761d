"""Test that the API server rejects invalid jobs with a message that names the field and the remedy.

The tests share a private API server with the chart. The operator serves only its webhook and manages none of their
jobs.
"""

import copy
import json
import re
import subprocess
import sys
import uuid
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.component.operator.job_bodies import dry_run
from tests.support.cluster.commands import Command, bind_command
from tests.support.cluster.jobs import wait_until
from tests.support.processes.installation import run_helm, run_installed_operator, wait_for_admission
from tools.processes import api_server
from tools.processes.api_server import ApiServer, Response, free_ports, get_jobs_path

Json = dict[str, Any]
LABEL = "ciuic.io/checkpoint-path"
DIGEST = f"sha256:{'0' * 64}"


def job(**spec: Any) -> Json:
    """A small valid job; a value of None removes the field."""
    fields = {
        "nodes": 2,
        "accelerator": "cpu",
        "training": {"steps": 10},
        "checkpoint": {"path": "s3://ckpt/tests"},
        "runPolicy": {"suspend": True},
        **spec,
    }
    return {
        "apiVersion": "ciuic.io/v1alpha1",
        "kind": "DeepSeekJob",
        "metadata": {"name": "bad-input"},
        "spec": {key: value for key, value in fields.items() if value is not None},
    }


def script(**spec: Any) -> Json:
    return job(training=None, command=["python", "train.py"], **spec)


def with_metadata(base: Json, **metadata: Any) -> Json:
    return {**base, "metadata": {**base["metadata"], **metadata}}


def labeled(path: str, base: Json | None = None) -> Json:
    return with_metadata(base or job(checkpoint=None), labels={LABEL: path})


def annotated(path: str, base: Json | None = None) -> Json:
    return with_metadata(base or job(checkpoint=None), annotations={LABEL: path})


def env(name: str) -> Json:
    return {"spec": {"containers": [{"name": "trainer", "env": [{"name": name, "value": "7"}]}]}}


SCRIPT: Json = {"training": None, "checkpoint": None, "command": ["python", "train.py"]}

REFUSED: dict[str, tuple[Json, str]] = {
    "negative nodes": (
        job(nodes=-1),
        "spec.nodes: Invalid value: -1: spec.nodes in body should be greater than or equal to 1",
    ),
    "auto would be the name of an interface": (job(network={"interface": "auto"}), "interface must be Auto"),
    "too many ranks": (job(ranksPerNode=65), "ranksPerNode in body should be less than or equal to 64"),
    "command and training": (
        job(command=["python", "train.py"]),
        "exactly one of training and command must be given:"
        " training for the built-in trainer, command for a custom script",
    ),
    "neither": (job(training=None), "exactly one of training and command must be given"),
    "unknown model field": (
        job(training={"steps": 10, "model": {"hidenSize": 64}}),
        'unknown field "spec.training.model.hidenSize"',
    ),
    "accelerator": (
        job(accelerator="tpu"),
        'spec.accelerator: Unsupported value: "tpu": supported values: "nvidia", "ascend"',
    ),
    "duplicate log rule names": (
        job(watchdog={"logRules": [{"name": "steps", "pattern": "a"}, {"name": "steps", "pattern": "b"}]}),
        "spec.watchdog.logRules[1]: Duplicate value",
    ),
    "one exit code in two rules": (
        job(watchdog={"exitCodeRules": [{"codes": [2, 3], "action": "Fail"}, {"codes": [3], "action": "Restart"}]}),
        "watchdog.exitCodeRules has the same code in two rules; remove it from one",
    ),
    "stop pattern without a timeout": (
        job(watchdog={"logRules": [{"name": "steps", "pattern": "a", "stopPattern": "b"}]}),
        "watchdog.logRules[].stopPattern requires expectWithinSeconds or recurEverySeconds",
    ),
    "s3 path without bucket": (
        job(checkpoint={"path": "s3:///ckpts"}),
        "checkpoint.path must begin with s3:// and name a bucket of 3 to 63 lowercase characters; for example, use"
        " s3://my-bucket/deepseek-ckpts",
    ),
    "a local path": (
        job(checkpoint={"path": "/data/ckpts"}),
        "checkpoint.path must begin with s3:// and name a bucket",
    ),
    "zero snapshot interval": (
        job(training={"steps": 10, "snapshots": {"everySteps": 0}}),
        "training.snapshots.everySteps in body should be greater than or equal to 1",
    ),
    "endpoint": (
        job(checkpoint={"path": "s3://ckpt/tests", "s3": {"endpoint": "minio:9000"}}),
        "checkpoint.s3.endpoint must begin with http:// or https://; for example, use http://minio:9000",
    ),
    "a reserved variable": (
        job(env=[{"name": "RANK", "value": "0"}]),
        "env must not set a variable that the operator reserves",
    ),
    "code without a command": (job(code={"digest": DIGEST}), "code and packageIndex require command"),
    "a short digest": (script(code={"digest": "sha256:abc"}), "code.digest must be sha256: followed by 64"),
    "requirements outside the snapshot": (
        script(code={"digest": DIGEST, "requirements": "a/../../r.txt"}),
        "code.requirements must be a relative path inside the snapshot",
    ),
    "credentials in an index URL": (
        script(packageIndex={"url": "https://me:secret@mirror/simple"}),
        "put a user name and password in packageIndex.secretName",
    ),
    "a checkpoint directory for the built-in trainer": (
        job(checkpoint={"path": "s3://ckpt/tests", "directory": "/output"}),
        "checkpoint.directory cannot be combined with training",
    ),
    "SR-IOV without a network": (
        job(network={"rdma": {"mode": "SRIOV", "resourceName": "example.com/vf"}}),
        "network.rdma.resourceName and networks are required with mode SRIOV",
    ),
    "DRA without a claim": (
        job(network={"rdma": {"mode": "DRA"}}),
        "network.rdma.resourceClaimTemplateName and mode DRA require each other",
    ),
    "rdma required without a mode": (
        job(network={"rdma": {"require": True}}),
        "network.rdma.require and runAsRoot have no effect without a mode",
    ),
    "rdma without resource": (
        job(network={"rdma": {"mode": "SharedDevice"}}),
        "network.rdma.resourceName is required with mode SharedDevice; name the device plugin's resource",
    ),
    "cache without path": (job(cache={"medium": "HostPath"}), "cache.path is required with medium HostPath"),
    "a protocol env name": (
        job(podTemplate=env("MASTER_ADDR")),
        "podTemplate.spec.containers[].env must not set a variable that the operator reserves (RANK, WORLD_SIZE,",
    ),
    "a container of another name": (
        job(podTemplate={"spec": {"containers": [{"name": "main", "resources": {}}]}}),
        "podTemplate.spec.containers[] has a container that is not trainer and has no image; name it trainer",
    ),
    "hostPID": (
        job(podTemplate={"spec": {"hostPID": True}}),
        "podTemplate.spec.hostPID must not be true: the agent must be PID 1 of its pod; remove it",
    ),
    "shareProcessNamespace": (
        job(podTemplate={"spec": {"shareProcessNamespace": True}}),
        "podTemplate.spec.shareProcessNamespace must not be true",
    ),
    "a job name too long": (
        with_metadata(job(), name="n" * 51),
        "metadata.name must not be longer than 50 characters: pod names are derived from it; shorten it",
    ),
    "a URL as the receiver": (
        job(alerts=[{"receiver": f"https://qyapi.weixin.qq.com/cgi-bin/webhook/send?key={'0' * 36}"}]),
        "A webhook URL belongs in the Secret of that receiver",
    ),
    "watchdog label": (
        with_metadata(job(), labels={"ciuic.io/watchdog": "yes"}),
        'label ciuic.io/watchdog must be "true" or "false", not "yes"; write ciuic.io/watchdog: "true" to turn it on',
    ),
    "watchdog off and on": (
        with_metadata(job(watchdog={}), labels={"ciuic.io/watchdog": "false"}),
        'label ciuic.io/watchdog is "false" but spec.watchdog is set, which enables it; remove one of the two',
    ),
    "annotation and path differ": (
        annotated("s3://other/place", job()),
        'ciuic.io/checkpoint-path is "s3://other/place" but spec.checkpoint.path is "s3://ckpt/tests"; make them equal',
    ),
    "label and path differ": (
        labeled("s3://other/place", job()),
        'ciuic.io/checkpoint-path is "s3://other/place" but spec.checkpoint.path is "s3://ckpt/tests"; make them equal',
    ),
    "label and annotation differ": (
        with_metadata(job(checkpoint=None), labels={LABEL: "s3://other/place"}, annotations={LABEL: "s3://ckpt/tests"}),
        'ciuic.io/checkpoint-path is "s3://ckpt/tests" but spec.checkpoint.path is "s3://other/place"; make them equal',
    ),
    "all three, the label differs": (
        with_metadata(job(), labels={LABEL: "s3://other/place"}, annotations={LABEL: "s3://ckpt/tests"}),
        'ciuic.io/checkpoint-path is "s3://other/place" but spec.checkpoint.path is "s3://ckpt/tests"; make them equal',
    ),
    "annotation without bucket": (
        annotated("s3://"),
        'annotation ciuic.io/checkpoint-path is "s3://" but must name a bucket of 3 to 63 lowercase characters',
    ),
    "label without bucket": (labeled("s3://"), "checkpoint.path must begin with s3:// and name a bucket"),
}

ACCEPTED: dict[str, Json] = {
    "the base job": job(),
    "a script": job(**SCRIPT),
    "a script with only the checkpoint label": labeled("s3://ckpt/tests", job(**SCRIPT)),
    "the path as label": labeled("s3://my-bucket/deepseek-ckpts"),
    "the path as annotation": annotated("s3://my-bucket/deepseek-ckpts"),
    "annotation and path equal": annotated("s3://ckpt/tests", job()),
    "label and path equal": labeled("s3://ckpt/tests", job()),
    "label with other checkpoint fields": labeled("s3://ckpt/tests", job(checkpoint={"keep": {"last": 5}})),
    "a checkpoint between snapshots": job(training={"steps": 100, "checkpointEverySteps": 25}),
    "watchdog on twice": with_metadata(job(watchdog={}), labels={"ciuic.io/watchdog": "true"}),
    "watchdog off": with_metadata(job(), labels={"ciuic.io/watchdog": "false"}),
    "the longest name": with_metadata(job(), name="n" * 50),
    "sidecar container": job(
        podTemplate={"spec": {"containers": [{"name": "trainer"}, {"name": "exporter", "image": "exporter:1"}]}}
    ),
    "custom environment variable": job(podTemplate=env("NCCL_DEBUG")),
}


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ApiServer]:
    directory = tmp_path_factory.mktemp("admission")
    with api_server.running(directory, install_crd=False) as started:
        run_helm(started, "install", "--create-namespace", f"--set=webhook.port={free_ports(1)[0]}")
        wait_for_admission(started)
        with run_installed_operator(started, directory, CIUIC_WATCH_NAMESPACES="kube-public"):
            _wait_for_policies(started)
            yield started


@pytest.fixture(scope="module")
def kubectl(server: ApiServer) -> Command:
    return bind_command(server.kubectl_path, server.kubeconfig)


@pytest.fixture
def deepseek(server: ApiServer) -> Command:
    return partial(bind_command(sys.executable, server.kubeconfig), "-m", "ciuic_cli")


@pytest.fixture
def namespace(server: ApiServer) -> str:
    name = f"test-{uuid.uuid4().hex[:8]}"
    server.create_namespace(name)
    return name


def _wait_for_policies(server: ApiServer) -> None:
    refused = with_metadata(job(), labels={"ciuic.io/watchdog": "maybe"})

    def in_force() -> bool:
        accepted = not server.dry_run_job(labeled("s3://ckpt/tests")).error
        return accepted and "deepseekjob-metadata" in server.dry_run_job(refused).error

    wait_until("the admission policies are in force", in_force)


@pytest.mark.parametrize("case", REFUSED)
def test_invalid_job_is_rejected(server: ApiServer, case: str) -> None:
    body, message = REFUSED[case]
    error = server.dry_run_job(body).error
    if body["metadata"] == job()["metadata"]:
        dry_run(server, body)
    # Kubernetes 1.34 and older report the field's type instead of its value.
    older_wording = message.replace("Invalid value: -1", 'Invalid value: "integer"')
    assert message in error or older_wording in error


@pytest.mark.parametrize("case", ACCEPTED)
def test_valid_job_is_accepted(server: ApiServer, case: str) -> None:
    response = dry_run(server, ACCEPTED[case])
    assert (response.error, response.warning) == ("", "")


def job_class(**spec: Any) -> Json:
    return job() | {"kind": "DeepSeekJobClass", "spec": spec}


def trainer(**container: Any) -> Json:
    return job(podTemplate={"spec": {"containers": [{"name": "trainer", **container}]}})


@pytest.mark.parametrize("build", [job, job_class, trainer])
def test_mistakes_in_env_and_resources_are_rejected(kubectl: Command, build: Callable[..., Json]) -> None:
    def apply(**fields: Any) -> str:
        return kubectl("apply", "--dry-run=server", "-f", "-", stdin=build(**fields), check=False).stderr

    error = apply(env=[{"name": "A", "value": 3}], resources={"limits": {"memory": "64GB"}, "requests": {"cpu": -1}})
    assert "env[0].value in body must be of type string" in error
    assert re.search(r'limits.memory: Invalid value: "64GB".*a quantity such as .* 64Gi', error)
    assert "requests.cpu in body should be greater than or equal to 0" in error

    error = apply(env=[{"name": "A", "valeu": "3", "valueFrom": {"secretRef": {}}}], resources={"limit": {}})
    unknown = re.findall(r'unknown field "\S*\.(\w+)"', error)
    assert sorted(unknown) == ["limit", "secretRef", "valeu"]


@pytest.mark.parametrize("build", [job, job_class, trainer])
@pytest.mark.parametrize("side", ["--server-side=false", "--server-side=true"])
def test_env_and_resources_accept_what_a_pod_does(kubectl: Command, build: Callable[..., Json], side: str) -> None:
    sources = {
        "secretKeyRef": {"name": "hub", "key": "token", "optional": True},
        "configMapKeyRef": {"name": "settings", "key": "level"},
        "fieldRef": {"apiVersion": "v1", "fieldPath": "spec.nodeName"},
        "resourceFieldRef": {"containerName": "trainer", "resource": "limits.memory", "divisor": "1Mi"},
        "fileKeyRef": {"volumeName": "settings", "path": "env", "key": "A"},
    }
    variables: list[Json] = [{"name": kind, "valueFrom": {kind: source}} for kind, source in sources.items()]
    variables += [{"name": "NUMBER", "value": "3"}, {"name": "EMPTY"}]
    resources = {
        "requests": {"cpu": 0.5, "memory": 1024, "ephemeral-storage": "1e9", "hugepages-2Mi": "1.5Gi"},
        "limits": {"cpu": "1500m", "memory": "64G", "rdma/ib": 1, "example.com/npu": "2"},
        "claims": [{"name": "gpus", "request": "large"}],
    }
    body = build(env=variables, resources=resources)
    spec = json.loads(kubectl("apply", side, "--dry-run=server", "-o", "json", "-f", "-", stdin=body).stdout)["spec"]
    stored = spec["podTemplate"]["spec"]["containers"][0] if build is trainer else spec
    assert stored["env"] == variables and stored["resources"] == resources


def test_resources_cannot_change_after_completion(server: ApiServer, namespace: str) -> None:
    """The CEL rule compares quantities, although they have no type."""
    stored = server.write("POST", get_jobs_path(namespace), job(resources={"limits": {"cpu": 0.5, "memory": "1Gi"}}))
    _set_status(server, stored, state="Complete")
    assert not server.send("PATCH", _get_path(stored), {"spec": {"runPolicy": {"suspend": False}}}).error
    error = server.send("PATCH", _get_path(stored), {"spec": {"resources": {"limits": {"cpu": 1}}}}).error
    assert "resources cannot be changed" in error


def _set(spec: Json, dotted: str, value: Any) -> None:
    *owners, name = dotted.split(".")
    for owner in owners:
        spec = spec.setdefault(owner, {})
    if value is None:
        spec.pop(name, None)
    else:
        spec[name] = value


FULL = job(
    image="ciuic/deepseek-train:dev",
    network={"interface": "eth0"},
    cache={"medium": "EmptyDir"},
    checkpoint={"path": "s3://ckpt/tests", "run": "tests/run", "secretName": "s3"},
    podTemplate={"metadata": {"labels": {"team": "a"}}},
)

CHECKPOINTS = {"lastCommitted": {"step": 1, "attempt": 1, "tier": "Store", "at": "2026-01-01T00:00:00Z"}}
RUN_FIELDS = {
    "nodes": 3,
    "ranksPerNode": 2,
    "accelerator": "nvidia",
    "training.model.preset": "Tiny",
    "training.data.path": "/elsewhere",
    "training.sequenceLength": 128,
    "training.seed": 43,
    "checkpoint.path": "s3://ckpt/elsewhere",
    "checkpoint.run": "tests/other",
    "checkpoint.s3.region": "here",
}
REPLACES_PODS = {
    "memory.shm": "2Gi",
    "checkpoint.secretName": "other",
    "image": "ciuic/deepseek-train:other",
    "training.steps": 20,
    "training.learningRate.peak": 0.001,
    "podTemplate.metadata.labels.team": "b",
    "training.checkpointEverySteps": 200,
}
MUTABLE = {
    "runPolicy.suspend": False,
    "runPolicy.activeDeadlineSeconds": 3600,
    "watchdog.restarts.max": 3,
    "checkpoint.keep.last": 7,
}


@pytest.fixture
def existing(server: ApiServer, namespace: str) -> Json:
    """Create a job and return it as it is stored."""
    return server.write("POST", get_jobs_path(namespace), FULL)


def _get_path(stored: Json) -> str:
    return f"{get_jobs_path(stored['metadata']['namespace'])}/{stored['metadata']['name']}"


def _edit(server: ApiServer, stored: Json, *changes: tuple[str, Any]) -> Response:
    """Replace a job with a changed copy of `FULL` in a dry run."""
    body = with_metadata(copy.deepcopy(FULL), resourceVersion=stored["metadata"]["resourceVersion"])
    for dotted, value in changes:
        _set(body["spec"], dotted, value)
    return server.send("PUT", _get_path(stored), body, dry_run=True)


def _group(dotted: str) -> str:
    """Return the field path that the error names: the first level below spec, training or checkpoint."""
    parts = dotted.split(".")
    return ".".join(parts[:2]) if parts[0] in ("training", "checkpoint") else parts[0]


def _set_status(server: ApiServer, stored: Json, **status: Any) -> Json:
    return server.write("PATCH", f"{_get_path(stored)}/status", {"status": status})


@pytest.mark.parametrize("dotted", RUN_FIELDS)
def test_field_is_frozen_by_the_first_checkpoint(server: ApiServer, existing: Json, dotted: str) -> None:
    change = (dotted, RUN_FIELDS[dotted])
    assert not _edit(server, existing, change).error
    error = _edit(server, _set_status(server, existing, checkpoints=CHECKPOINTS), change).error
    assert f"{_group(dotted)} cannot be changed" in error and "delete the job and apply it again" in error


@pytest.mark.parametrize(
    ("status", "frozen"),
    [
        ({"state": "Running", "internal": {"ranksStarted": True}}, ["nodes"]),
        ({"state": "Complete"}, ["nodes", "training", "training.seed"]),
        ({"checkpoints": {"lastCheckpoint": CHECKPOINTS["lastCommitted"]}}, ["nodes", "training.seed"]),
        ({"checkpoints": CHECKPOINTS, "internal": {"hasEarlyEdit": True}}, []),
    ],
)
def test_status_decides_what_is_frozen(server: ApiServer, existing: Json, status: Json, frozen: list[str]) -> None:
    error = _edit(server, _set_status(server, existing, **status), ("nodes", 3), ("training.seed", 3)).error
    assert sorted(re.findall(r"(\S+) cannot be changed", error)) == frozen


def test_label_can_be_corrected_until_the_first_checkpoint(server: ApiServer, kubectl: Command, namespace: str) -> None:
    apply = partial(kubectl, "-n", namespace, "apply", "-o", "json", "-f", "-")
    apply(stdin=labeled("s3://ckpt/typo"))
    stored = json.loads(apply(stdin=labeled("s3://ckpt/tests")).stdout)
    assert stored["spec"]["checkpoint"]["path"] == "s3://ckpt/tests"
    _set_status(server, stored, checkpoints=CHECKPOINTS)
    assert "checkpoint.path cannot be changed" in apply(stdin=labeled("s3://ckpt/other"), check=False).stderr


def test_frozen_field_cannot_be_removed(server: ApiServer, existing: Json) -> None:
    existing = _set_status(server, existing, checkpoints=CHECKPOINTS)
    assert "checkpoint.run cannot be changed" in _edit(server, existing, ("checkpoint.run", None)).error


def test_frozen_field_cannot_be_added(server: ApiServer, namespace: str) -> None:
    stored = server.write("POST", get_jobs_path(namespace), job())
    _set_status(server, stored, checkpoints=CHECKPOINTS)
    response = server.send("PATCH", _get_path(stored), {"spec": {"checkpoint": {"run": "tests/run"}}})
    assert "checkpoint.run cannot be changed" in response.error


@pytest.mark.parametrize("checkpoint", [None, {"path": "s3://ckpt/tests"}], ids=["store of a class", "own store"])
def test_resume_args_alone_can_be_added_after_a_checkpoint(
    server: ApiServer, namespace: str, checkpoint: Json | None
) -> None:
    stored = server.write("POST", get_jobs_path(namespace), script(checkpoint=checkpoint))
    _set_status(server, stored, state="Running", checkpoints=CHECKPOINTS)
    change = {"spec": {"checkpoint": {"resumeArgs": ["--resume", "$(CIUIC_RESUME_FROM)"]}}}
    assert not server.send("PATCH", _get_path(stored), change).error


def test_training_cannot_be_replaced_by_command(server: ApiServer, existing: Json) -> None:
    response = _edit(server, existing, ("training", None), ("checkpoint", None), ("command", ["python", "x.py"]))
    assert "training cannot be added or removed; delete the job and apply another" in response.error


@pytest.mark.parametrize("dotted", MUTABLE)
def test_mutable_field_can_be_edited(server: ApiServer, existing: Json, dotted: str) -> None:
    assert not _edit(server, existing, (dotted, MUTABLE[dotted])).error


@pytest.mark.parametrize("dotted", REPLACES_PODS)
def test_field_can_be_edited_until_the_job_completes(server: ApiServer, existing: Json, dotted: str) -> None:
    def edit_in_state(state: str) -> str:
        stored = server.write("PATCH", f"{_get_path(existing)}/status", {"status": {"state": state}})
        return _edit(server, stored, (dotted, REPLACES_PODS[dotted])).error

    field = "training" if dotted.startswith("training.") else _group(dotted)
    assert f"{field} cannot be changed after the job has completed" in edit_in_state("Complete")
    assert not edit_in_state("Running")


def test_annotation_cannot_change_checkpoint_path(kubectl: Command, namespace: str) -> None:
    kubectl("-n", namespace, "apply", "-f", "-", stdin=annotated("s3://ckpt/tests"))
    changed = kubectl("-n", namespace, "apply", "-f", "-", stdin=annotated("s3://ckpt/elsewhere"), check=False)
    assert changed.returncode != 0
    assert (
        'the checkpoint path is "s3://ckpt/tests" and cannot be changed to "s3://ckpt/elsewhere"'
        " with the annotation; replace it with spec.checkpoint.path"
    ) in changed.stderr
    kubectl("-n", namespace, "apply", "-f", "-", stdin=job(checkpoint={"path": "s3://ckpt/elsewhere"}))


def test_a_job_from_before_the_policies_can_be_deleted(kubectl: Command, namespace: str) -> None:
    """Removing the finalizer of a foreground deletion is an update, and must pass."""
    body = job()
    body["metadata"]["finalizers"] = ["tests.ciuic.io/held"]
    kubectl("-n", namespace, "create", "-f", "-", stdin=body)
    kubectl("-n", namespace, "delete", "dsj", "bad-input", "--wait=false")
    wrong = json.dumps({"metadata": {"labels": {"ciuic.io/watchdog": "yes"}}})
    kubectl("-n", namespace, "patch", "dsj", "bad-input", "--type=merge", "-p", wrong)
    kubectl(
        "-n",
        namespace,
        "patch",
        "dsj",
        "bad-input",
        "--type=json",
        "-p",
        '[{"op":"remove","path":"/metadata/finalizers"}]',
    )
    kubectl("-n", namespace, "wait", "--for=delete", "dsj/bad-input", "--timeout=600s")


@pytest.fixture
def without_webhook(server: ApiServer, kubectl: Command) -> Iterator[None]:
    """Delete the webhook configuration, and restore it after the test."""
    webhook = "mutatingwebhookconfiguration/deepseekjob-checkpoint-label"
    saved = json.loads(kubectl("get", webhook, "-o", "json").stdout)
    kubectl("delete", webhook)
    wait_until("the label is refused", lambda: server.dry_run_job(labeled("s3://ckpt/tests")).error)
    yield
    kubectl("create", "-f", "-", stdin=saved | {"metadata": {"name": saved["metadata"]["name"]}})
    _wait_for_policies(server)


def test_submit_explains_a_refused_label(
    kubectl: Command, deepseek: Command, namespace: str, without_webhook: None, tmp_path: Path
) -> None:
    file = tmp_path / "job.json"
    file.write_text(json.dumps(labeled("s3://my-bucket/deepseek-ckpts")))
    result = deepseek("run", "-d", "-f", str(file), "-n", namespace, check=False)
    assert result.returncode == 1
    assert "rejected the label ciuic.io/checkpoint-path: a URL is not a valid label value" in result.stderr
    assert "webhook.enabled=true" in result.stderr
    assert "      path: s3://my-bucket/deepseek-ckpts" in result.stderr


def test_submit_prints_concise_validation_errors(
    kubectl: Command, deepseek: Command, namespace: str, tmp_path: Path
) -> None:
    """A valid job can be submitted twice. Each error is one line without the API server's boilerplate."""
    file = tmp_path / "job.json"

    def submit(body: Json) -> subprocess.CompletedProcess[str]:
        file.write_text(json.dumps(body))
        return deepseek("run", "-d", "-f", str(file), "-n", namespace, check=False)

    article = labeled("s3://my-bucket/deepseek-ckpts")
    assert "deepseekjob bad-input created" in submit(article).stderr
    assert "deepseekjob bad-input applied" in submit(article).stderr
    cluster_user = kubectl("auth", "whoami", "-o", "jsonpath={.status.userInfo.username}").stdout
    stored = json.loads(kubectl("get", "deepseekjob", "bad-input", "-n", namespace, "-o", "json").stdout)
    assert stored["metadata"]["annotations"]["ciuic.io/owner"] == cluster_user
    for spec, message in (
        ({"checkpoint": None, "nodes": -1}, "spec.nodes is -1: it must be greater than or equal to 1"),
        ({"checkpoint": None, "className": "other"}, "className cannot be changed after the job has its class; delete"),
        (
            {"checkpoint": None, "training": {"steps": 10, "model": {"hidenSize": 64}}},
            "spec.training.model.hidenSize: field not declared in schema; correct or remove it",
        ),
    ):
        refused = submit(labeled("s3://my-bucket/deepseek-ckpts", job(**spec)))
        assert refused.returncode == 1
        assert message in refused.stderr
        assert refused.stderr.count("error: ") == 1 and "admissionregistration" not in refused.stderr
