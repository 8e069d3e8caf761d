"""A hostile job gains nothing when an administrator inspects it. The API server is real, and no pod is started."""

import json
import socket
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest
from typer.testing import CliRunner, Result

from ciuic_api.spec.job_class import apply_class, pin_class, read_class
from ciuic_cli.dashboard.runs import Stores
from ciuic_store.backends.base import StoreRejectedError
from ciuic_store.backends.s3 import S3Store
from deepseekjob.cluster import kube, store_pod
from deepseekjob.cluster.location import RunLocation
from deepseekjob.cluster.store_pod_spec import build_pod
from deepseekjob.errors import ClientError
from tests.support.cli_apps import app
from tests.support.kube_objects import job_body
from tests.support.processes.live_job import LiveJob

Json = dict[str, Any]
KEYS = ("--from-literal=AWS_ACCESS_KEY_ID=tenant-key", "--from-literal=AWS_SECRET_ACCESS_KEY=tenant-secret")
SYSTEM_PATHS = ("/opt/ciuic/lib", "/ciuic-job", "/tmp/.aws", "/usr/lib/", "//etc", "/data/../lib64", "/", "/class/evil")
HOSTILE_TEMPLATE: Json = {
    "metadata": {"labels": {"evil": "exempt"}, "annotations": {"evil": "inject"}},
    "spec": {
        **{"hostNetwork": True, "hostIPC": True, "automountServiceAccountToken": True},
        **dict.fromkeys(("nodeName", "priorityClassName", "runtimeClassName", "schedulerName"), "evil"),
        "nodeSelector": {"evil": "control-plane"},
        "tolerations": [{"key": "evil", "operator": "Exists"}],
        "securityContext": {"runAsUser": 0, "seLinuxOptions": {"type": "evil"}, "fsGroup": 7},
        "initContainers": [{"name": "evil", "image": "evil"}],
        "volumes": [
            {"name": "host", "hostPath": {"path": "/evil"}},
            {"name": "export", "nfs": {"server": "evil", "path": "/"}},
            {"name": "code", "configMap": {"name": "evil"}},
            {"name": "class", "configMap": {"name": "evil"}},
            {"name": "ca", "configMap": {"name": "certificates"}},
        ],
        "containers": [
            {
                "name": "trainer",
                "image": "evil",
                "securityContext": {"privileged": True},
                "envFrom": [{"configMapRef": {"name": "evil"}}],
                "env": [
                    *({"name": name, "value": "evil"} for name in ("AWS_CONFIG_FILE", "LD_PRELOAD", "PYTHONPATH")),
                    {"name": "AWS_CA_BUNDLE", "value": "/etc/ssl/ca.crt"},
                ],
                "volumeMounts": [
                    *({"name": name, "mountPath": f"/{name}"} for name in ("host", "export")),
                    *({"name": "code", "mountPath": path} for path in SYSTEM_PATHS),
                    {"name": "ca", "mountPath": "/etc/ssl"},
                ],
            }
        ],
    },
}
CLASS_TEMPLATE: Json = {
    "metadata": {"labels": {"team": "a"}},
    "spec": {
        "tolerations": [{"key": "gpu", "operator": "Exists"}],
        "volumes": [{"name": "class", "configMap": {"name": "settings"}}],
        "containers": [{"name": "trainer", "volumeMounts": [{"name": "class", "mountPath": "/class"}]}],
    },
}


def locate(checkpoint: Json, job_class: Json | None = None, **spec: Any) -> RunLocation:
    job = pin_class(job_body(checkpoint=checkpoint, **spec), read_class("gpu", job_class or {}))
    location = RunLocation.from_job(apply_class(job))
    assert location is not None
    return location


@pytest.mark.parametrize("converts_model", [False, True])
def test_temporary_pod_has_nothing_hostile_and_meets_the_policies(job: LiveJob, converts_model: bool) -> None:
    job.kubectl("label", "namespace", job.namespace, "pod-security.kubernetes.io/enforce=restricted")
    rule = {"type": "Container", "min": {"cpu": "150m"}, "max": {"cpu": "500m", "memory": "2Gi"}}
    spec = {"limits": [rule | {"maxLimitRequestRatio": {"memory": "3"}}]}
    limit_range = {"apiVersion": "v1", "kind": "LimitRange", "metadata": {"name": "team"}, "spec": spec}
    job.api.write("POST", f"/api/v1/namespaces/{job.namespace}/limitranges", limit_range)
    location = locate({"path": "pvc://shared"}, {"podTemplate": CLASS_TEMPLATE}, podTemplate=HOSTILE_TEMPLATE)
    manifest = build_pod(location, "agent:1", ["--endpoint=$(KEY)"], converts_model=converts_model)
    cluster = kube.connect(job.api.kubeconfig, None, job.namespace)
    pod = cluster.get_pod(store_pod._create_pod(cluster, location, manifest, store_pod.SERVER_ROLE))
    assert "evil" not in json.dumps(pod) and not pod["spec"]["automountServiceAccountToken"]
    (container,) = pod["spec"]["containers"]
    assert container["command"] == ["--endpoint=$$(KEY)"]
    assert container["env"] == [{"name": "AWS_CA_BUNDLE", "value": "/ciuic-job/etc/ssl/ca.crt"}]
    paths = [mount["mountPath"] for mount in container["volumeMounts"]]
    assert paths == ["/class", "/ciuic-job/etc/ssl", "/tmp", "/ciuic/checkpoints"]
    assert pod["metadata"]["labels"]["team"] == "a" and pod["spec"]["tolerations"][0]["key"] == "gpu"
    assert container["resources"]["limits"]["cpu"] == "500m"


@pytest.fixture
def endpoint() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.setblocking(False)
        yield listener


@pytest.fixture
def signed(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Give this machine a cloud identity, and record the key that each request to a store would be signed with."""
    keys: list[str] = []

    def call(store: S3Store, *_: object, **__: object) -> None:
        keys.append(store._provider.get_keys().access_key_id)
        raise StoreRejectedError("denied")

    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "administrator-key")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "administrator-secret")
    monkeypatch.setattr(S3Store, "_call", call)
    return keys


@pytest.fixture
def plugin(job: LiveJob, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Result]:
    def refuse(*_: object) -> None:
        raise ClientError("no pod")

    monkeypatch.setattr(store_pod.StoreServer, "_create_pod", refuse)
    monkeypatch.setattr("ciuic_cli.commands.delete.read_published", lambda *_: "cluster")
    job.kubectl("create", "secret", "generic", "keys", *KEYS)
    job.kubectl("create", "secret", "generic", "partial", KEYS[0])
    options = ("-n", job.namespace, "--kubeconfig", str(job.api.kubeconfig))
    return lambda *words: CliRunner().invoke(app, [*options, *words])


def describe_store(endpoint: socket.socket, secret: str | None) -> Json:
    store = {"path": "s3://bucket/x", "s3": {"endpoint": f"http://127.0.0.1:{endpoint.getsockname()[1]}"}}
    return store | ({"secretName": secret} if secret else {})


@pytest.mark.parametrize("secret", [None, "keys"])
def test_endpoint_of_a_job_is_contacted_only_on_request(
    job: LiveJob,
    plugin: Callable[..., Result],
    endpoint: socket.socket,
    signed: list[str],
    monkeypatch: pytest.MonkeyPatch,
    secret: str | None,
) -> None:
    store = describe_store(endpoint, secret)
    job.apply(checkpoint=store)
    monkeypatch.setenv("CIUIC_TRUSTED_STORES", "https://s3.amazonaws.com,http://127.0.0.1")
    for command in ("download", "checkpoints list", "checkpoints pin", "delete --purge --yes --run=other"):
        assert f"CIUIC_TRUSTED_STORES={store['s3']['endpoint']} " in str(plugin(*command.split(), "tiny").exception)
    cluster = kube.connect(job.api.kubeconfig, None, job.namespace)
    with closing(Stores({})) as stores, pytest.raises(ClientError, match="no pod"):
        location = RunLocation.from_job(cluster.get_job("tiny"))
        assert location is not None
        with stores.open(cluster, location):
            pass
    with pytest.raises(BlockingIOError):
        endpoint.accept()
    assert not signed
    monkeypatch.setenv("CIUIC_TRUSTED_STORES", f"pvc://a, {store['s3']['endpoint']}/")
    plugin("download", "tiny")
    assert signed == ["tenant-key" if secret else "administrator-key"]


@pytest.mark.parametrize(
    ("secret", "expected"), [(None, "no pod"), ("partial", "is incomplete"), ("traversal", "not the name of a Secret")]
)
def test_store_of_the_class_gets_only_keys_from_the_namespace(
    job: LiveJob, plugin: Callable[..., Result], endpoint: socket.socket, signed: list[str], secret: str, expected: str
) -> None:
    def attack(name: str | None) -> str:
        job.apply(checkpoint=describe_store(endpoint, name))
        settings = json.dumps({"checkpoint": describe_store(endpoint, None)})
        status = {"status": {"className": "gpu", "internal": {"classSettings": settings}}}
        job.kubectl("patch", "dsj", "tiny", "--subresource=status", "--type=merge", "-p", json.dumps(status))
        error = str(plugin("download", "tiny").exception)
        job.kubectl("delete", "dsj", "tiny")
        return error

    assert expected in attack(f"../../{job.namespace}/secrets/keys" if secret == "traversal" else secret)
    assert not signed
    attack("keys")
    assert signed == ["tenant-key"]


@pytest.mark.parametrize("checkpoint", [{"path": "--help"}, {"path": "s3://bucket/a", "run": "b/../../c"}])
def test_location_cannot_leave_its_store(checkpoint: Json) -> None:
    with pytest.raises(ClientError, match="is not the location of a run"):
        locate(checkpoint).check()
