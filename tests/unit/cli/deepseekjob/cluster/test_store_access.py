"""The plugin reaches a store through a temporary pod if it cannot do so directly. A thread stands in for that pod."""

import io
import socket
import threading
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from ciuic_api.names import ANNOTATION_AGENT_IMAGE
from ciuic_api.spec.job_class import CLASSES
from ciuic_api.wire.agent_config import StoreConfig
from ciuic_store.backends import remote
from ciuic_store.backends.base import ObjectNotFoundError, StoreRejectedError, StoreUnreachableError, WriteConflictError
from ciuic_store.backends.directory import DirectoryStore
from deepseekjob.cluster.kube import Cluster
from deepseekjob.cluster.liveness import LEASE_PATH
from deepseekjob.cluster.location import RunLocation
from deepseekjob.cluster.store import locate_run, open_run_store
from deepseekjob.cluster.store_pod import LABEL_STORE_POD
from deepseekjob.errors import ClientError
from tests.support.kube_objects import job_body, job_class, pod_body
from tests.unit.cli.fake_api import JOBS, PODS, FakeApi

VOLUME = RunLocation(namespace="x", path="pvc://shared/runs", run="x/tiny")
BUCKET = {"path": "s3://bucket/runs", "secretName": "keys", "s3": {"endpoint": "http://store"}}


class LocalStream:
    def __init__(self, directory: Path) -> None:
        self.socket, other = socket.socketpair()
        config = StoreConfig(bucket="shared", prefix=VOLUME.prefix, directory=str(directory))

        def serve() -> None:
            with suppress(OSError), other, other.makefile("rb") as requests, other.makefile("wb") as responses:
                remote.serve(lambda: DirectoryStore(config), requests, responses, lambda: None)

        threading.Thread(target=serve, daemon=True).start()

    def read(self, size_bytes: int) -> bytes:
        return self.socket.recv(size_bytes, socket.MSG_WAITALL)

    def write(self, data: bytes) -> None:
        if self.socket.fileno() < 0:
            raise StoreUnreachableError("the connection was lost")
        self.socket.sendall(data)

    def close(self) -> None:
        self.socket.close()


@pytest.fixture
def streams(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[list[LocalStream]]:
    opened: list[LocalStream] = []

    def open_stream(*_: object) -> LocalStream:
        opened.append(LocalStream(tmp_path))
        return opened[-1]

    monkeypatch.setattr(Cluster, "open_stream", open_stream)
    monkeypatch.setattr(Cluster, "execute", lambda *_: (0, ""))
    yield opened
    assert all(stream.socket.fileno() < 0 for stream in opened)


@pytest.fixture
def api(streams: list[LocalStream]) -> FakeApi:
    def build_pod(name: str, role: str, phase: str, year: int = 2000) -> dict[str, Any]:
        metadata = {"name": name, "labels": {LABEL_STORE_POD: role}, "creationTimestamp": f"{year}-01-01T00:00:00Z"}
        return {"metadata": metadata, "status": {"phase": phase}}

    pods = {
        "running": build_pod("running", "server", "Running"),
        "succeeded": build_pod("succeeded", "server", "Succeeded", year=9000),
        "old": build_pod("old", "command", "Failed"),
        "recent": build_pod("recent", "command", "Succeeded", year=9000),
    }
    bodies: dict[str, Any] = {
        f"GET {LEASE_PATH}": {"metadata": {"annotations": {ANNOTATION_AGENT_IMAGE: "agent:2"}}},
        f"GET {PODS}": {"items": list(pods.values())},
        f"POST {PODS}": {"metadata": {"name": "server"}},
        f"GET {PODS}/server": pods["running"],
        f"GET {JOBS}": {},
        f"GET {CLASSES.path()}": {"items": [job_class("x", checkpoint=BUCKET)]},
    }
    return FakeApi({request: (200, body) for request, body in bodies.items()})


def list_deleted_pods(api: FakeApi) -> list[str]:
    return [path.rpartition("/")[2] for method, path, _ in api.requests if method == "DELETE"]


def test_store_behind_a_pod_behaves_like_the_store(api: FakeApi, streams: list[LocalStream], tmp_path: Path) -> None:
    large = bytes(range(256)) * 10_000
    prefix = f"{VOLUME.prefix}/"
    with open_run_store(Cluster(api, "x"), VOLUME) as store:
        store.upload(f"{prefix}a/large", io.BytesIO(large))
        store.upload(f"{prefix}a/short", io.BytesIO(b"short"))
        store.put(f"{prefix}b", b"small", new=True)
        with pytest.raises(WriteConflictError):
            store.put(f"{prefix}b", b"other", new=True)
        assert (tmp_path / prefix / "a/large").read_bytes() == large
        assert [entry.size_bytes for entry in store.list(prefix)] == [len(large), 5, 5]
        assert store.list_directories(prefix) == ("a",) and store.get_uri("k") == "pvc://shared/k"
        assert list(store.get_all([f"{prefix}a/short", f"{prefix}b"] * 20)) == [b"short", b"small"] * 20
        assert list(store.read_ranges([(f"{prefix}b", range(1, 99))], lambda: True)) == [b"mall"]
        streams[0].close()
        with pytest.raises(StoreUnreachableError):
            store.get(f"{prefix}b")
        store.delete(f"{prefix}b")  # This connects again.
        with pytest.raises(ObjectNotFoundError):
            store.get(f"{prefix}b")
    assert list_deleted_pods(api) == ["succeeded", "old", "server"]


def test_user_who_cannot_read_the_secret_gets_a_pod_that_is_deleted_after_an_error(api: FakeApi) -> None:
    api.responses["GET /api/v1/namespaces/x/secrets/keys"] = (403, {})
    cluster = Cluster(api, "x")
    location = locate_run(cluster, "gone", {"run": "x/gone"})
    with pytest.raises(ClientError, match="missing"), open_run_store(cluster, location) as store:
        store.get("missing")
    (spec,) = (parts["body"]["spec"] for method, _, parts in api.requests if method == "POST")
    (container,) = spec["containers"]
    assert container["image"] == "agent:2" and container["env"][0]["valueFrom"]["secretKeyRef"]["name"] == "keys"
    assert spec["activeDeadlineSeconds"] and list_deleted_pods(api)[-1] == "server"


def test_pod_is_replaced_by_one_that_runs_as_the_owner_of_the_run(
    api: FakeApi, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Cluster, "execute", lambda *_: (0, "1234:50"))
    with open_run_store(Cluster(api, "x"), VOLUME) as store:
        store.list(VOLUME.prefix)
    first, second = (parts["body"]["spec"]["containers"][0] for method, _, parts in api.requests if method == "POST")
    assert second["securityContext"] == first["securityContext"] | {"runAsUser": 1234, "runAsGroup": 50}
    assert list_deleted_pods(api).count("server") == 2


@pytest.mark.parametrize("is_trusted", [False, True])
def test_pod_runs_as_root_only_on_request(api: FakeApi, monkeypatch: pytest.MonkeyPatch, is_trusted: bool) -> None:
    monkeypatch.setattr(Cluster, "execute", lambda *_: (0, "0:0"))
    monkeypatch.setenv("CIUIC_TRUSTED_STORES", "pvc://shared" if is_trusted else "pvc://other")
    with pytest.raises(ClientError) as raised, open_run_store(Cluster(api, "x"), VOLUME) as store:
        assert store.list(VOLUME.prefix) == []
        raise StoreRejectedError("denied")
    assert ("CIUIC_TRUSTED_STORES=pvc://shared" in str(raised.value)) != is_trusted
    containers = [parts["body"]["spec"]["containers"][0] for method, _, parts in api.requests if method == "POST"]
    assert any(container["securityContext"].get("runAsUser") == 0 for container in containers) == is_trusted


def test_run_can_be_read_if_its_owner_is_refused(api: FakeApi, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Cluster, "execute", lambda *_: (0, "1234:0"))
    with open_run_store(Cluster(api, "x"), VOLUME) as store:
        api.responses[f"POST {PODS}"] = (403, {"message": "violates a policy"})
        assert store.list(VOLUME.prefix) == []


def test_pod_of_a_finished_job_is_not_suggested(api: FakeApi) -> None:
    api.responses[f"POST {PODS}"] = (403, {"message": "forbidden"})
    location = replace(VOLUME, job=job_body() | {"status": {"attempt": 1, "state": "Complete"}})
    with pytest.raises(ClientError) as raised, open_run_store(Cluster(api, "x"), location):
        pass
    assert "CIUIC_USE_JOB_POD" not in str(raised.value)


@pytest.mark.parametrize("is_requested", [False, True])
@pytest.mark.parametrize("obstacle", [None, "quota", "root", "no Secret"])
def test_pod_of_the_job_serves_the_store_only_on_request(
    api: FakeApi, monkeypatch: pytest.MonkeyPatch, obstacle: str | None, is_requested: bool
) -> None:
    monkeypatch.setenv("CIUIC_USE_JOB_POD", str(int(is_requested)))
    status = {"containerStatuses": [{"name": "trainer", "state": {"running": {}}}]}
    pods = [pod_body(f"tiny-{slot}", slot=slot, spec={}, status=status) for slot in range(2)]
    monkeypatch.setattr(Cluster, "list_pods", lambda *_: pods)
    location = replace(VOLUME, job=job_body() | {"status": {"attempt": 1}})
    if obstacle == "quota":
        api.responses[f"POST {PODS}"] = (403, {"message": "exceeded quota"})
    elif obstacle == "root":
        monkeypatch.setattr(Cluster, "execute", lambda *_: (0, "0:0"))
    elif obstacle == "no Secret":
        location = replace(location, path="s3://bucket")
    open_stream = Cluster.open_stream
    used = []

    def record(cluster: Cluster, pod: str, *arguments: Any) -> object:
        used.append(pod)
        return open_stream(cluster, pod, *arguments)

    monkeypatch.setattr(Cluster, "open_stream", record)
    if obstacle == "quota" and not is_requested:
        with pytest.raises(ClientError, match="CIUIC_USE_JOB_POD=1"), open_run_store(Cluster(api, "x"), location):
            pass
        return
    with open_run_store(Cluster(api, "x"), location) as store:
        assert store.list(VOLUME.prefix) == []
    assert used == ["tiny-1" if is_requested else "server"] and "tiny-1" not in list_deleted_pods(api)


def test_default_keys_are_used_only_for_the_default_store(api: FakeApi) -> None:
    cluster = Cluster(api, "x")
    assert locate_run(cluster, "gone", {"path": "s3://bucket/runs/"}).secret_name == "keys"
    other = locate_run(cluster, "gone", {"path": "s3://other"})
    assert (other.secret_name, other.s3, other.prefix) == (None, {}, "x/gone")


@pytest.mark.parametrize(("used", "limit_mib"), [("0", 328), ("356Mi", 256)])
def test_pod_shrinks_to_the_quota_and_a_refusal_has_a_remedy(api: FakeApi, used: str, limit_mib: int) -> None:
    quota = {"spec": {"hard": {"limits.memory": "656Mi"}}, "status": {"used": {"limits.memory": used}}}
    api.responses["GET /api/v1/namespaces/x/resourcequotas"] = (200, {"items": [quota]})
    api.responses[f"POST {PODS}"] = (403, {"message": "exceeded quota: team"})
    with pytest.raises(ClientError, match="more quota"), open_run_store(Cluster(api, "x"), VOLUME) as store:
        store.get("key")
    (spec,) = (parts["body"]["spec"] for method, _, parts in api.requests if method == "POST")
    assert spec["containers"][0]["resources"]["limits"] == {"cpu": "1000m", "memory": str(limit_mib * 2**20)}
