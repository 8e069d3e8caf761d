"""Tests for the Kubernetes client's requests, its RBAC rules and its leadership check before writes."""

import re
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Any

import msgspec
import pytest

from ciuic_api.device_claims import CLAIM_TEMPLATES, CLAIMS, DEVICE_CLASSES
from ciuic_api.records import RECORD_PLURAL, History, RecordKind, build_record
from ciuic_api.schedulers import SCHEDULERS
from ciuic_api.schedulers.kueue import KUEUE
from ciuic_api.stored_status import pack_status
from ciuic_operator.connections.errors import LeaseLost, NotFound
from ciuic_operator.connections.kube import client
from ciuic_operator.connections.kube.client import NODES, PODS, Kube
from ciuic_operator.connections.kube.transport import CALL_SECONDS, Query, Transport
from tools.processes.operator_permissions import RULES

POD = {"metadata": {"name": "p", "uid": "u", "resourceVersion": "1"}}
ANSWER = POD | {"metadata": POD["metadata"] | {"continue": ""}, "items": None, "status": {"authenticated": False}}
PATH = re.compile(
    r"/(?:api/v1|apis/(?P<group>[^/]+)/[^/]+)(?:/namespaces/(?P<namespace>[^/]+)(?=/.))?/(?P<plural>[a-z]+)"
    r"(?:/(?P<name>[^/]+))?(?:/(?P<subresource>[^/]+))?"
)


@dataclass
class Recorder(Transport):
    """This fake transport records each request and returns a fixed response."""

    calls: list[tuple[str, str, Any]] = field(default_factory=list)
    used: set[tuple[str, str, str]] = field(default_factory=set)
    """Each entry is an API group, a resource with its subresource, and a verb."""
    seconds: list[float] = field(default_factory=list)

    async def call(
        self,
        method: str,
        path: str,
        query: Query = (),
        body: Any = None,
        content_type: str = "application/json",
        accept: str = "application/json",
        seconds: float = CALL_SECONDS,
        allow: Callable[[], None] = lambda: None,
        max_bytes: int = 0,
    ) -> bytes:
        allow()
        self._record(method, path, body, content_type, watch=False)
        self.seconds.append(seconds)
        if method == "PATCH" and RECORD_PLURAL in path:
            raise NotFound(path)
        return msgspec.json.encode(ANSWER | {"webhooks": [{"clientConfig": {}}]})

    async def lines(self, path: str, query: Query, idle_timeout_seconds: float) -> AsyncGenerator[bytes]:
        assert ("watch", "true") in query and ("allowWatchBookmarks", "true") in query
        self._record("GET", path, None, "", watch=True)
        nothing: list[bytes] = []
        for line in nothing:
            yield line

    def _record(self, method: str, path: str, body: Any, content_type: str, watch: bool) -> None:
        match = PATH.fullmatch(path)
        assert match is not None, path
        read = "watch" if watch else "get" if match["name"] else "list"
        verb = {"GET": read, "POST": "create", "PUT": "update", "PATCH": "patch", "DELETE": "delete"}[method]
        resource = match["plural"] + (f"/{match['subresource']}" if match["subresource"] else "")
        self.used.add((match["group"] or "", resource, verb))
        self.calls.append((method, path, body))
        if method == "PATCH":
            kind = "json-patch" if isinstance(body, list) else "merge-patch"
            assert content_type == f"application/{kind}+json"


async def all_calls(kube: Kube) -> None:
    await kube.get_job("team", "tiny")
    await kube.get_job_json("team", "tiny")
    await kube.list_job_keys()
    await kube.list_job_keys_in("team")
    await kube.write_job_status("team", "tiny", "7", {"state": "Running"})
    await kube.list_classes()
    await kube.delete_job("team", "tiny", "uid")
    await kube.get_record("team", "tiny.ranks")
    await kube.apply_record(build_record("team", "tiny", "uid", RecordKind.HISTORY, History()))
    await kube.write_node_record(await kube.get_node_record())
    await kube.write_node_record({"metadata": {}})
    for resource in (PODS, NODES, client.CONFIG_MAPS, *client.GROUPS):
        assert [page async for page in kube.pages(resource)]
        async with aclosing(kube.watch(resource, "5", 70.0)) as stream:
            assert [line async for line in stream] == []
    for resource in client.GROUPS:
        await kube.create_group(resource, "team", {})
        await kube.patch_group(resource, "team", "g", 7, {"spec": {}})
        await kube.delete_group(resource, "team", "g", "u")
    await kube.patch_group(KUEUE.resource, "team", "g", 7, {"status": {}})
    for resource in [listed for scheduler in SCHEDULERS.values() for listed in scheduler.listed_resources]:
        assert [page async for page in kube.pages(resource)]
    for resource in (CLAIMS, CLAIM_TEMPLATES, DEVICE_CLASSES):
        await kube.get_object(resource, None, "gpus")
    await kube.get_pod("team", "p")
    await kube.is_pod_gone("team", "p", "u")
    await kube.pod_events("team", "u")
    await kube.create_pod("team", {})
    await kube.dry_run_pod("team", {})
    await kube.label_pod("team", "p", "u", {"ciuic.io/slot": "1"})
    await kube.stop_pod("team", "p", "u")
    await kube.delete_pod("team", "p", "u", 0)
    await kube.create_event("team", {})
    await kube.create_network_policy("team", {})
    await kube.label_leader("system", "p")
    await kube.cluster_uid()
    await kube.review_token("token", "audience")
    await kube.get_secret("system", "ca")
    await kube.write_secret("system", {"metadata": {}})
    await kube.write_secret("system", {"metadata": {"name": "ca", "resourceVersion": "1"}})
    await kube.annotate_pod("team", "p", "u", {})
    await kube.ensure_webhook_ca_bundle("Y2E=")
    await kube.get_lease(1.0)
    await kube.create_lease({}, 1.0)
    await kube.update_lease({}, 1.0)


async def test_rbac_rules_match_the_api_calls() -> None:
    recorder = Recorder()
    kube = Kube(recorder, lambda: True)
    await all_calls(kube)
    granted = {(rule.group, rule.resource, verb) for rule in RULES for verb in rule.verbs}
    by_kopf = {("ciuic.io", "deepseekjobs", "list"), ("ciuic.io", "deepseekjobs", "watch")}
    assert recorder.used | by_kopf == granted
    public = {name for name in vars(Kube) if not name.startswith("_")}
    assert len(public) == 37, f"a call was added: name it in all_calls as well ({sorted(public)})"


WRITES: dict[str, tuple[Any, ...]] = {
    "write_job_status": ("team", "tiny", "7", {}),
    "delete_job": ("team", "tiny", "uid"),
    "create_pod": ("team", {}),
    "label_pod": ("team", "p", "u", {}),
    "create_network_policy": ("team", {}),
    "stop_pod": ("team", "p", "u"),
    "delete_pod": ("team", "p", "u", None),
    "create_group": (KUEUE.resource, "team", {}),
    "patch_group": (KUEUE.resource, "team", "g", 7, {}),
    "delete_group": (KUEUE.resource, "team", "g", "u"),
    "create_event": ("team", {}),
    "write_secret": ("system", {"metadata": {}}),
    "annotate_pod": ("team", "p", "u", {}),
    "write_node_record": ({"metadata": {}},),
}


@pytest.mark.parametrize("name", WRITES)
async def test_nothing_is_written_without_the_lease(name: str) -> None:
    recorder = Recorder()
    with pytest.raises(LeaseLost):
        await getattr(Kube(recorder, lambda: False), name)(*WRITES[name])
    assert recorder.calls == []
    await getattr(Kube(recorder, lambda: True), name)(*WRITES[name])
    assert recorder.seconds[0] > 30, "a webhook may take 30 s"


async def test_status_write_replaces_the_status_with_a_version_precondition() -> None:
    recorder = Recorder()
    await Kube(recorder, lambda: True).write_job_status("team", "tiny", "7", {"state": "Running"})
    (call,) = recorder.calls
    assert call == (
        "PATCH",
        "/apis/ciuic.io/v1alpha1/namespaces/team/deepseekjobs/tiny/status",
        [
            {"op": "replace", "path": "/metadata/resourceVersion", "value": "7"},
            {"op": "add", "path": "/status", "value": pack_status({"state": "Running"})},
        ],
    )


async def test_deletions_use_a_uid_precondition_and_background_propagation() -> None:
    recorder = Recorder()
    kube = Kube(recorder, lambda: True)
    await kube.delete_pod("team", "p", "u", 0)
    await kube.delete_pod("team", "p", "u", None)
    await kube.delete_job("team", "tiny", "j")
    forced, gentle, job = (body for _, _, body in recorder.calls)
    assert forced["preconditions"] == {"uid": "u"} and forced["gracePeriodSeconds"] == 0
    assert "gracePeriodSeconds" not in gentle
    assert job["preconditions"] == {"uid": "j"} and job["propagationPolicy"] == "Background"


@dataclass
class Reviewer(Recorder):
    status: dict[str, Any] = field(default_factory=dict)

    async def call(self, *args: Any, **kwargs: Any) -> bytes:
        return msgspec.json.encode({"status": self.status})


async def test_a_review_counts_only_for_its_audience() -> None:
    extra = {"authentication.kubernetes.io/pod-uid": ["u"]}
    kube = Reviewer(status={"authenticated": True, "audiences": ["mine"], "user": {"username": "x", "extra": extra}})
    review = Kube(kube, lambda: True).review_token
    assert await review("t", "mine") == {"authentication.kubernetes.io/pod-uid": ("u",)}
    assert await review("t", "other") is None
    kube.status = {"authenticated": True, "user": {"extra": extra}}
    assert await review("t", "mine") is None, "a review without audiences is not accepted"
    kube.status = {"authenticated": False, "error": "expired"}
    assert await review("t", "mine") is None


def test_only_pods_are_filtered_by_label() -> None:
    assert client._selector(PODS) == [("labelSelector", "ciuic.io/job")] and client._selector(NODES) == []
